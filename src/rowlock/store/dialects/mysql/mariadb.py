"""MariaDB 10.6 and newer: MySQL's hooks, plus a fast path for updates.

With `SET STATEMENT innodb_lock_wait_timeout = 0 FOR …`, one UPDATE either changes all its rows, or fails immediately if
one is locked. Only then does it fall back to MySQL's SELECT … SKIP LOCKED followed by an UPDATE.

That is unsafe inside a transaction: with `innodb_rollback_on_timeout`, a locked row would undo all of it. A claim
doesn't need the fast path, because its settlement shares the claim's round trips.
"""

from __future__ import annotations

from typing import ClassVar

from sqlalchemy.engine import Connection
from sqlalchemy.exc import DBAPIError

from rowlock.store.dialects.mysql import queries as sql
from rowlock.store.dialects.mysql import server
from rowlock.store.dialects.mysql.claim import run
from rowlock.store.dialects.mysql.dialect import MySQL
from rowlock.store.dialects.mysql.enqueue import MySQLEnqueue
from rowlock.store.types import DialectContext, FencedUpdate, Records

AT_ONCE = "SET STATEMENT innodb_lock_wait_timeout = 0 FOR "


class MariaDBEnqueue(MySQLEnqueue):
    """`dialect.enqueue` for MariaDB, which has RETURNING and the older syntax for shared locks."""

    for_share: ClassVar[str] = "LOCK IN SHARE MODE"
    returning: ClassVar[str] = " RETURNING nonce, id"

    def _was_rolled_back(self, conn: Connection) -> bool:
        return not conn.exec_driver_sql("SELECT @@in_transaction").scalar()


class MariaDB(MySQL):
    """MariaDB 10.6 and newer."""

    name: ClassVar[str] = "mariadb"
    label: ClassVar[str] = "MariaDB"

    def __init__(self) -> None:
        super().__init__()
        self.enqueue = MariaDBEnqueue(self)

    def or_increment(self, table: str, key: str, *columns: str, only_if: str) -> str:
        changes = ", ".join(f"{column} = {table}.{column} + IF({only_if}, VALUES({column}), 0)" for column in columns)
        return f"ON DUPLICATE KEY UPDATE {changes}"

    def or_update(self, key: str, *columns: str) -> str:
        # MariaDB has no row alias, and MySQL has deprecated VALUES().
        return f"ON DUPLICATE KEY UPDATE {', '.join(f'{column} = VALUES({column})' for column in columns)}"

    def fenced_update(
        self, conn: Connection, db: DialectContext, update: FencedUpdate, *, wait: bool = False
    ) -> set[int]:
        if not wait and not db.in_transaction(conn):
            done = self._update_at_once(conn, db, update.assignments, update.records)
            if done:
                return done
        return super().fenced_update(conn, db, update, wait=wait)

    def _update_at_once(self, conn: Connection, db: DialectContext, assignments: str, records: Records) -> set[int]:
        """Update all records in one statement. Update none if a row is locked or a lease was lost.

        The statement never waits for a lock, so the time at which it checks the leases can't be stale.
        """
        ids = self.in_ids([record["id"] for record in records])
        pairs = ",".join(f"({record['id']},:token{n})" for n, record in enumerate(records))
        params = {f"token{n}": record["token"] for n, record in enumerate(records)} | db.now_params()
        statement = sql.fenced_update(assignments, records, ids, self.now(db), params)
        try:
            all_held = sql.all_held(ids, pairs, len(records), self.now(db))
            changed = run(conn, AT_ONCE + statement + all_held, params).rowcount
        except DBAPIError as error:
            if server.code(error) in server.LOCK_TIMEOUTS | server.CONFLICTS:
                return set()
            raise
        if changed in {0, len(records)}:
            return {record["id"] for record in records} if changed else set()
        # A lease expired between the subquery and the update.
        return {row.id for row in run(conn, sql.changed_of(ids, pairs, self.now(db)), params).rows}
