"""Recovery of rows held by row locks, advisory locks and leases when workers die (C)."""

import time
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
import sqlalchemy as sa

from support.kill import only_in_workers
from support.kill_tables import FAST, TABLES, Rows
from support.story import complaints, logged
from support.waiting import wait_until

pytestmark = pytest.mark.databases("postgresql", "mariadb", "mysql", reason="C1, C6: SQLite has no lock sessions")


# contract: C4, C6
@pytest.mark.foundation(
    "After a crash, a locked row returns at once, and a leased one when its lease ends",
    "A crash spends an attempt, except under a row lock",
)
def test_a_killed_workers_rows_return_immediately_or_after_the_lease(kill_kit, engine: sa.Engine) -> None:
    kit = kill_kit(
        TABLES
        + """
async def work(ctx: Context) -> None:
    note("start", ctx)
    await ahold("middle", ctx)

def thread(ctx: Context) -> None:
    note("start", ctx)
    hold("middle", ctx)

lease = Column("lease", sa.DateTime(timezone=True))
for name, claim, more, handler in (
    ("locked", RowLock(), (), thread),
    ("keyed", AdvisoryLock("one-{account}"), (), work),
    ("leased", Lease(600), (lease,), work),
):
    jobs.subscribe(queue(name, claim, *more), max_attempts=3, dead_letter=metadata.tables["dead_" + name])(handler)
""",
        job=FAST,
    )
    rows = Rows(kit, engine)
    for name in ("locked", "keyed", "leased"):
        rows.add(name, {"id": len(name), "account": "a", "attempt": 1})
    first = kit.start()
    kit.wait_for("middle", 3)
    for _ in range(3):  # each runs one record that may have been the cause
        kit.start().ready()
    first.kill()
    kit.wait_for("start", 5)
    time.sleep(1)  # many polls, of which none may take the leased row
    assert sorted(one.job for one in kit.effects("start")[3:]) == ["keyed", "locked"]
    rows.end_leases("leased")
    again = {one.job: one for one in kit.wait_for("start", 6) if one.pid != first.pid}
    assert {job: one.attempt for job, one in again.items()} == {"locked": 1, "keyed": 2, "leased": 2}
    kit.release("middle")
    wait_until(lambda: not any(rows.ids(name) for name in ("locked", "keyed", "leased")), 20, kit.story)
    assert not any(rows.ids("dead_" + name) for name in ("locked", "keyed", "leased"))
    assert not complaints(kit.workers)


def overlaps(kit: Any, lane: dict[int, str]) -> list[tuple[Any, Any]]:
    """Return the pairs of starts that overlapped in the same lane."""
    running: dict[str, Any] = {}
    found = []
    for one in kit.effects():
        if one.what == "start":
            if before := running.get(lane[one.record]):
                found.append((before, one))
            running[lane[one.record]] = one
        elif one.what == "end":
            running.pop(lane[one.record], None)
    return found


# contract: C6, K1
@pytest.mark.foundation("Rows that share an advisory key run one at a time")
def test_rows_that_share_a_key_never_run_at_once(kill_kit, engine: sa.Engine, dialect: str) -> None:
    """Uses two processes and a crash. Keys are distinct even if only case, length or trailing spaces differ."""
    kit = kill_kit(
        f"""{TABLES}
def work(ctx: Context) -> None:
    note("start", ctx)
    if ctx.id == 20 and ctx.attempt == 1:
        hold("middle", ctx)
    time.sleep(0.01)
    note("end", ctx)

tasks = queue("tasks", AdvisoryLock("{{account}}"))
jobs.subscribe(tasks, max_attempts=9, dead_letter=metadata.tables["dead_tasks"])(work)
""",
        job=FAST,
    )
    rows = Rows(kit, engine)
    accounts = ["a", "A", "a ", "é", "e", "x" * 64, "x" * 65, "x" * 66, None]
    lane = {n: accounts[n % len(accounts)] or f"row {n}" for n in range(1, 73)}
    rows.add("tasks", *({"id": n, "attempt": 1, "account": accounts[n % len(accounts)]} for n in lane))
    kit.start()
    kit.start()
    kit.wait_for("middle")
    while len(kit.effects("end")) < 60:  # the held row blocks only rows with the same key
        time.sleep(0.02)
        assert len(kit.effects("start")) < 72
    killed = kit.effects("middle")[0].pid
    next(worker for worker in kit.workers if worker.pid == killed).kill()
    wait_until(lambda: not rows.ids("tasks"), 20, kit.story)
    assert {one.record for one in kit.effects("end")} == set(lane)
    # The only overlap allowed is the other worker taking over what the killed one never finished.
    assert [pair for pair in overlaps(kit, lane) if pair[0].pid != killed or pair[1].pid == killed] == []
    assert not complaints(kit.workers)


