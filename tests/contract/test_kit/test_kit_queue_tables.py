"""Queue tables in the test kit, with a file, a given engine and a single connection (X, Q)."""

import asyncio
import contextlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import (
    Ack,
    AdvisoryLock,
    App,
    Context,
    Dead,
    Drop,
    JobGroup,
    Lease,
    QueueTable,
    Retry,
    RowLock,
    State,
    StopReason,
)
from rowlock.errors import KitError
from rowlock.features.queue_tables.model.claim_forms import Form
from rowlock.testing import TestApp
from support.stops import catches_stop

NOON = datetime(2027, 3, 1, 12, tzinfo=UTC)
FORMS = {"row lock": RowLock(), "lease": Lease(60), "advisory": AdvisoryLock("accounts-{account}")}
PLACES = [
    ("file", "sqlite"),
    ("engine", "postgresql"),
    ("engine", "mariadb"),
    ("connection", "postgresql"),
    ("connection", "mariadb"),
    ("engine", "mysql"),
    ("connection", "mysql"),
]


def everywhere(name: str, *, file: Sequence[Any], engine: Sequence[Any], connection: Sequence[Any]) -> Any:
    """Run the test on a file, an engine and a connection, each with its own values for the parameter `name`."""
    values = {"file": file, "engine": engine, "connection": connection}
    return pytest.mark.parametrize(
        ("place", "dialect", name), [(place, dialect, value) for place, dialect in PLACES for value in values[place]]
    )


ON_A_FILE = pytest.mark.parametrize(("place", "dialect"), [("file", "sqlite")])


@dataclass(frozen=True)
class Mail:
    to: str


@dataclass
class Post:
    """An app with an unreachable database, and the queue tables that it consumes."""

    app: App
    jobs: JobGroup
    claim: Form
    metadata: sa.MetaData = field(default_factory=sa.MetaData)
    ran: list[Any] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.mails, self.failed = self.table("mails"), self.table("failed_mails")

    def table(self, name: str) -> sa.Table:
        return sa.Table(
            name,
            self.metadata,
            sa.Column("id", sa.Integer, primary_key=True, autoincrement=True),
            sa.Column("account", sa.Integer),
            sa.Column("kind", sa.String(40)),
            sa.Column("body", sa.Text, nullable=False, default='{"to":"you"}'),
            sa.Column("run_at", sa.DateTime(timezone=True)),
            sa.Column("attempt", sa.Integer, nullable=False, default=1),
            sa.Column("locked_until", sa.DateTime(timezone=True)),
            sa.Column("note", sa.Text),
            mysql_engine="InnoDB",
        )

    def queue(self, **roles: Any) -> QueueTable:
        if isinstance(self.claim, Lease):
            roles["lease"] = "locked_until"
        return QueueTable(self.mails, id="id", claim=self.claim, **{"payload": "body", "attempt": "attempt", **roles})

    def put(self, t: TestApp, *rows: dict[str, Any]) -> list[int]:
        """Insert rows into the queue table with plain SQL, and return their ids."""
        before = {row.id for row in self.rows(t)}
        for row in rows or [{"account": 1}]:
            self.run(t, sa.insert(self.mails).values(row))
        return [row.id for row in self.rows(t) if row.id not in before]

    def rows(self, t: TestApp, table: sa.Table | None = None) -> Sequence[Any]:
        table = self.mails if table is None else table
        return self.run(t, sa.select(table).order_by(table.c.id))

    def run(self, t: TestApp, statement: sa.Executable) -> Any:
        def run(conn: sa.Connection, _: Any) -> Any:
            result = conn.execute(statement)
            return result.all() if isinstance(statement, sa.Select) else None

        return t._test_databases["default"].run(run)


@pytest.fixture(params=FORMS)
def post(request: pytest.FixtureRequest) -> Post:
    jobs = JobGroup()
    return Post(App("sqlite:////nowhere/at/all.db", include=[jobs]), jobs, FORMS[request.param])


Opened = Callable[..., AbstractContextManager[TestApp]]


@pytest.fixture
def opened(request: pytest.FixtureRequest, post: Post, place: str, migrated_database: object) -> Opened:
    """`with opened() as t:` opens a TestApp in which the queue's tables exist."""
    if place == "file":
        return lambda **options: _on_file(post, options)
    engine = request.getfixturevalue("engine")
    post.metadata.create_all(engine)
    if place == "engine":
        return lambda **options: TestApp(post.app, engine=engine, **options)
    return lambda **options: _in_connection(post, engine, options)


