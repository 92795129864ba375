"""SQLite: one writer, Python's clock after BEGIN IMMEDIATE, times as sortable text."""

from __future__ import annotations

import importlib.util
import os
import secrets
import sqlite3
from collections.abc import Sequence
from contextlib import AbstractContextManager, closing
from datetime import datetime, timedelta
from itertools import islice, zip_longest
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar

import sqlalchemy as sa
from sqlalchemy import Column, ColumnElement
from sqlalchemy.engine import Connection

from rowlock.errors import MissingDriver, UnsupportedDatabase
from rowlock.store.dialects.base import Dialect, EngineRecipe
from rowlock.store.dialects.claim_queries import claimed_from, parameters
from rowlock.store.dialects.ddl import Ddl, SQLiteDdl
from rowlock.store.dialects.sqlite import file
from rowlock.store.dialects.sqlite import invalid_text as texts
from rowlock.store.dialects.sqlite import queries as sql
from rowlock.store.dialects.sqlite.data_version import DataVersion
from rowlock.store.dialects.time_columns import SQLiteAging, TimeColumns
from rowlock.store.types import (
    PARAMETERS,
    Candidate,
    Claimed,
    Found,
    Inserted,
    Looking,
    Records,
    Row,
    Signals,
    Source,
    driver_error,
)
from rowlock.store.utc_datetime import from_text, to_text

if TYPE_CHECKING:
    from rowlock.store.types import DbLike


