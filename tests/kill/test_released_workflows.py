"""Workflows that wait in a database of format 1 finish, with its workers and today's in turn."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from pathlib import Path

import pytest

from support import released
from support.kill import KillKit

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
def test_waiting_workflows_finish_under_old_and_new_workers_in_turn(
    kill_kit: Callable[..., KillKit], dialect: str, tmp_path: Path
) -> None:  # contract: U1, U27, U28
    kit = kill_kit(SOURCE, job={"poll_ms": 20})
    old = released.source("0.1.0", tmp_path)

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
