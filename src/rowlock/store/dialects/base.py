"""The differences between databases, and nothing else: the hooks that the rest of the store calls.

A hook gets a `Connection` that is already in the right mode (see `Database.run`) and never commits.
"""

from __future__ import annotations

import hashlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Generator, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple

import sqlalchemy as sa
from sqlalchemy import Column, ColumnElement, Executable, literal, text
from sqlalchemy.engine import URL, Connection

from rowlock.store.dialects import claim_queries
from rowlock.store.dialects.ddl import Ddl
from rowlock.store.dialects.online_ddl import OnlineDdl
from rowlock.store.dialects.session_state import SessionState
from rowlock.store.dialects.time_columns import AS_STORED, TimeColumns
from rowlock.store.types import (
    Candidate,
    Claimed,
    Exchange,
    FencedUpdate,
    Found,
    Inserted,
    JobVersion,
    Level,
    Looking,
    Records,
    Row,
    Signals,
    Source,
    one_of,
)

if TYPE_CHECKING:
    from rowlock.store.types import DbLike

LONGEST_HOLD_S = 10_800
"""The longest timeout and the longest overrun: no session of a living worker is idle for longer while it holds."""

LIMIT_LOCK_IDLE_S = 10
"""How long a worker that stands still while it judges locks and limits can keep others from that."""


CONNECT_TIMEOUT_S = 10


class EngineRecipe(NamedTuple):
    """The arguments of `create_engine` for one driver, and a listener for its `do_connect` event."""

    url: URL
    connect_args: dict[str, Any]
    do_connect: Callable[..., Any] | None = None


