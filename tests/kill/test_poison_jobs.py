"""A job that kills its process ends up dead and takes no other job with it (C5)."""

from __future__ import annotations

import time

import pytest
import sqlalchemy as sa

from support.kill_tables import TABLES, Rows
from support.story import Table, complaints

WORK = """
def work(ctx: Context) -> None:
    note("start", ctx)
    open(f"begun-{ctx.id}", "w").close()
    if ctx.id == 4:  # it dies when all its neighbours are in flight, and from then on at once
        while len([name for name in os.listdir() if name.startswith("begun-")]) < 9:
            time.sleep(0.01)
        open("died", "w").close()
        os.kill(os.getpid(), 9)
    while not os.path.exists("died"):
        time.sleep(0.01)
    note("end", ctx)
"""
JOB = """
job = jobs.job(name="work", max_attempts=3, timeout=60)(work)
"""
ROWS = """
more = [Column("lease", sa.DateTime(timezone=True))] if {lease} else []
tasks = queue("tasks", {form}, *more)
jobs.subscribe(tasks, max_attempts=3, dead_letter=metadata.tables["dead_tasks"], timeout=60)(work)
"""
FORMS = {"lease": "Lease(90)", "row lock": "RowLock()", "advisory lock": 'AdvisoryLock("one-{id}")'}


# contract: C5
@pytest.mark.sql("postgresql")
@pytest.mark.parametrize("held", ["jobs", *FORMS])
def test_a_job_that_kills_its_process_takes_no_other_job_with_it(
    kill_kit, engine: sa.Engine, dialect: str, held: str
) -> None:
    """Nine records in flight at once; each may be tried three times."""
    if held == "row lock" and dialect == "sqlite":
        pytest.skip("C1: SQLite has no row locks")
    source = WORK + JOB if held == "jobs" else TABLES + WORK + ROWS.format(form=FORMS[held], lease=held == "lease")
    kit = kill_kit(source, job={"workers": 9, "poll_ms": 50})
    rows = None if held == "jobs" else Rows(kit, engine)
    if rows is None:
        kit.module.job.enqueue_many([None] * 9)
    else:
        rows.add("tasks", *({"id": n, "attempt": 1} for n in range(1, 10)))

    def left() -> int:
        if rows is not None:
            return len(rows.ids("tasks"))
        return sum(row.state in {"pending", "running"} for row in Table(engine).rows())

    worker = kit.start()
    until = time.monotonic() + 60
    while left():
        if not worker.running:  # what a supervisor does
            if rows is None:
                Table(engine).end_leases()
            elif held == "lease":
                rows.end_leases("tasks")
            worker = kit.start()
        time.sleep(0.02)
        assert time.monotonic() < until, kit.story()
    dead = [row.id for row in Table(engine).rows() if row.state == "dead"] if rows is None else rows.ids("dead_tasks")
    assert dead == [4], kit.story()
    assert {one.record for one in kit.effects("end")} == {1, 2, 3, 5, 6, 7, 8, 9}
    assert len(kit.effects("start", 4)) == 3
    assert max(len(kit.effects("start", n)) for n in range(1, 10) if n != 4) <= 3, kit.story()
    assert not complaints(kit.workers, dead=4)