@contextlib.contextmanager
def _on_file(post: Post, options: dict[str, Any]) -> Iterator[TestApp]:
    with TestApp(post.app, **options) as t:
        post.metadata.create_all(t.engine())
        yield t


@contextlib.contextmanager
def _in_connection(post: Post, engine: sa.Engine, options: dict[str, Any]) -> Iterator[TestApp]:
    with engine.connect() as connection, TestApp(post.app, connection=connection, **options) as t:
        yield t
    with engine.connect() as connection:
        assert connection.execute(sa.select(post.mails)).all() == []


@pytest.mark.sql
@everywhere("rows", file=[20], engine=[20], connection=[])
def test_a_real_worker_runs_rows_to_their_end(post: Post, opened: Opened, rows: int) -> None:
    # contract: X1, X3
    @post.jobs.subscribe(post.queue(run_at="run_at"), timeout=5)
    def send(mail: Mail) -> None:
        post.ran.append(mail.to)

    with opened() as t:
        post.put(t, *({"account": n} for n in range(rows)), {"account": 99, "run_at": datetime(2999, 1, 1, tzinfo=UTC)})
        with t.worker():
            pass
        assert post.ran == ["you"] * rows
        assert [row.account for row in post.rows(t)] == [99]


def test_a_real_worker_needs_no_queue_tables(post: Post) -> None:
    # contract: X3
    post.jobs.subscribe(post.queue(), timeout=5)(_nothing)
    job = post.jobs.job(max_attempts=1, timeout=5)(_nothing)
    with TestApp(post.app) as t:
        job.enqueue()
        with t.worker():
            pass
        t.assert_enqueued(job, state="succeeded")


def _nothing() -> None: ...


@everywhere("is_async", file=[True, False], engine=[True], connection=[False])
def test_a_drain_runs_due_rows(post: Post, opened: Opened, is_async: bool) -> None:
    # contract: X1, X2, Q4, Q5
    queue = post.queue(run_at="run_at")
    if is_async:

        @post.jobs.subscribe(queue)
        async def send(mail: Mail, ctx: Context) -> None:
            post.ran.append((ctx.id, mail.to, ctx.attempt))
    else:

        @post.jobs.subscribe(queue)
        def send(mail: Mail, ctx: Context) -> None:
            post.ran.append((ctx.id, mail.to, ctx.attempt))

    with opened(now=NOON) as t:
        first, later, last = post.put(
            t, {"account": 1}, {"account": 1, "run_at": NOON + timedelta(hours=1)}, {"account": 2}
        )
        assert t.drain(limit=1) == 1
        assert t.drain() == 1
        assert post.ran == [(first, "you", 1), (last, "you", 1)]
        t.advance(hours=1)
        assert (t.drain(), t.drain()) == (1, 0)
        assert post.ran[-1] == (later, "you", 1)
        assert post.rows(t) == []


@pytest.mark.parametrize(("place", "dialect"), [each for each in PLACES if each[0] == "connection"])
def test_an_async_transaction_on_a_connection_fails_with_advice(post: Post, opened: Opened) -> None:
    # contract: X1
    @post.jobs.subscribe(post.queue(run_at="run_at"), transactional=True)
    async def send(mail: Mail) -> None: ...

    with opened() as t:
        post.put(t)
        assert t.drain(limit=2) == 1
        assert [type(failure.exception) for failure in t.failures] == [KitError]


@ON_A_FILE
def test_rows_of_batches_count_one_by_one(post: Post, opened: Opened) -> None:
    # contract: X1, Q4
    @post.jobs.subscribe(post.queue(), batch_size=4)
    def send(mails: list[Mail]) -> list[Ack | Drop]:
        post.ran.append(len(mails))
        return [Ack()] * len(mails)

    with opened() as t:
        post.put(t, *({"account": n} for n in range(7)))
        assert t.drain(limit=2) == 2
        assert t.drain() == 5
        assert post.ran == [2, 4, 1]


