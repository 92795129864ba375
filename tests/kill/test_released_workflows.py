"""Workflows that wait in a released version's database finish, with its workers and today's in turn."""

from collections import Counter
from collections.abc import Callable
from pathlib import Path

import pytest

from support import released
from support.kill import KillKit
from support.waiting import BOUND, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

SOURCE = """
from decimal import Decimal
from uuid import UUID

def price() -> Decimal:
    return Decimal("1.50")

@jobs.job(name="label", max_attempts=1, timeout=30, keep_result="1h")
def label(parcel: int) -> str:
    note(f"label {parcel}")
    return f"parcel {parcel}"

@jobs.job(name="payout", max_attempts=1, timeout=30)
def payout() -> None: ...

@jobs.job(name="refund", max_attempts=1, timeout=30)
def refund() -> None:
    note("refund")

@jobs.job(name="loop", max_attempts=1, timeout=30)
def loop(ctx: Context) -> None:
    for number, invoice in enumerate((41, 42, 43, 44)):
        values = ctx.step(f"price:{number}", price), ctx.step(f"id:{number}", lambda: UUID(int=invoice))
        ctx.sleep(f"pause:{number}", "1h")
        assert values == (Decimal("1.50"), UUID(int=invoice))
        ctx.transaction(f"pay:{number}", note, f"pay {invoice}")

@jobs.job(name="parallel", max_attempts=1, timeout=30)
async def parallel(ctx: Context) -> None:
    await ctx.aadd_compensation("refund", refund.prepare())
    for day in range(4):
        assert await ctx.apatched(f"change of day {day}")
        gather = ctx.agather if day < 2 else asyncio.gather
        await gather(*(ctx.astep(f"{each}:{day}", note, f"{each} {day}") for each in ("charge", "reserve")))
        await ctx.asleep(f"pause:{day}", "1h")

@jobs.job(name="parent", max_attempts=1, timeout=30)
def parent(ctx: Context) -> None:
    for day in range(4):
        parcels = [10 * day, 10 * day + 1]
        assert ctx.children(f"labels:{day}", map(label.prepare, parcels)) == [f"parcel {each}" for each in parcels]
        ctx.sleep(f"pause:{day}", "1h")

@jobs.job(name="sale", max_attempts=1, timeout=30)
def sale(ctx: Context) -> None:
    for day in range(4):
        payout.enqueue()
        ctx.step(f"ship:{day}", note, f"ship {day}")
        ctx.sleep(f"pause:{day}", "1h")
"""
WORKFLOWS = ("loop", "parallel", "parent", "sale")
EFFECTS = [
    *(f"pay {invoice}" for invoice in (41, 42, 43, 44)),
    *(f"{each} {day}" for day in range(4) for each in ("charge", "reserve", "ship")),
    *(f"label {10 * day + parcel}" for day in range(4) for parcel in range(2)),
]


@pytest.mark.sql
@pytest.mark.new_database
@released.every_version
def test_waiting_workflows_finish_under_old_and_new_workers_in_turn(
    kill_kit: Callable[..., KillKit], dialect: str, tmp_path: Path, version: str
) -> None:  # contract: U1, U27, U28
    kit = kill_kit(SOURCE, job={"poll_ms": 20})
    old = released.source(version, tmp_path)

    def command(*arguments: str, source: Path | None = None) -> None:
        process = kit.run(*arguments, source=source)
        assert process.wait() == 0, process.stderr

    target = f"{kit.name}:app"
    command("migrate", target, source=old)
    for name in WORKFLOWS:
        command("jobs", "enqueue", name, target, source=old)
    command("run", target, "--burst", source=old)
    command("migrate", target)

    jobs = kit.module.app.jobs
    for source in (None, old, None, old):
        waiting = jobs.list(state="waiting").items
        assert sorted(job.job for job in waiting) == list(WORKFLOWS), kit.story()
        for job in waiting:
            jobs.run_now(job.id)
        command("run", target, "--burst", source=source)

    assert {job.state for job in jobs.list().items} == {"succeeded"}, kit.story()
    assert Counter(each.what for each in kit.effects()) == Counter(EFFECTS)
    if version != "0.1.0":  # that one repeats an enqueue after each wait
        assert len(jobs.list(job="payout").items) == 4


