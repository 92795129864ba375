"""Ordered locks keep their order over several workers, with failures, cancels and kills (F7)."""

import random
from collections import defaultdict

import pytest
import sqlalchemy as sa

from support.story import Table, limits
from support.waiting import wait_until


# contract: F7, F4
@pytest.mark.parametrize("jobs", [120, pytest.param(600, marks=pytest.mark.slow)])
def test_three_workers_keep_the_order_although_some_are_killed(
    kill_kit, engine: sa.Engine, dialect: str, jobs: int
) -> None:
    kit = kill_kit(
        f"""
    import os, random, signal, time
    from rowlock import Snooze

    def work(ctx: Context, lock: str, kills: bool):
        note("start", ctx)
        if kills and not os.path.exists(marker := f"{{__file__}}.killed-{{ctx.id}}"):
            open(marker, "w").close()
            os.kill(os.getpid(), signal.SIGKILL)
        time.sleep(random.random() * 0.02)
        luck = random.random()
        if luck < 0.2:
            raise ValueError
        return Snooze(0.1) if luck < 0.3 else None

    options = dict(max_attempts=30, {limits(dialect, lease=3)}, lock="{{lock}}", ordered=True)
    on_thread = jobs.job(name="on_thread", **options)(work)
    limited = jobs.job(name="limited", limit="two", **options)(work)
    in_process = jobs.job(name="in_process", executor="process", **options)(work)
    """,
        after="""
    app.limit("two", concurrency=2)
    app.queue("other")
    """,
        job={"poll_ms": 50, "retry_base_ms": 50, "retry_max_ms": 50},
    )
    module, table, dice = kit.module, Table(engine), random.Random(dialect)
    lock_of, late, deadly = dict[int, str](), list[int](), (jobs // 4, jobs // 2)
    for n in range(jobs):
        job = dice.choice([module.on_thread, module.limited])
        job = module.in_process if n % 40 == 7 else job
        is_late = n % 40 == 5  # it holds up its lock until it is cancelled
        options = {"priority": dice.choice([1, 100]), "queue": dice.choice(["default", "default", "other"])}
        lock = f"lock {dice.randrange(12)}"
        made = job.using(**options, delay="1h" if is_late else 0).enqueue(lock, n in deadly)
        lock_of[made.id] = lock
        if is_late:
            late.append(made.id)

    workers = [kit.start().ready(60) for _ in range(3)]
    wait_until(lambda: any(row.wait_key == "out_of_turn" for row in table.rows()), 60, what=kit.story)
    for id_ in late:
        module.app.jobs.cancel(id_)
    wait_until(lambda: all(row.finished_at for row in table.rows()), 120 + jobs / 2, what=kit.story)

    assert {row.id for row in table.rows() if row.state != "succeeded"} == set(late)
    assert not all(worker.running for worker in workers)
    starts = defaultdict[str, list[int]](list)
    for each in sorted(kit.effects(), key=lambda each: each.at):
        starts[lock_of[each.record]].append(each.record)
    assert sum(map(len, starts.values())) > jobs
    # Each job is retried until it succeeds, so no start may go back to an older job.
    assert {lock: ids for lock, ids in starts.items() if ids != sorted(ids)} == {}