@everywhere("with_run_at", file=[True, False], engine=[False], connection=[False])
def test_a_row_that_fails_runs_again_when_the_clock_has_moved(post: Post, opened: Opened, with_run_at: bool) -> None:
    # contract: X2, Q5, R1
    @post.jobs.subscribe(post.queue(**({"run_at": "run_at"} if with_run_at else {})))
    def send(mail: Mail, ctx: Context) -> None:
        post.ran.append(ctx.attempt)
        if ctx.attempt == 2:
            t.advance(minutes=5)
        raise LookupError(mail.to)

    with opened(now=NOON) as t:
        [id] = post.put(t)
        assert t.drain() == 1
        if with_run_at:
            assert t.drain() == 0
            t.advance(seconds=1)
        assert t.drain() == 1
        if with_run_at:
            t.advance(seconds=2)
        t.drain()
        assert post.ran == [1, 2, 3]
        assert [(f.record.id, f.record.attempt, type(f.exception)) for f in t.failures] == [
            (id, 1, LookupError),
            (id, 2, LookupError),
            (id, 3, LookupError),
        ]
        assert {(f.record.job, f.record.state) for f in t.failures} == {("mails", State.PENDING)}


@ON_A_FILE
def test_an_endlessly_retried_row_does_not_hang_the_drain(post: Post, opened: Opened) -> None:
    # contract: X2, Q5
    @post.jobs.subscribe(post.queue(run_at="run_at"))
    def send(mail: Mail) -> Retry:
        post.ran.append(mail.to)
        return Retry()

    with opened() as t:
        post.put(t, {"account": 1}, {"account": 2})
        assert t.drain() == 2
        assert t.drain() == 2


@ON_A_FILE
def test_attempts_end_in_the_dead_letter(post: Post, opened: Opened) -> None:
    # contract: X1, Q6
    @post.jobs.subscribe(post.queue(), max_attempts=3, dead_letter=post.failed)
    def send(mail: Mail, ctx: Context) -> Retry | Dead:
        post.ran.append(ctx.attempt)
        if ctx.attempt == 2:
            raise RuntimeError
        return Retry()

    with opened() as t:
        [id] = post.put(t)
        assert t.drain() == 2
        assert t.drain() == 1
        assert post.ran == [1, 2, 3]
        assert post.rows(t) == []
        [dead] = post.rows(t, post.failed)
        assert (dead.id, dead.body) == (id, '{"to":"you"}')
        assert [f.record.state for f in t.failures] == [State.PENDING]


@pytest.mark.sql
@everywhere("is_async", file=[True, False], engine=[True, False], connection=[False])
def test_a_transactional_handler_commits_with_its_row(post: Post, opened: Opened, is_async: bool) -> None:
    # contract: X1, L8
    def write(connection: sa.Connection, id: int) -> None:
        connection.execute(sa.insert(post.failed).values(account=id, body="{}"))
        if id == 2:
            raise LookupError

    if is_async:

        @post.jobs.subscribe(post.queue(payload=None), transactional=True)
        async def send(row: dict[str, Any], ctx: Context) -> None:
            await ctx.aconnection.run_sync(write, row["account"])
    else:

        @post.jobs.subscribe(post.queue(payload=None), transactional=True)
        def send(row: dict[str, Any], ctx: Context) -> None:
            write(ctx.connection, row["account"])

    with opened() as t:
        post.put(t, *({"account": n} for n in (1, 2, 3)))
        assert t.drain() == 3
        assert [row.account for row in post.rows(t)] == [2]
        assert [row.account for row in post.rows(t, post.failed)] == [1, 3]
        assert len(t.failures) == 1


@everywhere("batch", file=[None, 3], engine=[3], connection=[None])
def test_advancing_the_clock_in_a_handler_renews_its_row_leases(post: Post, opened: Opened, batch: int | None) -> None:
    # contract: X1, L4
    def work() -> None:
        for _ in range(10):
            t.advance(seconds=30)

    if batch is None:

        @post.jobs.subscribe(post.queue(), timeout=600)
        def send(mail: Mail, ctx: Context) -> None:
            work()
            post.ran.append((ctx.attempt, catches_stop(ctx)))
    else:

        @post.jobs.subscribe(post.queue(), timeout=600, batch_size=batch)
        async def send(mails: list[Mail], ctx: Context) -> None:
            work()
            post.ran.append((ctx.attempt, catches_stop(ctx)))

    with opened(leases="declared") as t:
        post.put(t, *({"account": n} for n in range(batch or 1)))
        assert t.drain() == (batch or 1)
        assert post.ran == [(1, False)]
        assert post.rows(t) == []


