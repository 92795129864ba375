"""The job table of a test's database, with the store's functions and a clock that the test moves.

with JobTable(database) as table:
    first, second = table.add(2, priority=5)
    [record] = table.claim(1)
    table.clock.move(seconds=61)
    assert table.row(first).state == "running"
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from typing import Any, Self

import sqlalchemy as sa

from rowlock.features.installed import FEATURES
from rowlock.store import schema
from rowlock.store.clock import SYSTEM, Clock
from rowlock.store.connections.database import Database as Store
from rowlock.store.jobs.claim import claim, peek_queue
from rowlock.store.jobs.rescue import fail_exhausted, rescue
from rowlock.store.migrations import migrate
from rowlock.store.types.claims import Claimed, ClaimScope
from rowlock.store.types.leases import LeaseRef
from rowlock.store.types.versions import VersionSet
from support import ready
from support.bystanders import NOT_A_BYSTANDER
from support.databases import Database

NOON = datetime(2027, 3, 1, 12, tzinfo=UTC)
FINGERPRINT = "f" * 64
LEASE_MS = 60_000


class MovedClock:
    """A clock that moves only when the test advances it."""

    def __init__(self) -> None:
        self.time = NOON

    def now(self) -> datetime:
        return self.time

    def move(self, **parts: float) -> datetime:
        self.time += timedelta(**parts)
        return self.time


def with_end(columns: dict[str, Any], at: Any = schema.job.c.created_at) -> dict[str, Any]:
    """Add the `finished_at` that the state in these columns needs, unless they have one."""
    if "state" not in columns:
        return columns
    return {"finished_at": None if columns["state"] in ("pending", "running") else at, **columns}


class JobTable:
    """A test's job table. With `real_time`, it uses the database's clock instead of one that the test moves."""

    def __init__(self, database: Database, *, real_time: bool = False, wait_ms: int = 10_000) -> None:
        self.clock = MovedClock()
        self.database = database
        self._clock = SYSTEM if real_time else Clock(self.clock.now)
        self.wait_ms = wait_ms
        self._others: list[Store] = []
        self.db = self.another()
        if not database.is_migrated:
            ready.migrate(database, lambda: self.db.run(migrate))

    def another(self) -> Store:
        """Simulate another process, with separate connections."""
        made = Store("default", self.database.url, clock=self._clock, wait_ms=self.wait_ms, features=FEATURES)
        self._others.append(made)
        return made

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for db in self._others:
            db.close()

    # --- rows ----------------------------------------------------------------------------------------------------

    def add(self, number: int = 1, **columns: Any) -> list[int]:
        """Insert rows directly and return their ids in order."""
        now = self.now()
        row = {
            "job": "a",
            "fingerprint": FINGERPRINT,
            "payload": "{}",
            "queue": "default",
            "priority": 100,
            "state": "pending",
            "run_at": now - timedelta(minutes=1),
            "attempt": 0,
            "max_attempts": 5,
            "timeout_ms": 1_000,
            "created_at": now - timedelta(minutes=1),
            "handed_back": 0,
        }
        return self.add_rows([{**row, **columns}] * number)

    def add_rows(self, rows: Sequence[dict[str, Any]]) -> list[int]:
        with self.db.engine().connect() as connection, self.db.transaction(connection):
            last = connection.execute(sa.select(sa.func.coalesce(sa.func.max(schema.job.c.id), 0))).scalar_one()
            for start in range(0, len(rows), 500):
                connection.execute(
                    schema.job.insert(), [with_end(row, row.get("created_at")) for row in rows[start : start + 500]]
                )
            ids = connection.execute(sa.select(schema.job.c.id).where(schema.job.c.id > last).order_by(schema.job.c.id))
            return list(ids.scalars())

    def dead(self, number: int = 1, **columns: Any) -> list[int]:
        """Insert jobs that have just died."""
        return self.add(number, **with_end({"state": "dead", "error_category": "failed", **columns}, self.now()))

    def running(self, number: int = 1, *, lease: timedelta = timedelta(minutes=1), **columns: Any) -> list[LeaseRef]:
        """Insert running jobs whose leases expire `lease` from now."""
        now = self.now()
        ids = self.add(number, state="running", attempt=1, lease_expires_at=now + lease, claimed_at=now, **columns)
        if "token" in columns:
            return [LeaseRef(id_, columns["token"], LEASE_MS) for id_ in ids]
        for id_ in ids:
            self.change(id_, token=f"token-{id_}")
        return [LeaseRef(id_, f"token-{id_}", LEASE_MS) for id_ in ids]

    def change(self, id_: int, **columns: Any) -> None:
        with self.db.engine().connect() as connection:
            connection.execute(schema.job.update().where(schema.job.c.id == id_).values(with_end(columns)))

    def row(self, id_: int) -> sa.Row[Any]:
        return self.rows([id_])[0]

    def rows(self, ids: Iterable[int] | None = None) -> list[sa.Row[Any]]:
        query = sa.select(schema.job).where(NOT_A_BYSTANDER).order_by(schema.job.c.id)
        if ids is not None:
            query = query.where(schema.job.c.id.in_(list(ids)))
        with self.db.engine().connect() as connection:
            return list(connection.execute(query))

    def states(self, ids: Iterable[int] | None = None) -> list[str]:
        """Return the states of these jobs in order, or of all jobs."""
        found = {row.id: row.state for row in self.rows()}
        return [found[id_] for id_ in (found if ids is None else ids)]

    def cancels(self) -> dict[int, str | None]:
        """Return the cancel requests of running jobs, with their actors."""
        with self.db.engine().connect() as connection:
            c = schema.cancel.c
            return {row.job_id: row.asked_by for row in connection.execute(sa.select(schema.cancel).order_by(c.job_id))}

    def now(self) -> datetime:
        """Return the current time as the statements see it."""
        if self._clock.bound is not None:
            return self.clock.now()

        def ask(conn: sa.Connection, db: Store) -> datetime | None:
            value = conn.execute(sa.text(f"SELECT {db.dialect.now(db)}"), db.now_params()).scalar_one()
            return db.dialect.from_db(value)

        answer = self.db.run(ask)
        assert answer is not None
        return answer

    # --- the store's functions -----------------------------------------------------------------------------------

    def scope(
        self,
        queue: str = "default",
        *,
        jobs: Sequence[str] = ("a",),
        lease_ms: int = LEASE_MS,
        fingerprints: Sequence[str] = (FINGERPRINT,),
    ) -> ClaimScope:
        versions = VersionSet({(job, fingerprint): lease_ms for job in jobs for fingerprint in fingerprints})
        return ClaimScope(queue, versions, "tester:1")

    def claim(self, limit: int = 1, *, db: Store | None = None, **scope: Any) -> list[Claimed]:
        return (db or self.db).run(claim, self.scope(**scope), limit)

    def peek(self, **scope: Any) -> Any:
        return self.db.run(peek_queue, self.scope(**scope))

    def rescue(self, limit: int = 200) -> list[Any]:
        return self.db.run(rescue, limit)

    def fail_exhausted(self, limit: int = 200) -> list[Any]:
        return self.db.run(fail_exhausted, limit)


@contextmanager
def statements(engine: sa.Engine) -> Iterator[list[str]]:
    """Collect the statements that the engine sends within the block, including BEGIN or COMMIT sent as SQL."""
    sent: list[str] = []

    def note(_connection: Any, _cursor: Any, statement: str, *_: Any) -> None:
        sent.append(statement.strip())

    sa.event.listen(engine, "before_cursor_execute", note)
    try:
        yield sent
    finally:
        sa.event.remove(engine, "before_cursor_execute", note)


@contextmanager
def failing(
    engines: Any, wanted: Callable[[str], bool], make: Callable[[], BaseException], times: int
) -> Iterator[list[str]]:
    """Fail the next `times` statements that match `wanted`, and yield the list of failed ones.

    `engines` is an Engine, or the Engine class for all engines of this process.
    """
    failed: list[str] = []

    def fail(_connection: Any, cursor: Any, statement: str, *_: Any) -> None:
        if len(failed) < times and wanted(statement):
            failed.append(statement)
            raise make()

    sa.event.listen(engines, "before_cursor_execute", fail)
    try:
        yield failed
    finally:
        sa.event.remove(engines, "before_cursor_execute", fail)
