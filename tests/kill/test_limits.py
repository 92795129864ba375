"""Locks, limits and rates hold over several workers, whatever happens to them (F1 to F4)."""

import random
import re
import time
from collections import defaultdict
from collections.abc import Iterable

import pytest
import sqlalchemy as sa

from support.effects import Effect
from support.story import Table, limits, logged, mostly_slow

AT_ONCE, RATE, EVERY_S = 3, 8, 3.0
LATE_S = 1.0
"""A start counts at its claim. So much later, on a busy machine, its handler may begin."""


def most_at_once(spans: Iterable[tuple[float, float]]) -> int:
    """The most spans that have a moment in common."""
    events = sorted([(begin, 1) for begin, _ in spans] + [(end, -1) for _, end in spans])
    now = most = 0
    for _, step in events:
        now += step
        most = max(most, now)
    return most


def spans_of(effects: list[Effect], killed: dict[int, float]) -> dict[int | None, list[tuple[float, float]]]:
    """When each record's handlers were at work. A handler without an end ended with its process."""
    spans: dict[int | None, list[tuple[float, float]]] = defaultdict(list)
    begun: dict[tuple[int | None, int], float] = {}
    for one in effects:
        if one.what == "start":
            begun[one.record, one.pid] = one.at
        else:
            spans[one.record].append((begun.pop((one.record, one.pid)), one.at))
    for (record, pid), at in begun.items():
        spans[record].append((at, killed[pid]))
    return spans


# contract: F1, F2, F3, F4, L7, O2, O5
@pytest.mark.parametrize("records", [60, pytest.param(600, marks=pytest.mark.slow)])
def test_four_workers_never_break_a_lock_or_a_limit(kill_kit, engine: sa.Engine, dialect: str, records: int) -> None:
    kit = kill_kit(
        f"""
    import random

    @dataclass(frozen=True)
    class Item:
        lock: str
        partner: str

    async def work(ctx: Context) -> None:
        note("start", ctx)
        try:
            await asyncio.sleep(random.random() * 0.05)
            if random.random() < 0.2:
                raise ValueError
        finally:
            note("end", ctx)

    @jobs.job(name="call", max_attempts=3, {limits(dialect, lease=3)}, lock="{{lock}}", limit="partner")
    async def call(item: Item, ctx: Context) -> None:
        await work(ctx)

    @jobs.job(name="mail", max_attempts=3, {limits(dialect, lease=3)}, limit="mail", queue="mail")
    async def mail(ctx: Context) -> None:
        await work(ctx)
    """,
        after=f"""
    app.limit("partner", concurrency={AT_ONCE}, per="{{partner}}")
    app.limit("mail", rate={RATE}, every={EVERY_S})
    """,
        job={"workers": 10, "poll_ms": 50, "retry_base_ms": 1, "retry_max_ms": 1},
    )
    module, table, dice = kit.module, Table(engine), random.Random(dialect)
    items = [module.Item(f"lock {dice.randrange(8)}", f"partner {dice.randrange(2)}") for _ in range(records)]
    made = module.call.enqueue_many(items)
    module.mail.enqueue_many([None] * (records // 3))
    workers, killed = [kit.start().ready(60) for _ in range(4)], dict[int, float]()
    until = time.monotonic() + 120 + records / 2
    while any(row.state != "succeeded" for row in table.rows()):
        assert time.monotonic() < until, kit.story()
        time.sleep(0.1)
        what = dice.random()
        if what < 0.1 and len(killed) < 8:
            victim = workers.pop(0)
            victim.kill()
            killed[victim.pid] = time.time()
            workers.append(kit.start())
        elif what < 0.2:
            workers[0].term()  # what is in flight may end, and the rest goes back
            workers.append(kit.start())
            workers.pop(0).wait()
        elif what < 0.3:
            module.app.queues.pause("default")
            time.sleep(0.1)
            module.app.queues.resume("default")
        else:
            module.app.jobs.replay(state="dead")

    for worker in workers:
        worker.ready(60).term()  # a worker that has only just started doesn't handle signals yet
    assert [worker.wait() for worker in workers] == [0] * 4
    # No claim has met an error. A renewal times out after a second, which a busy machine can exceed.
    failures = logged(kit.workers, "WARNING", "is failing")
    assert not [line for line in failures if not re.search(r"\(renewer: .*TimeoutError", line)]
    effects = kit.effects()
    spans = spans_of(effects, killed)
    for attribute, most in (("lock", 1), ("partner", AT_ONCE)):
        together = defaultdict[str, list[tuple[float, float]]](list)
        for item, record in zip(items, made, strict=True):
            together[getattr(item, attribute)] += spans[record.id]
        for name, found in together.items():
            assert most_at_once(found) <= most, name
        assert max(map(most_at_once, together.values())) == most  # the test has tried it
    starts = sorted(one.at for one in effects if one.what == "start" and one.job == "mail")
    assert len(starts) >= records // 3
    for first, beyond in zip(starts, starts[RATE:], strict=False):
        assert beyond - first >= EVERY_S - LATE_S


# contract: F2, F4, M6
@mostly_slow("postgresql")
def test_a_shutdown_that_ends_attempts_frees_their_limit(kill_kit, engine: sa.Engine, dialect: str) -> None:
    kit = kill_kit(
        """
    @jobs.job(name="call", max_attempts=3, timeout=60, limit="partner")
    async def call(ctx: Context) -> None:
        note("start", ctx)
        await asyncio.sleep(60)
    """,
        after='app.limit("partner", concurrency=3)',
        runtime={"mode": "worker", "shutdown_ms": 300},
        job={"workers": 5, "poll_ms": 50},
    )
    kit.module.call.enqueue_many([None] * 3)
    first = kit.start()
    kit.wait_for("start", 3)
    first.term()
    assert first.wait() == 0
    assert {(row.state, row.lease_expires_at) for row in Table(engine).rows()} == {("pending", None)}
    second = kit.start()
    kit.wait_for("start", 6, timeout=10)  # the leases that the first one had would last a minute
    second.kill()
