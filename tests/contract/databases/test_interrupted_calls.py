"""An enqueue that returns is committed, however the call before it ended (K2)."""

import asyncio
import json
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import App, BatchEnded, Context
from rowlock.errors import DatabaseBusy, DatabaseUnavailable, EncodeError, InvalidState, NotFound, SoftTimeout
from rowlock.store.driver import fast_path
from support.databases import Database
from support.live import Live
from support.waiting import Signal
from support.zygote import run_python

SERVERS = pytest.mark.databases("postgresql", "mariadb", "mysql", reason="K2: SQLite has no logins")
AT_NIGHT = ("enqueue", "aenqueue", "aenqueue_many", "batch", "abatch", "pause", "apause")


@pytest.mark.rest
@pytest.mark.main("postgresql")
@pytest.mark.sql
@pytest.mark.timeout(900)
@pytest.mark.parametrize("call", ["enqueue_many", *(pytest.param(call, marks=pytest.mark.slow) for call in AT_NIGHT)])
def test_the_next_job_is_committed_after_an_exception_at_any_point(  # contract: K2
    migrated_database: Database, tmp_path: Path, call: str
) -> None:
    done = run_python("-m", "support.interrupt_sweep", migrated_database.url, call, folder=tmp_path, timeout=850)
    assert done.returncode == 0, done.stderr
    found = json.loads(done.stdout)
    assert found["reached"] > 0.9 * found["points"] > 50
    assert (found["lost"], found["failed"]) == ([], [])


@SERVERS
@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("kind", [SoftTimeout, TimeoutError, ValueError, KeyboardInterrupt])
async def test_no_call_inherits_the_transaction_of_an_interrupted_one(  # contract: K2
    app: App, ping: Any, kind: type[BaseException], is_async: bool
) -> None:
    db = app.databases["default"]

    def interrupted_after_begin(conn: sa.Connection, _db: object) -> None:
        fast_path.execute(conn, "BEGIN", ())
        raise kind

    with pytest.raises((kind, DatabaseUnavailable) if kind is TimeoutError else kind):  # that can mean an outage
        await db.arun(interrupted_after_begin) if is_async else db.run(interrupted_after_begin)
    enqueued = await ping.aenqueue() if is_async else ping.enqueue()
    await app.aclose()
    assert app.jobs.get(enqueued.id)


@pytest.mark.sql
@pytest.mark.parametrize("is_async", [False, True])
async def test_an_interrupted_commit_of_a_batch_leaves_no_transaction_open(  # contract: K2
    app: App, ping: Any, is_async: bool
) -> None:
    @app.job(max_attempts=1, timeout=30)
    def then(batch: BatchEnded) -> None: ...

    async def enqueue_batch() -> int:
        if is_async:
            async with app.batch(then=then) as batch:
                return (await ping.using(batch=batch).aenqueue()).id
        with app.batch(then=then) as batch:
            return ping.using(batch=batch).enqueue().id

    def interrupt(_conn: sa.Connection) -> None:
        raise SoftTimeout

    first = await enqueue_batch()
    sa.event.listen(sa.Engine, "commit", interrupt)
    try:
        with pytest.raises(SoftTimeout):
            await enqueue_batch()
    finally:
        sa.event.remove(sa.Engine, "commit", interrupt)
    later = [ping.enqueue().id, await enqueue_batch()]
    assert {job.id for job in app.jobs.list(job="ping").items} == {first, *later}
    await app.aclose()


@pytest.fixture
def closed_after() -> Iterator[list[BaseException | None]]:
    """The errors after which a connection was closed."""
    errors: list[BaseException | None] = []

    def note(_raw: object, _entry: object, error: BaseException | None) -> None:
        errors.append(error)

    sa.event.listen(sa.Pool, "invalidate", note)
    yield errors
    sa.event.remove(sa.Pool, "invalidate", note)


@dataclass
class Mail:
    to: str

    def __post_init__(self) -> None:
        if "@" not in self.to:
            raise ValueError("no address")


@SERVERS
async def test_ordinary_errors_cost_no_login(  # contract: K2
    app_factory: Callable[..., App], database: Database, engine: sa.Engine, closed_after: list[Any]
) -> None:
    app = Live(app_factory, database, lock_wait_ms=100).app

    @app.job(max_attempts=1, timeout=5)
    def mail(letter: Mail) -> None: ...

    ann, invalid = Mail("ann@example.org"), Mail("ann@example.org")
    invalid.to = "nobody"
    id = mail.using(key="a").enqueue(ann).id
    assert not mail.using(key="a").enqueue(ann).created
    with engine.begin() as conn:
        mail.using(conn, key="b").enqueue(ann)
        with pytest.raises(DatabaseBusy):
            mail.using(key="b").enqueue(ann)
        with pytest.raises(DatabaseBusy):
            await mail.using(key="b").aenqueue(ann)
    with pytest.raises(NotFound):
        app.jobs.get(1)
    with pytest.raises(NotFound):
        await app.jobs.aget(1)
    with pytest.raises(InvalidState):
        app.jobs.replay(id)
    with pytest.raises(EncodeError):
        mail.enqueue(invalid)
    with pytest.raises(KeyError), app.batch(then=mail.prepare(ann)):
        raise KeyError
    assert closed_after == []
    await app.aclose()


@SERVERS
async def test_a_parent_polls_for_a_cancelled_childs_key_without_a_login(  # contract: K2
    app_factory: Callable[..., App], database: Database, closed_after: list[Any]
) -> None:
    live = Live(app_factory, database)
    has_started, may_end, has_polled = Signal(), Signal(), Signal()

    @live.jobs.job(max_attempts=1, timeout=60)
    def export() -> None:
        has_started.set()
        may_end.wait()

    @live.jobs.job(max_attempts=1, timeout=60)
    def report(ctx: Context) -> None:
        try:
            ctx.children("export", [export.using(key="all").prepare()])
        finally:
            has_polled.set(list(closed_after))

    async with live.worker():
        running = export.using(key="all").enqueue()
        await has_started.wait_async()
        await asyncio.to_thread(live.app.jobs.cancel, running.id)
        report.enqueue()
        closed = await has_polled.wait_async()
        may_end.set()
    assert closed == []
