"""How many statements it takes to get from one job or step to the next, with BEGIN and COMMIT.

Nothing here may depend on the machine's speed. So regular polls are a minute apart, services without a part in a
hand-off aren't counted, and the cheapest stretch of a long run decides.
"""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import App, Context, Dead, Signal
from rowlock.worker.background_service import Service
from rowlock.worker.process.serve import workers
from support.databases import Database
from support.live import Live
from support.waiting import wait_until_async, work_for

pytestmark = pytest.mark.databases("postgresql", reason="K4: without notifications, quick polls follow all work")

POLICY: dict[str, Any] = {"max_attempts": 1, "timeout": 60}
INVOLVED = {"claim:default", "settler", "batches", "waker", "compensator"}
TIMERS = (
    "worker.claim.poll_interval.THROTTLED_S",
    "worker.claim.poll_interval.OVERDUE_POLL_S",
    "worker.claim.claimers.PEEK_S",
    "store.jobs.limited.MAX_CLAIM_S",
    "store.jobs.leases.WAIT_LIST_POLL_S",
    "features.batches.finalizer.LONGEST_PAUSE_S",
    "features.steps.compensator.PAUSE_S",
    "features.steps.waker.THROTTLED_S",
    "features.steps.waker.SCAN_EVERY_S",
)
STRETCH = 2
"""How many hand-offs in a row are counted. A statement may fall on either side of a mark."""


class Program(Live):
    """An application that counts its statements between the calls of `reach`."""

    def __init__(self, app_factory: Callable[..., App], database: Database) -> None:
        super().__init__(app_factory, database, poll_ms=60_000)
        self.sent: list[str] = []
        self.marks: list[int] = []

    def note(self, connection: sa.Connection, _cursor: Any, statement: str, *_: Any) -> None:
        sender = ""
        with suppress(RuntimeError):  # a thread has no task
            sender = task.get_name() if (task := asyncio.current_task()) else ""
        is_involved = not sender.startswith("rowlock ") or sender.removeprefix("rowlock ") in INVOLVED
        if is_involved and connection.engine.url.database == self.database.parsed.database:
            self.sent.append(f"{sender}: {' '.join(statement.split())[:120]}")

    async def reach(self) -> None:
        self.marks.append(len(self.sent))

    def service(self, name: str) -> Service:
        [db_worker] = workers(self.app)[0].database_workers
        return next(each for each in db_worker._feature_services if each.health.beat.name == name)

    async def until_idle(self) -> None:
        [db_worker] = workers(self.app)[0].database_workers
        await wait_until_async(lambda: all(each.pacer.pause for each in db_worker.fetchers))

    async def until_settled(self, attempts: int) -> None:
        await wait_until_async(lambda: len(self.events_of("settled")) >= attempts)

    async def check(self, *, hand_offs: int, at_most: int) -> None:
        """Wait for this many hand-offs, and check their cost."""
        for number in range(hand_offs + 1):
            await wait_until_async(lambda number=number: len(self.marks) > number)
        stretches = zip(self.marks, self.marks[STRETCH:], strict=False)
        cheapest = min((self.sent[first:last] for first, last in stretches), key=len)
        assert 0 < len(cheapest) <= STRETCH * at_most, f"{len(cheapest)} statements:\n" + "\n".join(cheapest)


@pytest.fixture
def program(app_factory: Callable[..., App], database: Database, monkeypatch: pytest.MonkeyPatch) -> Iterator[Program]:
    for name in TIMERS:
        monkeypatch.setattr(f"rowlock.{name}", 60.0)
    program = Program(app_factory, database)
    sa.event.listen(sa.Engine, "before_cursor_execute", program.note)
    yield program
    sa.event.remove(sa.Engine, "before_cursor_execute", program.note)


@pytest.mark.parametrize("seconds", [0.1, 0.0])
async def test_a_job_behind_a_busy_lock_takes_7_statements(program: Program, seconds: float) -> None:  # contract: K4
    @program.jobs.job(name="locked", lock="door", **POLICY)
    async def locked(number: int) -> None:
        await program.reach()
        await work_for(seconds)

    locked.enqueue_many(range(12))
    async with program.worker():
        await program.check(hand_offs=11, at_most=7)


@pytest.mark.rest
async def test_a_step_and_a_sleep_take_at_most_13_statements(program: Program) -> None:  # contract: K4
    @program.jobs.job(name="sleeps", **POLICY)
    async def sleeps(ctx: Context) -> None:
        for number in range(6):
            await ctx.astep(f"step {number}", program.reach)
            await ctx.asleep(f"sleep {number}", 1.0)

    async with program.worker():
        await program.until_idle()
        sleeps.enqueue()
        await program.check(hand_offs=5, at_most=13)


async def test_a_compensation_takes_at_most_27_statements(program: Program) -> None:  # contract: U20
    @program.jobs.job(name="undo", **POLICY)
    async def undo(number: int) -> None:
        await program.reach()

    @program.jobs.job(name="saga", **POLICY)
    async def saga(ctx: Context) -> None:
        for number in range(12):
            await ctx.aadd_compensation(f"undo {number}", undo.prepare(number))
        raise Dead("given up")

    async with program.worker():
        saga.enqueue()
        await program.until_settled(1)
        program.service("compensator").wake()  # only its poll finds a new saga
        await program.check(hand_offs=11, at_most=27)


async def test_a_child_takes_at_most_31_statements(program: Program) -> None:  # contract: U10
    @program.jobs.job(name="child", keep_result="1h", **POLICY)
    async def child(number: int) -> int:
        await program.until_settled(2 * number + 1)  # else the batch could end while its parent still runs
        return number

    @program.jobs.job(name="parent", **POLICY)
    async def parent(ctx: Context) -> None:
        await program.reach()
        for number in range(12):
            await ctx.achild(f"child {number}", child.prepare(number))

    async with program.worker():
        parent.enqueue()
        await program.check(hand_offs=12, at_most=31)


async def test_a_step_and_a_signal_take_at_most_26_statements(program: Program) -> None:  # contract: U8
    go = Signal[int]("go")

    @program.jobs.job(name="waits", **POLICY)
    async def waits(ctx: Context) -> None:
        for number in range(12):
            await ctx.astep(f"step {number}", program.reach)
            await ctx.await_signal(f"wait {number}", go, timeout="1h")

    async with program.worker():
        job = waits.enqueue()
        for number in range(11):
            await program.until_settled(number + 1)
            await waits.asignal(go, number, id=job.id)
        await program.check(hand_offs=11, at_most=26)