class SQLite(Dialect):
    """SQLite 3.35 and newer, in files."""

    name: ClassVar[str] = "sqlite"
    label: ClassVar[str] = "SQLite"
    max_batch: ClassVar[int] = 500
    definitions: ClassVar[Ddl] = SQLiteDdl()
    transactional_ddl: ClassVar[bool] = True
    one_writer: ClassVar[bool] = True
    begin: ClassVar[str] = "BEGIN IMMEDIATE"
    aging: ClassVar[TimeColumns] = SQLiteAging()
    looking: ClassVar[Looking] = Looking(by_id="NOT INDEXED", repeats=True)

    # --- connecting ---------------------------------------------------------------------------------------

    drivers: ClassVar[tuple[str, ...]] = ("pysqlite", "aiosqlite")

    def recipe(self, db: DbLike, *, is_async: bool) -> EngineRecipe | None:
        if not file.path_of(db.url):
            raise UnsupportedDatabase(
                "an in-memory SQLite database lives in one connection and dies with it; Rowlock needs a file: "
                "write sqlite:///file.db"
            )
        # Only for handlers: Rowlock's own async work runs on one thread (`WriterThread`).
        if is_async and importlib.util.find_spec("aiosqlite") is None:
            raise MissingDriver(
                "on SQLite an async handler in a transaction needs a driver that is not installed: aiosqlite; "
                "pip install 'rowlock[sqlite-async]', or write the handler as a plain def"
            )
        url = db.url.set(drivername="sqlite+aiosqlite" if is_async else "sqlite+pysqlite")
        return EngineRecipe(url, {"timeout": db.wait_ms / 1000, "check_same_thread": False})

    def meet(self, connection: Any) -> str:
        if sqlite3.sqlite_version_info < (3, 35):
            raise UnsupportedDatabase(
                f"this Python has SQLite {sqlite3.sqlite_version}; Rowlock needs 3.35 or newer: use a newer Python"
            )
        return self.name

    def on_connect(self, connection: Any, db: DbLike) -> None:
        with closing(connection.cursor()) as cursor:  # an open cursor would keep the file open after an error
            cursor.execute(f"PRAGMA busy_timeout = {db.wait_ms}")
            if cursor.execute("PRAGMA page_count").fetchone()[0] == 0:
                cursor.execute("PRAGMA auto_vacuum = INCREMENTAL")  # a new file; later it takes a VACUUM (N10)
            mode = file.write_ahead(cursor, db.wait_ms)
            if str(mode).lower() != "wal":
                path = cursor.execute("PRAGMA database_list").fetchone()[2]
                raise UnsupportedDatabase(
                    f"the SQLite file {path!r} can't use write-ahead logging (its journal mode stays {mode!r}): "
                    f"network and some shared file systems lock wrongly; put the file on a local disk"
                )
            cursor.execute("PRAGMA synchronous = FULL")
            # As the other databases do, whatever the program's own connections say: no sweep leaves orphans (N3).
            cursor.execute("PRAGMA foreign_keys = ON")
            cursor.connection.text_factory = texts.shown
            self.add_functions(cursor)

    def on_handler_connect(self, connection: Any, db: DbLike) -> None:
        # Handlers read the user's tables, so texts come as they always do.
        cursor = connection.cursor()
        cursor.execute(f"PRAGMA busy_timeout = {db.wait_ms}")
        cursor.execute("PRAGMA journal_mode = WAL")  # it has that already
        cursor.execute("PRAGMA synchronous = FULL")
        cursor.close()

    def place_of_handlers(self, db: DbLike) -> Path | None:
        return Path(f"{os.path.realpath(str(db.url.database))}-rowlock-place")

    def place_of_keys(self, db: DbLike) -> Path | None:
        return Path(f"{os.path.realpath(str(db.url.database))}-rowlock-keys")

    def add_functions(self, cursor: Any) -> None:
        cursor.connection.create_function("rowlock_plus_ms", 2, sql.plus_ms, deterministic=True)

    # --- wake-ups -----------------------------------------------------------------------------------------

    has_signals: ClassVar[bool] = True

    def signals(self, connection: Any, db: DbLike) -> Signals:
        return DataVersion(connection)

    # --- time ---------------------------------------------------------------------------------------------

    def now(self, db: DbLike) -> str:
        return ":rl_now"

    def scan_now(self, db: DbLike) -> str:
        return ":rl_now"

    def plus_ms(self, instant: str, milliseconds: str) -> str:
        return f"rowlock_plus_ms({instant}, {milliseconds})"

    def to_db(self, moment: datetime) -> Any:
        return to_text(moment)

    def from_db(self, value: Any) -> datetime | None:
        return None if value is None else from_text(value)

    # --- records ------------------------------------------------------------------------------------------

    def take(
        self, conn: Connection, db: DbLike, source: Source, candidates: Sequence[Candidate], limit: int
    ) -> list[Claimed]:
        params = parameters(db, source) | {"nonce": secrets.token_hex(12), "claimed_by": source.claimed_by}
        now, suspects = from_text(params["rl_now"]), {each.id for each in candidates if each.suspect}
        ids, claimed = (each.id for each in candidates), list[Claimed]()
        while part := list(islice(ids, min(limit - len(claimed), self.max_batch))):
            room = sql.places(len(part))
            named = {f"id{n}": id_ for n, id_ in zip_longest(range(room), part)}
            for row in conn.exec_driver_sql(sql.take(room), params | named).all():
                waited = (now - from_text(row.run_at)).total_seconds()
                claimed.append(claimed_from(row, source, token=row.token, waited=waited, suspect=row.id in suspects))
        return claimed

    def limit_lock(self, conn: Connection, db: DbLike) -> AbstractContextManager[None]:
        return db.transaction(conn)

    def fenced_update(
        self, conn: Connection, db: DbLike, assignments: str, records: Records, *, wait: bool = False
    ) -> set[int]:
        with db.transaction(conn):
            now = db.now_params()["rl_now"]
            names = [name for name in PARAMETERS if f"{{{name}}}" in assignments]
            first = records[0]
            if all(record[name] == first[name] for record in records[1:] for name in names):
                return set(conn.exec_driver_sql(*sql.fenced(assignments, records, now)).scalars().all())
            each = sql.fenced_each(assignments)
            return {one["id"] for one in records if conn.exec_driver_sql(each, {**one, "rl_now": now}).rowcount}

    def raw(self, column: str) -> str:
        return f"CAST({self.quoted(column)} AS BLOB)"

    def skip_locked(self) -> str:
        return ""

    # --- enqueueing: with one writer, what a transaction has read before it wrote still stands --------------

    def insert(self, conn: Connection, db: DbLike, rows: Sequence[Row]) -> list[Inserted]:
        now = db.clock.host_now()
        at = to_text(now)
        limited = any(row.is_limited for row in rows)
        params = [
            (*row[:6], _due(row, now, at), *row[8:12], at, *((*row[13:], row.wait_key) if limited else ()))
            for row in rows
        ]
        statement = sql.insert(one=len(rows) == 1, limited=limited)
        if len(rows) == 1:
            made = conn.exec_driver_sql(statement, params[0]).first()
            return [] if made is None else [Inserted(made[0], made[1])]
        before = conn.exec_driver_sql("SELECT coalesce(max(id), 0) FROM rowlock_job").scalar_one()
        conn.exec_driver_sql(statement, params)
        if rows[0].key is None and getattr(conn.connection.dbapi_connection, "in_transaction", False):
            last = conn.exec_driver_sql("SELECT last_insert_rowid()").scalar_one()
            first = last - len(rows) + 1  # one writer: what a transaction inserts at once is consecutive
            return [Inserted(row.nonce, first + n) for n, row in enumerate(rows)]
        # In autocommit mode another process's rows may stand between these.
        mine = {row.nonce for row in rows}
        made_rows = conn.exec_driver_sql("SELECT token, id FROM rowlock_job WHERE id > ?", (before,))
        return [Inserted(row[0], row[1]) for row in made_rows if row[0] in mine]

    def find_active(self, conn: Connection, jobs: Sequence[str], keys: Sequence[str]) -> Found:
        found: Found = []
        for start in range(0, len(keys), 500):
            part = keys[start : start + 500]
            marks = [",".join("?" * len(jobs)), ",".join("?" * len(part))]
            rows = conn.exec_driver_sql(
                f"SELECT key, id, state FROM rowlock_job WHERE job IN ({marks[0]}) AND key IN ({marks[1]})"
                " AND state IN ('pending', 'running') AND key IS NOT NULL",
                (*jobs, *part),
            )
            found += [(row[0], row[1], row[2]) for row in rows]
        return found

    def find_recent(
        self, conn: Connection, db: DbLike, jobs: Sequence[str], keys: Sequence[str], window_ms: int
    ) -> Found:
        after = to_text(db.clock.host_now() - timedelta(milliseconds=window_ms))
        found: Found = []
        for job in jobs:
            for start in range(0, len(keys), 500):
                part = keys[start : start + 500]
                rows = conn.exec_driver_sql(sql.find_recent(len(part)), (*part, job, after))
                found += [(row[0], row[1], "succeeded") for row in rows if row[1] is not None]
        return found

    def is_autocommit(self, conn: Connection) -> bool:
        raw: Any = conn.connection.dbapi_connection
        # SQLAlchemy's event may have said BEGIN where the driver says none.
        inside = getattr(raw.driver_connection if hasattr(raw, "driver_connection") else raw, "in_transaction", False)
        return not inside and super().is_autocommit(conn)

    # --- the user's tables ------------------------------------------------------------------------------------

    row_locks: ClassVar[bool] = False

    def as_stored(self, column: Column[Any]) -> ColumnElement[Any]:
        return sa.cast(column, sa.LargeBinary())

    # --- schema -------------------------------------------------------------------------------------------

    has_schemas: ClassVar[bool] = False

    def next_id(self, conn: Connection, db: DbLike, table: str) -> int | None:
        used = f"SELECT max(id) AS id FROM {table} UNION ALL SELECT seq FROM sqlite_sequence WHERE name = ?"
        return conn.exec_driver_sql(f"SELECT coalesce(max(id), 0) + 1 FROM ({used})", (table,)).scalar_one()

    def skip_ids(self, conn: Connection, db: DbLike, table: str, highest: int) -> None:
        conn.exec_driver_sql("DELETE FROM sqlite_sequence WHERE name = ?", (table,))
        conn.exec_driver_sql("INSERT INTO sqlite_sequence (name, seq) VALUES (?, ?)", (table, highest))

    def has_table(self, conn: Connection, db: DbLike, table: str) -> bool:
        row = conn.exec_driver_sql("SELECT 1 FROM sqlite_master WHERE type = 'table' AND name = ?", (table,)).first()
        return row is not None

    def lock_migration(self, conn: Connection, db: DbLike) -> None:
        """Do nothing: BEGIN IMMEDIATE has locked the file."""

    # --- errors -------------------------------------------------------------------------------------------

    conflicts: ClassVar[frozenset[int | str]] = frozenset({"SQLITE_BUSY_SNAPSHOT"})
    lock_timeouts: ClassVar[frozenset[int | str]] = frozenset({"SQLITE_BUSY", "SQLITE_LOCKED"})

    def code(self, error: BaseException) -> str:
        return getattr(driver_error(error), "sqlite_errorname", "")

    def is_missing_table(self, error: BaseException) -> bool:
        return "no such table: rowlock_" in str(driver_error(error))

    def refusal(self, db: DbLike, error: BaseException) -> str | None:
        name = self.code(error)
        known = name.startswith(("SQLITE_CANTOPEN", "SQLITE_READONLY", "SQLITE_NOTADB"))
        return file.unusable(db.url, name) if known else None

    def remedy(self, db: DbLike) -> str:
        return file.not_there(db.url)

    def is_statement_fault(self, error: BaseException) -> bool:
        return self.code(error) in {"SQLITE_ERROR", "SQLITE_CONSTRAINT", "SQLITE_MISMATCH", "SQLITE_RANGE"}


def _due(row: Row, now: datetime, now_text: str) -> str:
    if row.delay_ms is not None:
        return to_text(now + timedelta(milliseconds=row.delay_ms))
    return now_text if row.run_at is None or (row.run_at <= now and not row.exact) else to_text(row.run_at)