# contract: Q9, C6
@pytest.mark.parametrize("form", ["RowLock()", "Lease(600)", 'AdvisoryLock("one-{id}")'])
def test_each_group_goes_in_order_over_two_processes(kill_kit, engine: sa.Engine, form: str) -> None:
    kit = kill_kit(
        f"""{TABLES}
def work(ctx: Context) -> None:
    note("start", ctx)
    if ctx.id in (3, 7):
        hold(f"at {{ctx.id}}", ctx)
    time.sleep(0.09 - 0.01 * (ctx.id % 10))  # the earlier ones are slower
    note("end", ctx)

time_of = sa.DateTime(timezone=True)
more = [Column("group", String(20)), Column("priority", Integer), Column("run_at", time_of)]
if {"Lease" in form}:
    more.append(Column("lease", time_of))
tasks = queue("tasks", {form}, *more)
jobs.subscribe(tasks, fifo=True, max_attempts=3, dead_letter=metadata.tables["dead_tasks"])(work)
""",
        job=FAST,
    )
    rows = Rows(kit, engine)
    common = {"attempt": 1, "priority": 5, "run_at": None}
    rows.add("tasks", *(common | {"id": n, "group": "a"} for n in range(1, 9)))
    rows.add("tasks", common | {"id": 11, "group": "b", "run_at": datetime.now(UTC) + timedelta(hours=1)})
    rows.add("tasks", common | {"id": 12, "group": "b"})
    kit.start()
    kit.start()
    kit.wait_for("at 3")
    rows.add("tasks", common | {"id": 9, "group": "a", "priority": 1})  # ahead of what is in flight
    rows.add("tasks", *(common | {"id": 20 + n, "group": "c"} for n in range(3)))  # a new group
    kit.wait_for("end", 5)
    assert not [one for one in kit.effects("start") if one.record in (9, 4)]
    kit.release("at 3")
    kit.wait_for("at 7")
    ended = [one.record for one in kit.effects("end")]
    assert [id_ for id_ in ended if id_ < 10] == [1, 2, 3, 9, 4, 5, 6]
    assert [id_ for id_ in ended if id_ >= 20] == [20, 21, 22]
    assert rows.ids("tasks") == [7, 8, 11, 12]  # the head of group b isn't due, and blocks it
    worker = next(each for each in kit.workers if each.pid == kit.effects("at 7")[0].pid)
    kit.release("at 7")
    wait_until(lambda: rows.ids("tasks") == [11, 12], 20, kit.story)
    lane = {one.record: "a" if one.record < 10 else "c" for one in kit.effects("start")}
    assert not overlaps(kit, lane)
    worker.term()
    assert worker.wait() == 0
    assert not complaints(kit.workers)


# contract: C2, C4, K2, Q5
# On a busy machine, a check of the sessions can take longer than its usual limit. The worker would log an outage.
PATIENT_MONITOR = """
from rowlock.features.queue_tables.lock_sessions import monitor

monitor.QUERY_TIMEOUT_S = 10
"""


@pytest.mark.slow
@pytest.mark.parametrize("form", ["RowLock()", "Lease(30)", 'AdvisoryLock("one-{id}")'])
def test_many_rows_under_two_workers_run_once(kill_kit, engine: sa.Engine, form: str) -> None:
    """Rows are inserted while the workers run. The server keeps its default isolation level."""
    kit = kill_kit(
        f"""{TABLES}
ran = []

def work(ctx: Context) -> None:
    ran.append(ctx.id)

def at_end() -> None:
    with open(f"ran-{{os.getpid()}}", "w") as file:
        file.write(" ".join(map(str, ran)))

import atexit, sys
if sys.argv[1:2] == ["run"]:
    atexit.register(at_end)
time_of = sa.DateTime(timezone=True)
more = [Column("run_at", time_of), *([Column("lease", time_of)] if {"Lease" in form} else [])]
jobs.subscribe(queue("tasks", {form}, *more), max_attempts=2, dead_letter=metadata.tables["dead_tasks"])(work)
""",
        after=only_in_workers(PATIENT_MONITOR),
        job={"workers": 16, "poll_ms": 50},
    )
    rows = Rows(kit, engine)
    rows.add("tasks", *({"id": n, "attempt": 1, "run_at": None} for n in range(1, 1001)))
    workers = [kit.start(), kit.start()]
    for start in range(1001, 1501, 50):
        rows.add("tasks", *({"id": n, "attempt": 1, "run_at": None} for n in range(start, start + 50)))
    wait_until(lambda: not rows.ids("tasks"), 240, kit.story)
    for worker in workers:
        worker.term()
        assert worker.wait() == 0
    ran = [int(id_) for path in kit.folder.glob("ran-*") for id_ in path.read_text().split()]
    assert sorted(ran) == list(range(1, 1501))
    assert not rows.ids("dead_tasks")
    assert not logged(workers, "WARNING"), kit.story()
    assert not complaints(workers)
