"""A job that kills its process ends up dead and takes no other job with it (C5)."""

import time

import pytest
import sqlalchemy as sa

from support.ids import FIRST_ROW_ID
from support.kill_tables import TABLES, Rows
from support.story import Table, complaints

pytestmark = pytest.mark.usefixtures("bystanders")

WORK = """
def work(ctx: Context) -> None:
    note("start", ctx)
    open(f"begun-{ctx.id}", "w").close()
    if ctx.id == int(os.environ["POISON"]):  # it dies when all its neighbours are in flight, and from then on at once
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
    kill_kit, engine: sa.Engine, dialect: str, held: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nine records in flight at once; each may be tried three times."""
    if held == "row lock" and dialect == "sqlite":
        pytest.skip("C1: SQLite has no row locks")
    source = WORK + JOB if held == "jobs" else TABLES + WORK + ROWS.format(form=FORMS[held], lease=held == "lease")
    kit = kill_kit(source, job={"workers": 9, "poll_ms": 50})
    rows = None if held == "jobs" else Rows(kit, engine)
    if rows is None:
        ids = [each.id for each in kit.module.job.enqueue_many([None] * 9)]
    else:
        ids = list(range(FIRST_ROW_ID, FIRST_ROW_ID + 9))
        rows.add("tasks", *({"id": id, "attempt": 1} for id in ids))
    poison = ids.pop(3)
    monkeypatch.setenv("POISON", str(poison))

    def left() -> int:
        if rows is not None:
            return len(rows.ids("tasks"))
        return sum(row.state in {"pending", "running"} for row in Table(engine).rows())

    worker = kit.start()
    until = time.monotonic() + 60
    while left():
        if not worker.running:  # restart it, as a supervisor would
            if rows is None:
                Table(engine).end_leases()
            elif held == "lease":
                rows.end_leases("tasks")
            worker = kit.start()
        time.sleep(0.02)
        assert time.monotonic() < until, kit.story()
    dead = [row.id for row in Table(engine).rows() if row.state == "dead"] if rows is None else rows.ids("dead_tasks")
    assert dead == [poison], kit.story()
    assert {one.record for one in kit.effects("end")} == set(ids)
    assert len(kit.effects("start", poison)) == 3
    assert max(len(kit.effects("start", id)) for id in ids) <= 3, kit.story()
    assert not complaints(kit.workers, dead=poison)
