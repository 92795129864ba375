"""Jobs of killed workers run again, and the lost attempt counts."""

import random
import time

import pytest
import sqlalchemy as sa

from support.kill import only_in_workers
from support.story import Table, complaints, limits, mostly_slow
from support.waiting import wait_until

pytestmark = pytest.mark.usefixtures("bystanders")

FAST = {"workers": 8, "poll_ms": 50}


# contract: C4, L1, L7, R2, K2
@pytest.mark.sql("postgresql")
@pytest.mark.foundation("Delivery is at least once")
def test_a_record_of_a_killed_worker_comes_back_after_its_lease(kill_kit, engine: sa.Engine) -> None:
    kit = kill_kit(
        """
    async def work(ctx: Context) -> None:
        note("start", ctx)
        await ahold("middle", ctx)
        note("end", ctx)

    for most in (1, 2, 3):
        jobs.job(name=f"most {most}", max_attempts=most, timeout=600, lease=600)(work)
    """,
        after=only_in_workers("from rowlock.worker.maintenance import rescuer; rescuer.LONGEST_PAUSE_S = 0.25"),
        job=FAST,
    )
    for job in kit.module.jobs.jobs:
        job.enqueue()
    table = Table(engine)
    first = kit.start()
    kit.wait_for("middle", 3)
    # Two, as a process runs one record at a time whose last attempt didn't end.
    idle = [kit.start().ready(), kit.start().ready()]

    first.kill()
    lease_end = table.end_leases(in_s=1)
    again = [one for one in kit.wait_for("start", 5) if one.pid != first.pid]
    assert sorted((one.job, one.attempt) for one in again) == [("most 2", 2), ("most 3", 2)]
    assert all(one.at >= lease_end for one in again)
    table.wait(lambda rows: rows[0].state == "dead")
    assert table.ends()["most 1"] == ("dead", 1, "attempts_exhausted")

    kit.wait_for("middle", 5)
    for worker in idle:
        worker.kill()
    table.end_leases()
    later = kit.start()  # no worker was running when the leases expired
    assert [(one.job, one.attempt) for one in kit.wait_for("start", 6) if one.pid == later.pid] == [("most 3", 3)]
    kit.release("middle")
    table.wait(lambda rows: rows[2].state == "succeeded" and rows[1].state == "dead", story=kit.story)
    assert table.ends() == {
        "most 1": ("dead", 1, "attempts_exhausted"),
        "most 2": ("dead", 2, "attempts_exhausted"),
        "most 3": ("succeeded", 3, None),
    }
    assert len(kit.effects("start")) == 6
    assert len(kit.effects("end")) == 1


# contract: C4, C5, E8, L1, L7
@mostly_slow("postgresql")
def test_every_job_finishes_however_a_worker_is_killed(kill_kit, engine: sa.Engine, dialect: str) -> None:
    """Workers die from a poison job, at named points, and at random moments."""
    # On a busy machine, a timeout can cost an extra attempt. The jobs have enough attempts for that.
    short = "timeout=1, lease=1.1" if dialect == "sqlite" else limits(dialect)
    kit = kill_kit(
        f"""
    import re
    from support.effects import effects

    def die() -> None:
        os.kill(os.getpid(), 9)

    @jobs.job(name="pill", max_attempts=3, priority=1, {short})
    def pill(ctx: Context) -> None:
        note("start", ctx)
        die()

    async def point(ctx: Context) -> None:
        note("start", ctx)

    # The worker dies right after it has sent a settlement. That may have committed, or may be rolled back.
    def settling(_connection, _cursor, statement, *_) -> None:
        if re.search(r"SET [`\\"]?state[`\\"]? = 'succeeded'", statement) and not effects("dies settling"):
            if any((one.job, one.pid) == ("settled", os.getpid()) for one in effects("start")):
                return  # that job's settlement has to reach its event
            note("dies settling")
            die()

    listen("after_cursor_execute", settling)

    points = [
        jobs.job(name=name, max_attempts=50, priority=2, {short})(point)
        for name in ("claimed", "before", "after", "settled")
    ]

    @jobs.job(name="work", max_attempts=50, {short})
    async def work(ctx: Context) -> None:
        note("start", ctx)
        await asyncio.sleep(0.1)
        note("end", ctx)
    """
        """
    def at(point: str, here) -> None:
        if here.job == point and not effects("dies " + point):
            note("dies " + point, here)
            die()

    def listen(app) -> None:
        app.on("claimed")(lambda event: at("claimed", event))
        from contextlib import contextmanager

        @app.middleware
        @contextmanager
        def around(ctx):
            at("before", ctx)
            yield
            at("after", ctx)

        app.on("settled")(lambda event: at("settled", event))
    """,
        after="listen(app)",
        job=FAST,
    )
    module, table = kit.module, Table(engine)
    module.work.enqueue_many(None for _ in range(100))
    module.pill.enqueue()
    for job in module.points:
        job.enqueue()

    dice = random.Random(dialect)
    left, worker = 2, None
    while not all(row.state in ("succeeded", "dead") for row in table.rows()):
        if worker is None or not worker.running:  # restart it, as a supervisor would
            worker = kit.start()
            wait_until(lambda w=worker: not w.running or "ready:" in w.stderr, 20, kit.story)
        if left and not table.states("pill")["pending"]:
            time.sleep(dice.uniform(0, 0.3))
            worker.kill()
            left -= 1
        time.sleep(0.02)
        assert len(kit.workers) < 20, kit.story()

    assert len(kit.effects("dies settling")) == 1
    pill = table.one("pill")
    assert (pill.attempt, pill.error_category) == (3, "attempts_exhausted")
    starts = {(one.job, one.attempt) for one in kit.effects("start")}
    assert 1 <= len(kit.effects("start", pill.id)) <= 3  # a claim counts even if the worker dies before the start
    for job in ("claimed", "before", "after", "settled"):
        (death,) = kit.effects(f"dies {job}")
        started, last = (job, death.attempt) in starts, table.one(job).attempt
        # A job runs again unless its settlement was written before the kill.
        assert started == (job in ("after", "settled"))
        assert last == death.attempt if job == "settled" else last > death.attempt
    assert table.states("work") == {"succeeded": 100}
    assert {one.record for one in kit.effects("end")} == {row.id for row in table.rows("work")}
    for row in table.rows():  # every start has its own attempt number
        attempts = [one.attempt for one in kit.effects("start", row.id)]
        assert len(set(attempts)) == len(attempts) <= row.attempt
    assert not complaints(kit.workers, dead=pill.id)