class Dialect(ABC):
    """The hooks for one kind of database. Each process has one instance, which keeps no state of a connection."""

    name: ClassVar[str]
    label: ClassVar[str]
    max_batch: ClassVar[int]
    """The most records that one statement can name."""
    transactional_ddl: ClassVar[bool]
    online_ddl: ClassVar[OnlineDdl] = OnlineDdl()
    definitions: ClassVar[Ddl]
    one_writer: ClassVar[bool] = False
    """One transaction at a time can write, so Rowlock's async work shares one thread and its transactions."""
    begin_snapshot: ClassVar[tuple[str, ...]] = ("BEGIN",)
    """Begins a transaction whose reads all see the same moment, and that holds no writer up."""
    begin: ClassVar[str] = "BEGIN"
    aging: ClassVar[TimeColumns] = TimeColumns()  # how retention meets tables of any shape
    name_hash: ClassVar[str | None] = None  # of a cursor: its column, where names are too long for an index
    due_hint: ClassVar[str] = ""
    """An index hint for searches for pending rows. It stands behind the name of the job table."""
    looking: ClassVar[Looking] = Looking()

    # --- connecting ---------------------------------------------------------------------------------------

    drivers: ClassVar[tuple[str, ...]]
    """The drivers that the application's engine may use, by SQLAlchemy's names."""

    @abstractmethod
    def recipe(self, db: DbLike, *, is_async: bool) -> EngineRecipe | None:
        """Return how to create an engine for `db.url`. Raises `MissingDriver` and `UnsupportedDatabase`.

        Return None if no async driver can honour all options of the URL. The sync driver then runs on threads.
        """

    def check_callers_driver(self, conn: Connection) -> None:  # noqa: B027 - most have no such driver
        """Raise `UnsupportedDatabase` if the driver of a caller's connection can't send Rowlock's statements."""

    def meet(self, connection: Any) -> str:
        """Return the name of the dialect that the server behind a new connection speaks.

        `connection` is the driver's. Raises `UnsupportedDatabase` for a server that would break Rowlock's promises.
        """
        return self.name

    @abstractmethod
    def on_connect(self, connection: Any, db: DbLike) -> None:
        """Set up the session of a connection of Rowlock's own: READ COMMITTED, UTC, a bound on lock waits.

        If a pooler gives the session to others as well, change nothing, and set `db.pooler`.
        """

    @abstractmethod
    def on_handler_connect(self, connection: Any, db: DbLike) -> None:
        """`on_connect` for a connection that a handler works on: only what its settlement relies on."""

    def place_of_handlers(self, db: DbLike) -> Path | None:
        """Return the file to lock for a handler's transaction, where only one transaction can write."""
        return None

    def place_of_keys(self, db: DbLike) -> Path | None:
        """Return the file to lock for the process that keeps the locked keys, where no session can lock one."""
        return None

    def add_functions(self, cursor: Any) -> None:  # noqa: B027 - most need none
        """Add the SQL functions that statements use and the database lacks, also to a caller's connection."""

    driver_always_sends_rollback: ClassVar[bool] = False
    """Whether the drivers' `rollback()` costs a round trip even if no transaction is open."""

    has_transaction_poolers: ClassVar[bool] = False
    """Whether such poolers exist for this kind of database."""
    handler_session: ClassVar[str | None] = None
    """The first statement of a handler's transaction behind a pooler: settings that its session can't be given."""

    def detect_pooler(self, connection: Any, db: DbLike) -> None:
        """If a new connection leads to a pooler, set `db.pooler`, and stop the driver from preparing statements."""
        raise NotImplementedError

    def begin_pooled(self, conn: Connection, wait_ms: int) -> None:
        """Begin a transaction behind a pooler, with the settings of `on_connect`."""
        raise NotImplementedError

    def cluster(self, conn: Connection) -> str | None:
        """Return what kind of cluster it is if several servers accept writes: locks of one don't hold on the others."""
        return None

    # --- wake-ups -----------------------------------------------------------------------------------------

    has_signals: ClassVar[bool] = False
    """Whether a worker can hear that other processes have enqueued. Elsewhere it finds out by looking."""

    def signals(self, connection: Any, db: DbLike) -> Signals:
        """Begin to listen on a connection of the driver's that is for nothing else."""
        raise NotImplementedError

    # --- time ---------------------------------------------------------------------------------------------

    @abstractmethod
    def now(self, db: DbLike) -> str:
        """Return SQL for now, read when it is evaluated: after any wait for a lock."""

    @abstractmethod
    def scan_now(self, db: DbLike) -> str:
        """Return SQL for now, read once for the whole statement, so that an index can serve it."""

    def callers_now(self, db: DbLike) -> str:
        """Return SQL for now, also on a caller's connection, whose session has a time zone of its own."""
        return self.now(db)

    @abstractmethod
    def plus_ms(self, instant: str, milliseconds: str) -> str:
        """Return SQL for `instant` moved by a number of milliseconds, itself SQL."""

    def to_db(self, moment: datetime) -> Any:
        """Return an aware instant as this database's parameter."""
        return moment

    def from_db(self, value: Any) -> datetime | None:
        """Return a stored instant as an aware UTC datetime."""
        return None if value is None else value.astimezone(UTC)

    # --- records ------------------------------------------------------------------------------------------

    def levels(
        self, conn: Connection, db: DbLike, source: Source, wait_keys: Sequence[str], after: int
    ) -> Iterator[Level]:
        """Yield the first job of each wait key and priority behind `after`, up to the key's first that is due.

        Better priorities come first. A paused queue has none.
        """
        statement = claim_queries.levels(len(wait_keys), self.scan_now(db))
        for row in fetch(conn, statement, claim_queries.parameters(db, source, wait_keys) | {"after": after}):
            if (run_at := self.from_db(row.run_at)) and (now := self.from_db(row.now)):
                yield Level(row.wait_key, row.priority, (run_at - now).total_seconds())

    @abstractmethod
    def take(
        self, conn: Connection, db: DbLike, source: Source, candidates: Sequence[Candidate], limit: int
    ) -> list[Claimed]:
        """Claim the first `limit` candidates that are still due, and not locked by others. Needs a transaction."""

    claims_in_one_statement: ClassVar[bool] = False
    """Whether `claim` is implemented. Otherwise the store reads candidates, and calls `take`."""

    def claim(
        self, conn: Connection, db: DbLike, source: Source, limit: int, suspects: int | None, also: FencedUpdate | None
    ) -> Exchange:
        """Find and claim at most `limit` due jobs without a lock or a limit. `also` runs in the same statement."""
        raise NotImplementedError

    def take_limit_lock(self, conn: Connection, db: DbLike) -> None:  # noqa: B027 - with one writer, any write does it
        """Take the lock of `limit_lock` in an open transaction, without changing a setting of the session."""

    @abstractmethod
    def limit_lock(self, conn: Connection, db: DbLike) -> AbstractContextManager[None]:
        """Begin a transaction that no other worker can have at the same time. It ends if this process stands still."""

    @abstractmethod
    def fenced_update(
        self, conn: Connection, db: DbLike, assignments: str, records: Records, *, wait: bool = False
    ) -> set[int]:
        """Update the records whose (id, token) pair holds an unexpired lease, and return their ids.

        `assignments` is SQL in which `{now}` is the clock after the lock and `{name}` the value `name`
        of each record. Rows that others have locked are passed over unless `wait`.
        """

    def quoted(self, name: str) -> str:
        """Return an identifier as this database quotes it."""
        return '"' + name.replace('"', '""') + '"'

    def raw(self, column: str) -> str:
        """Return a text column as stored: where a driver decodes on fetching, as bytes."""
        return self.quoted(column)

    def is_still(self, *states: str) -> str:
        """ "In one of these states", for rows that are named by id, in words that keep the primary key's index."""
        return f"state {one_of(states)}"

    def exhausted(self) -> str:
        """Return the condition for pending jobs without attempts left, and the order that only its index has."""
        return "state = 'pending' AND attempt >= max_attempts ORDER BY attempt"

    def as_text(self, value: str) -> ColumnElement[str]:
        """Return a text for a statement of SQLAlchemy's. No character set of a caller's session can damage it."""
        return literal(value)

    def or_update(self, key: str, *columns: str) -> str:
        """Return the end of an INSERT that sets these columns if there is a row with the same `key` already."""
        changes = ", ".join(f"{column} = excluded.{column}" for column in columns)
        return f"ON CONFLICT ({key}) DO UPDATE SET {changes}"

    def in_ids(self, ids: Sequence[int]) -> str:
        """Return SQL for membership in a list of ids that keeps the primary key's index at every length."""
        return f"IN ({','.join(map(str, ids))})"

    def skip_locked(self) -> str:
        """Return the end of a SELECT that locks the rows it returns and passes over locked ones."""
        return "FOR UPDATE SKIP LOCKED"

    def note_cancels(self, conn: Connection, db: DbLike, ids: Sequence[int], by: str | None) -> None:
        """Write a request to cancel these records. An earlier request stays as it is.

        Also on a caller's connection. Waits only for an uncommitted cancel of one of the same records.
        """
        rows = ", ".join(f"({id_}, {self.callers_now(db)}, :by)" for id_ in ids)
        statement = f"INSERT INTO rowlock_cancel (id, asked_at, asked_by) VALUES {rows} ON CONFLICT (id) DO NOTHING"
        conn.execute(text(statement), {"by": by} | db.now_params())

    # --- enqueueing -----------------------------------------------------------------------------------------

    @abstractmethod
    def insert(self, conn: Connection, db: DbLike, rows: Sequence[Row]) -> list[Inserted]:
        """Insert job rows, except those whose key is taken. Return the new ones, each with its nonce."""

    @abstractmethod
    def find_active(self, conn: Connection, jobs: Sequence[str], keys: Sequence[str]) -> Found:
        """Return the pending and running records of these jobs and keys. Reads without a lock."""

    @abstractmethod
    def find_recent(
        self, conn: Connection, db: DbLike, jobs: Sequence[str], keys: Sequence[str], window_ms: int
    ) -> Found:
        """Return the last succeeded record of each of these keys, if it is younger than the window."""

    def is_blind(self, conn: Connection) -> bool:
        """Return whether a caller's transaction doesn't see the records that others commit meanwhile."""
        return False

    def is_autocommit(self, conn: Connection) -> bool:
        """Return whether each statement on a caller's connection is a transaction of its own."""
        raw: Any = conn.connection.dbapi_connection
        return conn.dialect.detect_autocommit_setting(raw)

    checks_keys_on_own_connection: ClassVar[bool] = False
    """A caller's snapshot can be blind to committed records here, so keys are looked up on a connection of
    Rowlock's own before a caller's transaction is touched (`look_outside`)."""

    def reserve_keys(self, conn: Connection, db: DbLike, job: str, keys: Sequence[str]) -> None:  # noqa: B027 - most need none
        """Wait, up to a limit, for uncommitted enqueues of these keys, before a caller's transaction inserts them.

        Raises `EnqueueBusy`. The transaction stays usable.
        """

    def look_outside(self, conn: Connection, db: DbLike, jobs: Sequence[str], keys: Sequence[str]) -> Found:
        """Wait, up to a limit, for uncommitted enqueues, then `find_active`. On a connection of Rowlock's own."""
        return self.find_active(conn, jobs, keys)

    def look_once(self, conn: Connection, jobs: Sequence[str], keys: Sequence[str]) -> Found | None:
        """Return `find_active` without waiting, or None if an enqueue of one of the keys isn't committed yet."""
        return self.find_active(conn, jobs, keys)

    def find_own(self, conn: Connection, jobs: Sequence[str], keys: Sequence[str]) -> Found:
        """Return the records that the caller's own transaction made. Waits for nobody, at any isolation level."""
        return self.find_active(conn, jobs, keys)

    @contextmanager
    def keys_in_turn(self, conn: Connection, db: DbLike, job: str, keys: Sequence[str]) -> Generator[None]:
        """Let only one caller at a time look for one of these keys and insert it.

        A connection of Rowlock's own holds the lock. Raises `EnqueueBusy`.
        """
        yield

    def place(self, conn: Connection, db: DbLike) -> object:
        """Return a value that changes if a caller's session leads to other tables than before. One cheap read."""
        return None

    # --- programs and what they know (S7) ---------------------------------------------------------------

    def pending_versions(self, conn: Connection) -> dict[JobVersion, int]:
        """Return the versions that have pending jobs, each with the id of one such job."""
        return {JobVersion(row.job, row.fingerprint): row.id for row in fetch(conn, claim_queries.PENDING_VERSIONS)}

    def upsert_programs(self, conn: Connection, db: DbLike, rows: Sequence[Mapping[str, str]]) -> None:
        """Write that the pairs (`pair`, `job`, `fingerprint`) are announced now."""
        statement = text(
            "INSERT INTO rowlock_known_job (pair, job, fingerprint, announced_at)"
            f" VALUES (:pair, :job, :fingerprint, {self.now(db)}) {self.or_update('pair', 'announced_at')}"
        )
        conn.execute(statement, [dict(row) | db.now_params() for row in rows])

    def jobs_of_version(self, version: JobVersion, sample_id: int) -> tuple[str, dict[str, Any]]:
        """Return FROM and WHERE for the pending jobs of an entry of `pending_versions`, and the parameters."""
        # By the sample's row: on SQLite, a name that isn't valid UTF-8 doesn't survive the way through Python.
        return (
            f"FROM rowlock_job WHERE {claim_queries.BY_VERSION}"
            " AND job = (SELECT job FROM rowlock_job WHERE id = :sample_id)"
            " AND fingerprint = (SELECT fingerprint FROM rowlock_job WHERE id = :sample_id)"
        ), {"sample_id": sample_id}

    def insert_new(self, conn: Connection, statement: str, params: Mapping[str, Any]) -> bool:
        """Insert one row, and return False if its key is taken. A caller's transaction can go on in both cases."""
        return conn.execute(text(f"{statement} ON CONFLICT DO NOTHING"), params).rowcount == 1

    # --- sessions that hold records, and the user's tables -------------------------------------------------

    row_locks: ClassVar[bool] = True
    """A session can keep single rows locked, and others pass over them."""
    locks_what_it_reads: ClassVar[bool] = False
    """SKIP LOCKED keeps every examined row locked, so rows are found without locks, and then locked by key."""

    # --- the user's tables ----------------------------------------------------------------------------------

    def as_stored(self, column: Column[Any]) -> ColumnElement[Any]:
        """Return a payload column as stored, without the conversion of the column's type."""
        return sa.type_coerce(column, AS_STORED)

    def first_of_nulls(self, column: Column[Any]) -> ColumnElement[Any]:
        """Return the ascending order of a column, with NULL first."""
        return column.asc()

    def exactly(self, column: Column[Any]) -> ColumnElement[Any]:
        """Return the column for comparisons by every byte, whatever its collation takes for equal."""
        return column

    orders_nulls: ClassVar[bool] = False
    """An index serves an order only if columns that have NULL in every row of it are named there, too."""

    def by_index(self, statement: sa.Select[Any], table: sa.Table[Any], index: str | None) -> sa.Select[Any]:
        """Make the statement use this index, for an optimizer that would take another one."""
        return statement

    # --- keys that a session holds (C6) ---------------------------------------------------------------------

    def key_name(self, conn: Connection, key: str) -> Any:
        """Return the name of the server's lock for this key."""
        raise NotImplementedError

    def try_key(self, conn: Connection, name: Any) -> bool:
        """Take the lock for the session if it is free, without waiting."""
        raise NotImplementedError

    def free_key(self, conn: Connection, name: Any) -> bool:
        """Release the lock. Return False if the session didn't have it."""
        raise NotImplementedError

    def try_guard(self, conn: Connection, name: Any) -> bool:
        """Take the lock for this transaction if it is free. `free_guards` must follow the transaction's end."""
        return self.try_key(conn, name)

    def free_guards(self, conn: Connection, names: Sequence[Any]) -> None:
        """Release the locks of `try_guard`, unless the transaction's end has done so."""
        for name in names:
            self.free_key(conn, name)

    # --- sessions -------------------------------------------------------------------------------------------

    session_state: ClassVar[type[SessionState]] = SessionState

    def session_id(self, conn: Connection) -> Any:
        """Return an identifier of the connection's session that no other session ever has."""
        return 0

    def driver_autocommits(self, raw: Any) -> bool:
        """Return whether a driver's connection is in autocommit mode. Doesn't ask the server."""
        return False

    def sessions_among(self, conn: Connection, ids: Collection[Any]) -> set[Any]:
        """Return those of the sessions that still exist."""
        return set(ids)

    def end_session(self, conn: Connection, id_: Any) -> None:  # noqa: B027 - most need none
        """End a session that has lost its client. Its statement would keep its locks until it is done."""

    # --- records that may crash their process (C5) ------------------------------------------------------------

    def note_starts(self, conn: Connection, db: DbLike, rows: Sequence[dict[str, Any]]) -> dict[str, int]:
        """Count a start for each row of `rowlock_row_start`, and return its earlier starts, by `place`."""
        values, params = starts_of(rows, self.now(db))
        statement = text(
            f"{STARTS} VALUES {values} ON CONFLICT (place) DO UPDATE"
            " SET starts = rowlock_row_start.starts + 1, started_at = excluded.started_at RETURNING place, starts"
        )
        return {place: starts - 1 for place, starts in conn.execute(statement, params | db.now_params())}

    # --- schema -------------------------------------------------------------------------------------------

    has_schemas: ClassVar[bool] = True

    def in_schema(self, db: DbLike, name: str) -> str:
        """Return the name of one of Rowlock's objects, qualified if the database has a schema."""
        return name if db.schema is None else f"{self.quoted(db.schema)}.{name}"

    def test_schema(self, url: URL, schema: str | None) -> str | None:
        """Return the schema that stands in for the configured one in the test database at `url`."""
        return schema if self.has_schemas else None

    @abstractmethod
    def next_id(self, conn: Connection, db: DbLike, table: str) -> int | None:
        """Return the id that the table's next row gets, or None if this user can't see it."""

    @abstractmethod
    def skip_ids(self, conn: Connection, db: DbLike, table: str, highest: int) -> None:
        """Make the table's next id greater than `highest`."""

    @abstractmethod
    def has_table(self, conn: Connection, db: DbLike, table: str) -> bool:
        """Return whether the table exists. Never fails the caller's transaction."""

    @abstractmethod
    def lock_migration(self, conn: Connection, db: DbLike) -> None:
        """Wait until no other process migrates this database, and lock it until the transaction or session ends."""

    def unlock_migration(self, conn: Connection, db: DbLike) -> None:  # noqa: B027 - most need none
        """Release the migration lock if the session holds it."""

    # --- errors -------------------------------------------------------------------------------------------

    conflicts: ClassVar[frozenset[int | str]]
    lock_timeouts: ClassVar[frozenset[int | str]]

    @abstractmethod
    def code(self, error: BaseException) -> int | str | None:
        """Return the server's, or the driver's, own code for an error."""

    @abstractmethod
    def is_missing_table(self, error: BaseException) -> bool: ...

    def refusal(self, db: DbLike, error: BaseException) -> str | None:
        """Return what the user has to change, if the database would refuse every further try, too.

        For errors that look like an outage to the driver.
        """
        return None

    def remedy(self, db: DbLike) -> str:
        """Return what to do about a database that can't be reached."""
        return "look whether it runs, and at its URL, user and password"

    def is_conflict(self, error: BaseException) -> bool:
        """Return whether it is a deadlock or serialization failure: the transaction is gone, but may succeed again."""
        return self.code(error) in self.conflicts

    def is_failed_transaction(self, error: BaseException) -> bool:
        """Return whether an earlier statement failed, so that the transaction takes no other."""
        return False

    def is_lock_timeout(self, error: BaseException) -> bool:
        """Return whether a wait for a lock ended at its bound."""
        return self.code(error) in self.lock_timeouts

    def is_failing(self, error: BaseException) -> bool:
        """Return whether the server itself says that it can't work now, for example in the middle of a fail-over."""
        return False

    def is_read_only(self, error: BaseException) -> bool:
        """Return whether the server takes no writes."""
        return False

    @abstractmethod
    def is_statement_fault(self, error: BaseException) -> bool:
        """Return whether the statement itself is at fault, so that trying again changes nothing."""


def fetch(conn: Connection, statement: Executable, params: Mapping[str, Any] | None = None) -> list[Any]:
    """Return the rows of a statement that is written as text. Type checkers don't know its columns."""
    return list(conn.execute(statement, params or {}).all())


STARTS = "INSERT INTO rowlock_row_start (place, source, row_id, starts, started_at)"


def starts_of(rows: Sequence[dict[str, Any]], now: str) -> tuple[str, dict[str, Any]]:
    """Return the VALUES of `note_starts`, and their parameters."""
    values = ", ".join(f"(:place{n}, :source{n}, :row_id{n}, 1, {now})" for n in range(len(rows)))
    return values, {f"{name}{n}": value for n, row in enumerate(rows) for name, value in row.items()}


def digest(*parts: str) -> bytes:
    """Return the SHA-256 of these texts. Each ends with a NUL, so that ("ab", "c") and ("a", "bc") differ."""
    return hashlib.sha256("".join(f"{part}\0" for part in parts).encode("utf-8", "surrogatepass")).digest()
