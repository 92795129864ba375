"""Classify driver errors on MySQL and MariaDB."""

import re
from collections.abc import Mapping
from typing import ClassVar

from sqlalchemy.engine import Connection
from sqlalchemy.exc import DBAPIError

from rowlock.store.dialects.errors import ErrorsHooks, StatementTooLongError
from rowlock.store.dialects.mysql import queries, server
from rowlock.store.error_details import driver_error

STATEMENT_BYTES = 1024
"""The room that a statement needs beside its values."""
CHECKED_BYTES = 16 * 1024
"""Only a longer statement is worth the query for the server's limit."""


class MySQLErrors(ErrorsHooks):
    """`dialect.errors` for MySQL and MariaDB."""

    conflicts: ClassVar[frozenset[int | str]] = server.CONFLICTS
    lock_timeouts: ClassVar[frozenset[int | str]] = server.LOCK_TIMEOUTS
    statement_timeouts: ClassVar[frozenset[int | str]] = frozenset({1969, 3024})  # MariaDB's and MySQL's
    denials: ClassVar[frozenset[int | str]] = frozenset({1142, 1143})
    slow_login_codes: ClassVar[frozenset[object]] = frozenset({1159, 2006, 2013})  # after `connect_timeout`
    shortages: ClassVar[Mapping[int | str | None, str]] = {
        1021: "disk space",
        1114: "disk space",
        1041: "memory",
        1040: "connections",
        1203: "connections",
    }

    def code(self, error: BaseException) -> int | None:
        return server.code(error)

    def is_missing_table(self, error: BaseException) -> bool:
        # From a statement, "unknown database" means that Rowlock's schema is missing. On connect, the URL is wrong.
        if server.code(error) == server.MISSING_DATABASE:
            return isinstance(error, DBAPIError) and error.statement is not None
        return server.code(error) == server.MISSING_TABLE

    def is_missing_object(self, error: BaseException) -> bool:
        return server.code(error) in {server.MISSING_TABLE, server.MISSING_COLUMN, server.MISSING_INDEX}

    def is_reference(self, error: BaseException) -> bool:
        return server.code(error) in {1451, 1217}  # the second doesn't name the key

    def is_failing(self, error: BaseException) -> bool:
        # A transaction that is too large must count as a failed attempt, or its job would be retried forever.
        return self.is_read_only(error) or server.code(error) in server.OUTAGES - server.REPLICATION_FAILED

    def refuses_data(self, error: BaseException) -> bool:
        return super().refuses_data(error) or server.code(error) in server.BAD_DATA

    def check_size(self, conn: Connection, values: Mapping[str, object]) -> None:
        size = queries.size_of("", values, 1) + STATEMENT_BYTES
        if size > CHECKED_BYTES and size > server.longest_statement(conn):
            raise StatementTooLongError(f"A statement of {size:,} bytes exceeds the server's max_allowed_packet.")

    def is_read_only(self, error: BaseException) -> bool:
        if server.code(error) == server.PREVENTED_BY_OPTION:  # the option's name isn't translated
            return re.search("read.only", str(driver_error(error)), re.IGNORECASE) is not None
        return server.code(error) in server.READ_ONLY

    def is_statement_fault(self, error: BaseException) -> bool:
        code = server.code(error)
        is_outage = code in server.OUTAGES or code in server.CLIENT_FAULTS or self.is_read_only(error)
        return code is not None and not is_outage