WRITERS = """
from rowlock import Backoff, Signal, Snooze

vote = Signal[int]("vote")

@jobs.job(name="payout", max_attempts=1, timeout=30)
def payout(of: str) -> None:
    note(f"payout of {of}")

@jobs.job(name="alarm", max_attempts=1, timeout=30)
def alarm() -> None: ...

@jobs.job(name="sleeper", max_attempts=3, timeout=60, lease=3)
def sleeper(ctx: Context, receiver: int) -> None:
    payout.enqueue("the start")
    ctx.step("charge", list)
    payout.enqueue_many(["the first", "the second"])
    alarm.signal(vote, 1, id=receiver)
    app.jobs.cancel(job="alarm", key="watch")
    alarm.using(key="watch", delay="9d").enqueue()
    ctx.patched("express")
    ctx.sleep("delivery", "1h")
    payout.enqueue("the new worker")
    ctx.step("ship", hold, "ship", ctx)
    ctx.sleep("review", "1h")

@jobs.job(name="retrier", max_attempts=3, timeout=60, backoff=Backoff(base=3600, cap=3600))
def retrier(ctx: Context) -> None:
    payout.enqueue("the retrier")
    ctx.step("first", lambda: 1 / (ctx.attempt - 1))

@jobs.job(name="poller", max_attempts=3, timeout=60)
def poller(ctx: Context) -> None:
    ctx.step("invoice", list)
    payout.enqueue("the poller")
    raise Snooze("1h")
"""


@pytest.mark.sql
@pytest.mark.usefixtures("database")
def test_the_writes_that_format_2_has_saved_are_not_repeated(kill_kit: Callable[..., KillKit], tmp_path: Path) -> None:
    # contract: U27, S1
    kit = kill_kit(WRITERS, job={"poll_ms": 20})
    shop, jobs = kit.module, kit.module.app.jobs
    receiver = shop.alarm.using(delay="9d").enqueue().id
    sleeper, retrier, poller = shop.sleeper.enqueue(receiver).id, shop.retrier.enqueue().id, shop.poller.enqueue().id
    old = kit.run("run", f"{kit.name}:app", "--burst", source=released.source("0.2.0", tmp_path))
    assert old.wait() == 0, old.stderr

    def wake(id: int) -> None:
        claimed_at = jobs.get(id).claimed_at
        jobs.run_now(id)
        wait_until(lambda: (job := jobs.get(id)).claimed_at != claimed_at and job.state != "running", BOUND, kit.story)

    def wait_for_payouts() -> None:
        wait_until(lambda: {each.state for each in jobs.list(job="payout").items} == {"succeeded"}, BOUND, kit.story)

    first = kit.start().ready()
    jobs.run_now(sleeper)
    kit.wait_for("ship")
    wait_for_payouts()
    first.kill()
    kit.release("ship")
    kit.start().ready()
    wait_until(lambda: "review" in [each.name for each in kit.module.app.steps.get(sleeper).steps], BOUND, kit.story)
    wait_until(lambda: jobs.get(sleeper).state == "pending", BOUND, kit.story)
    for id in sleeper, retrier, poller, poller, poller:
        wake(id)
    wait_for_payouts()

    assert [jobs.get(id).state for id in (sleeper, retrier)] == ["succeeded", "succeeded"]
    payouts = Counter(each.what.removeprefix("payout of the ") for each in kit.effects() if each.what != "ship")
    # The poller's first round under the new worker still finds the old note.
    assert payouts == {"start": 1, "first": 1, "second": 1, "new worker": 1, "retrier": 1, "poller": 3}
    assert len(kit.module.app.steps.get(receiver).signals) == 1
    assert len(jobs.list(key="watch", state="pending").items) == 1