@ON_A_FILE
@pytest.mark.parametrize("post", ["lease"], indirect=True)
def test_a_row_whose_lease_was_taken_is_lost_when_time_passes(post: Post, opened: Opened) -> None:
    # contract: X1, L3
    @post.jobs.subscribe(post.queue(), timeout=600)
    def send(mail: Mail, ctx: Context) -> None:
        post.run(t, sa.update(post.mails).values(locked_until=t.now + timedelta(hours=5)))
        t.advance(seconds=30)
        assert catches_stop(ctx)
        post.ran.append(ctx.stop_reason)

    with opened(leases="declared") as t:
        post.put(t)
        assert t.drain() == 1
        assert post.ran == [StopReason.LOST]
        assert len(post.rows(t)) == 1


@ON_A_FILE
def test_groups_keep_their_order(post: Post, opened: Opened) -> None:
    # contract: X1, Q9
    @post.jobs.subscribe(post.queue(payload=None, group="kind", run_at="run_at"), fifo=True)
    def send(row: dict[str, Any], ctx: Context) -> None:
        post.ran.append((row["kind"], row["account"]))
        if row["account"] == 1 and ctx.attempt == 1:
            raise LookupError

    with opened(allow_failures=True) as t:
        post.put(t, *({"kind": kind, "account": n} for kind, n in (("a", 1), ("a", 2), ("b", 3), ("b", 4))))
        assert t.drain() == 3
        t.advance(seconds=1)
        assert t.drain() == 2
        assert post.ran == [("a", 1), ("b", 3), ("b", 4), ("a", 1), ("a", 2)]


@ON_A_FILE
def test_the_last_failure_says_that_the_row_is_dead(post: Post, opened: Opened) -> None:
    # contract: X1, Q6
    @post.jobs.subscribe(post.queue(group="kind"), group="welcome", max_attempts=2, dead_letter="failed")
    def send(mail: Mail, ctx: Context) -> None:
        post.ran.append(ctx.key)
        raise LookupError(mail.to)

    with opened() as t:
        post.put(t, {"account": 1, "kind": "welcome"})
        assert (t.drain(), t.drain(), t.drain()) == (1, 1, 0)
        assert [(f.record.attempt, f.record.state) for f in t.failures] == [(1, State.PENDING), (2, State.DEAD)]
        assert post.rows(t)[0].kind == "failed"
        assert post.ran == ["accounts-1" if isinstance(post.claim, AdvisoryLock) else None] * 2


@ON_A_FILE
def test_time_that_passes_in_a_handler_times_it_out(post: Post, opened: Opened) -> None:
    # contract: X1, R3
    @post.jobs.subscribe(post.queue(run_at="run_at"), timeout=60)
    async def send(mail: Mail, ctx: Context) -> None:
        t.advance(seconds=60)
        await asyncio.Event().wait()

    with opened(now=NOON) as t:
        post.put(t)
        assert t.drain() == 1
        [failure] = t.failures
        assert (type(failure.exception), failure.record.category) == (TimeoutError, "timed_out")
        assert failure.record.run_at == NOON + timedelta(seconds=61)


@pytest.mark.parametrize("post", ["lease"], indirect=True)
def test_a_missing_table_is_empty_and_a_partial_one_is_reported(post: Post, engine: sa.Engine) -> None:
    # contract: X1, Q3
    @post.jobs.subscribe(post.queue(), max_attempts=3, dead_letter=post.failed)
    def send(mail: Mail) -> None: ...

    with TestApp(post.app, engine=engine) as t:
        assert t.drain() == 0  # a test that doesn't use the queue needn't create its tables
        post.mails.create(t.engine())
        with pytest.raises(KitError, match=r"'failed_mails' .* doesn't exist.*Create them.*t\.engine\(\)"):
            t.drain()
        post.metadata.create_all(t.engine())
        post.put(t)
        assert t.drain() == 1


@ON_A_FILE
def test_rows_and_jobs_run_in_one_drain(post: Post, opened: Opened) -> None:
    # contract: X2
    @post.jobs.job(max_attempts=1, timeout=30, name="sent")
    def sent(ctx: Context) -> None:
        post.ran.append(ctx.job)

    @post.jobs.subscribe(post.queue())
    def send(mail: Mail, ctx: Context) -> None:
        post.ran.append(ctx.job)
        sent.enqueue()

    with opened() as t:
        post.put(t)
        assert t.drain() == 2
        assert post.ran == ["mails", "sent"]
        t.assert_enqueued(sent, count=1, state="succeeded")
