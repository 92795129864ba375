"""A worker that freezes for longer than its lease loses its jobs and changes nothing."""

import time

import pytest
import sqlalchemy as sa

from support.story import Table, complaints, lease_of, limits, logged, mostly_slow, wait_logged

pytestmark = pytest.mark.usefixtures("bystanders")

LEASE = 3.0
SOURCE = """
from rowlock.errors import LeaseLost

LIMITS = dict({limits})
if "LONG_LEASES" in os.environ:
    LIMITS["lease"] = 12

async def work(ctx: Context) -> None:
    note("start", ctx)
    if ctx.attempt > 1:
        await ahold("second", ctx)
        return note("end", ctx)
    try:
        await asyncio.sleep(60)
    except asyncio.CancelledError:
        note("told", ctx)
        note(f"told: {{ctx.stop_reason}}", ctx)
        if ctx.job == "fails":
            raise ValueError from None
        if ctx.job == "snoozes":
            raise Snooze(0) from None
        if ctx.job == "dies":
            raise Dead("late") from None

for name in ("ends", "fails", "snoozes", "dies"):
    jobs.job(name=name, max_attempts=3, **LIMITS)(work)

def sync(ctx: Context) -> None:
    note("start", ctx)
    if ctx.attempt > 1:
        hold("second", ctx)
        return note("end", ctx)
    if ctx.job == "goes on":    # returns right after the pause, without checking its lease
        return hold("late", ctx)
    if ctx.job == "asks":       # checks its lease right after the pause, before its effect
        hold("late", ctx)
        ctx.raise_if_lost()
        return note("effect", ctx)
    while not catches_stop(ctx):
        time.sleep(0.01)
    note("told", ctx)
    try:
        ctx.raise_if_lost()
    except LeaseLost:
        note("told: lost", ctx)

for name in ("sync", "goes on", "asks"):
    jobs.job(name=name, max_attempts=3, **LIMITS)(sync)
"""


# contract: L1, L3, R4
@mostly_slow("mariadb")
def test_a_worker_that_froze_past_its_leases_changes_nothing(
    kill_kit, engine: sa.Engine, dialect: str, monkeypatch
) -> None:
    kit = kill_kit(SOURCE.format(limits=limits(dialect, lease=LEASE)), job={"workers": 7, "poll_ms": 50})
    for job in kit.module.jobs.jobs:
        job.enqueue()
    table = Table(engine)
    stopped = kit.start()
    kit.wait_for("start", 7)
    table.freeze(stopped)
    monkeypatch.setenv("LONG_LEASES", "1")  # a stall must not cost the second worker its leases, too
    others = [kit.start()]  # after a first lost lease, the jobs restart together
    kit.wait_for("second", 7, timeout=60)
    held = {row.id: (row.state, row.attempt, row.token) for row in table.rows()}
    assert {(state, attempt) for state, attempt, _ in held.values()} == {("running", 2)}

    kit.release("late")  # the handlers see this as soon as the worker resumes
    resumed = time.time()
    stopped.resume()
    told = kit.wait_for("told", 5)
    bound = min(2, lease_of(dialect, lease=LEASE) / 2)
    assert all(one.at - resumed < bound + 1 for one in told)  # one extra second for a busy machine
    assert {one.job for one in told} == {"ends", "fails", "snoozes", "dies", "sync"}
    if dialect != "sqlite":  # on SQLite, the timeout expires before the lease and may be reported first
        kit.wait_for("told: lost", 5)
    for job in ("goes on", "asks"):
        wait_logged(stopped, "WARNING", f"job {table.one(job).id} ({job!r}): attempt 1 lost its claim")
    wait_logged(stopped, "WARNING", "its result was dropped")
    assert not kit.effects("effect")
    assert not logged([stopped], "ERROR"), "nothing failed here"
    # The resumed worker didn't release, reclaim or restart the other worker's jobs.
    assert {row.id: (row.state, row.attempt, row.token) for row in table.rows()} == held

    kit.release("second")
    table.wait(lambda rows: all(row.state == "succeeded" for row in rows), story=kit.story)
    assert {row.attempt for row in table.rows()} == {2}
    assert len(kit.effects("start")) == 14
    assert {one.pid for one in kit.effects("end")} == {other.pid for other in others}
    for worker in (stopped, *others):
        worker.term()
    assert {worker.wait() for worker in (stopped, *others)} == {0}
    if dialect != "sqlite":
        assert not complaints(kit.workers)
