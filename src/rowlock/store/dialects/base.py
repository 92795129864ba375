"""The differences between databases, and nothing else: the hooks that the rest of the store calls.

`Dialect` has the SQL fragments, and the statements of a worker. Hooks for other callers are in its four parts.
A hook gets a `Connection` that is already in the right mode (see `Database.run`) and never commits.
"""

from __future__ import annotations

import hashlib
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, ClassVar

from sqlalchemy import ColumnElement, Executable, literal, text
from sqlalchemy.engine import Connection

from rowlock.store.dialects import claim_queries
from rowlock.store.dialects.catalog import CatalogHooks
from rowlock.store.dialects.connector import ConnectorHooks
from rowlock.store.dialects.enqueue import EnqueueHooks
from rowlock.store.dialects.errors import ErrorsHooks
from rowlock.store.dialects.time_columns import TimeColumns
from rowlock.store.types import (
    Candidate,
    Claimed,
    Exchange,
    FencedUpdate,
    IndexHints,
    JobVersion,
    Level,
    Records,
    Signals,
    Source,
    one_of,
)

if TYPE_CHECKING:
    from rowlock.store.types import DialectContext


LIMIT_LOCK_IDLE_S = 10
"""How long a worker that stands still while it judges locks and limits can keep others from that."""


class Dialect(ABC):
    """The hooks for one kind of database. Each process has one instance, which keeps no state of a connection."""

    name: ClassVar[str]
    label: ClassVar[str]
    max_batch: ClassVar[int]
    """The most records that one statement can name."""
    one_writer: ClassVar[bool] = False
    """One transaction at a time can write, so Rowlock's async work shares one thread and its transactions."""
    begin_snapshot: ClassVar[tuple[str, ...]] = ("BEGIN",)
    """Begins a transaction whose reads all see the same moment, and that holds no writer up."""
    begin: ClassVar[str] = "BEGIN"
    aging: ClassVar[TimeColumns] = TimeColumns()  # how retention meets tables of any shape
    name_hash: ClassVar[str | None] = None  # of a cursor: its column, where names are too long for an index
    due_hint: ClassVar[str] = ""
    """An index hint for searches for pending rows. It stands behind the name of the job table."""
    index_hints: ClassVar[IndexHints] = IndexHints()
    row_locks: ClassVar[bool] = True
    """A session can keep single rows locked, and others pass over them."""

    connector: ConnectorHooks
    enqueue: EnqueueHooks
    catalog: CatalogHooks
    errors: ErrorsHooks

    # --- wake-ups -----------------------------------------------------------------------------------------

    has_signals: ClassVar[bool] = False
    """Whether a worker can hear that other processes have enqueued. Elsewhere it finds out by looking."""

    def signals(self, connection: Any, db: DialectContext) -> Signals:
        """Begin to listen on a connection of the driver's that is for nothing else."""
        raise NotImplementedError

    # --- time ---------------------------------------------------------------------------------------------

    @abstractmethod
    def now(self, db: DialectContext) -> str:
        """Return SQL for now, read when it is evaluated: after any wait for a lock."""

    @abstractmethod
    def scan_now(self, db: DialectContext) -> str:
        """Return SQL for now, read once for the whole statement, so that an index can serve it."""

    def callers_now(self, db: DialectContext) -> str:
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
        self, conn: Connection, db: DialectContext, source: Source, wait_keys: Sequence[str], after: int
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
        self, conn: Connection, db: DialectContext, source: Source, candidates: Sequence[Candidate], limit: int
    ) -> list[Claimed]:
        """Claim the first `limit` candidates that are still due, and not locked by others. Needs a transaction."""

    claims_in_one_statement: ClassVar[bool] = False
    """Whether `claim` is implemented. Otherwise the store reads candidates, and calls `take`."""

    def claim(
        self,
        conn: Connection,
        db: DialectContext,
        source: Source,
        limit: int,
        suspects: int | None,
        also: FencedUpdate | None,
    ) -> Exchange:
        """Find and claim at most `limit` due jobs without a lock or a limit. `also` runs in the same statement."""
        raise NotImplementedError

    def take_limit_lock(self, conn: Connection, db: DialectContext) -> None:  # noqa: B027 - with one writer, any write does it
        """Take the lock of `limit_lock` in an open transaction, without changing a setting of the session."""

    @abstractmethod
    def limit_lock(self, conn: Connection, db: DialectContext) -> AbstractContextManager[None]:
        """Begin a transaction that no other worker can have at the same time. It ends if this process stands still."""

    @abstractmethod
    def fenced_update(
        self, conn: Connection, db: DialectContext, assignments: str, records: Records, *, wait: bool = False
    ) -> set[int]:
        """Update the records whose (id, token) pair holds an unexpired lease, and return their ids.

        `assignments` is SQL in which `{now}` is the clock after the lock and `{name}` the value `name`
        of each record. Rows that others have locked are passed over unless `wait`.
        """

    def quoted(self, name: str) -> str:
        """Return an identifier as this database quotes it."""
        return '"' + name.replace('"', '""') + '"'

    def in_schema(self, db: DialectContext, name: str) -> str:
        """Return the name of one of Rowlock's objects, qualified if the database has a schema."""
        return name if db.schema is None else f"{self.quoted(db.schema)}.{name}"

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

    def note_cancels(self, conn: Connection, db: DialectContext, ids: Sequence[int], by: str | None) -> None:
        """Write a request to cancel these records. An earlier request stays as it is.

        Also on a caller's connection. Waits only for an uncommitted cancel of one of the same records.
        """
        rows = ", ".join(f"({id_}, {self.callers_now(db)}, :by)" for id_ in ids)
        statement = f"INSERT INTO rowlock_cancel (id, asked_at, asked_by) VALUES {rows} ON CONFLICT (id) DO NOTHING"
        conn.execute(text(statement), {"by": by} | db.now_params())

    # --- programs and what they know (S7) ---------------------------------------------------------------

    def pending_versions(self, conn: Connection) -> dict[JobVersion, int]:
        """Return the versions that have pending jobs, each with the id of one such job."""
        return {JobVersion(row.job, row.fingerprint): row.id for row in fetch(conn, claim_queries.PENDING_VERSIONS)}

    def upsert_programs(self, conn: Connection, db: DialectContext, rows: Sequence[Mapping[str, str]]) -> None:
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


class DialectPart:
    """A group of hooks that needs the SQL fragments of its dialect."""

    def __init__(self, dialect: Dialect) -> None:
        self.dialect = dialect


def fetch(conn: Connection, statement: Executable, params: Mapping[str, Any] | None = None) -> list[Any]:
    """Return the rows of a statement that is written as text. Type checkers don't know its columns."""
    return list(conn.execute(statement, params or {}).all())


def digest(*parts: str) -> bytes:
    """Return the SHA-256 of these texts. Each ends with a NUL, so that ("ab", "c") and ("a", "bc") differ."""
    return hashlib.sha256("".join(f"{part}\0" for part in parts).encode("utf-8", "surrogatepass")).digest()
