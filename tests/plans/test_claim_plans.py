"""A claim and a poll cost the same with 200 declared jobs as with one (S5)."""

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock.model.attempts.suspects import SuspectPolicy
from rowlock.store import schema
from rowlock.store.job_sql import LIMITED
from rowlock.store.jobs.known_jobs import block_unknown
from rowlock.store.jobs.leases import JobLeases
from rowlock.store.protocols import ClaimRequest
from rowlock.store.types.versions import JobVersion
from support.jobtable import NOON, JobTable, statements
from support.plans import Read, measure

NAMES = [f"job{n}" for n in range(200)]
CROWD = 1_000


def cost(table: JobTable, function: Callable[..., Any], *args: Any) -> tuple[Read, int]:
    """Return what a function of the store read, and the size of its statements with their parameters."""
    sent: list[str] = []
    with table.db.engine().connect() as conn:
        sa.event.listen(conn, "before_cursor_execute", lambda *event: sent.append(str(event[2:4])))
        read = measure(conn, lambda: function(conn, table.db, *args))
    assert read.complaints == []
    return read, sum(map(len, sent))


def crowd(table: JobTable, queue: str, kind: str) -> None:
    """Put jobs that can't start at the front of the queue."""
    front = {"queue": queue, "priority": 1, "job": NAMES[0]}
    if kind == "future":
        table.add(CROWD, **front, run_at=NOON + timedelta(days=1))
    elif kind == "locked":
        table.add(CROWD, **front, wait_key=LIMITED, lock_name=queue)
        source = JobLeases(table.scope(queue, jobs=NAMES))
        while table.db.run(source.peek).due:
            table.db.run(source.claim, 4, ClaimRequest(includes_limited=True))


@pytest.mark.parametrize("in_front", ["nothing", "future", "locked"])
def test_the_cost_does_not_depend_on_the_declared_jobs(frozen_table: JobTable, in_front: str) -> None:
    # contract: S5, S7, C2
    costs = []
    for queue, names in (("one", NAMES[:1]), ("all", NAMES)):
        source = JobLeases(frozen_table.scope(queue, jobs=names))
        crowd(frozen_table, queue, in_front)
        frozen_table.db.run(source.peek)  # stores the version set
        frozen_table.db.claim_cache._skip_wait_lists_until.clear()
        idle = cost(frozen_table, source.peek)
        assert not idle[0].answer.due
        [first] = frozen_table.add(queue=queue, job=names[-1])
        row = {name: value for name, value in frozen_table.row(first)._asdict().items() if name != "id"}
        ids = frozen_table.add_rows([row | {"job": names[n % len(names)]} for n in range(400)])
        claim = cost(frozen_table, source.claim, 4, ClaimRequest(suspects=SuspectPolicy.ONE))
        assert [record.id for record in claim[0].answer] == [first, *ids[:3]]
        costs.append((idle, claim))
    for (with_one, size_with_one), (with_all, size_with_all) in zip(*costs, strict=True):
        assert with_all.rows <= min(80, with_one.rows + 20), (with_one, with_all)
        assert size_with_all <= 1.05 * size_with_one


@pytest.mark.parametrize("analyzed", [False, True])
def test_a_backlog_of_unknown_jobs_costs_nothing(frozen_table: JobTable, analyzed: bool) -> None:
    # contract: S5, S7, C2
    source, later = JobLeases(frozen_table.scope(jobs=NAMES)), NOON + timedelta(days=1)
    frozen_table.db.run(source.peek)
    for other in ({"job": "unknown"}, {"job": "job0", "fingerprint": "new"}, {"job": "unknown", "wait_key": LIMITED}):
        frozen_table.add(CROWD, priority=5, **other)
    frozen_table.add(300, job="job0", priority=1, run_at=later)
    frozen_table.add(300, job="job0", queue="another")
    if analyzed:
        with frozen_table.db.engine().begin() as conn:
            conn.exec_driver_sql(
                f"ANALYZE {'' if conn.engine.name in {'sqlite', 'postgresql'} else 'TABLE'} rowlock_job"
            )
    frozen_table.clock.move(seconds=10)
    frozen_table.db.run(source.peek)
    idle = cost(frozen_table, source.peek)[0]
    assert idle.answer[:2] == (False, 86_390)

    def add(job: str, priority: int, **columns: Any) -> int:
        return frozen_table.add(job=job, priority=priority, **columns)[0]

    last, second, third, first = add("job0", 9), add("job0", 5), add("job1", 5), add("job1", 2)
    locked = add("job1", 7, wait_key=LIMITED, lock_name="x")
    poll = cost(frozen_table, source.peek)[0]
    assert (poll.answer.due, poll.answer.limited) == (True, True)
    claims = [
        cost(frozen_table, source.claim, 3, ClaimRequest())[0],
        cost(frozen_table, source.claim, 3, ClaimRequest(includes_limited=True))[0],
    ]
    assert [[record.id for record in each.answer] for each in claims] == [[first, second, third], [locked, last]]
    blocking = cost(
        frozen_table, block_unknown, {JobVersion(*each) for each in source.scope.versions.lease_ms}, 3_600_000
    )[0]
    assert max(each.rows for each in (idle, poll, blocking, *claims)) <= 400, (idle, poll, blocking, claims)

    frozen_table.db.run(lambda conn, _: conn.execute(schema.pause.insert().values(queue="default", paused_at=NOON)))
    add("job0", 5)
    assert (frozen_table.db.run(source.peek).due, frozen_table.db.run(source.claim, 3, ClaimRequest())) == (False, [])


def test_unknown_jobs_are_blocked_behind_those_that_are_not_due(frozen_table: JobTable) -> None:
    # contract: S5, S7
    old = []
    for place in ({}, {"priority": 200}, {"wait_key": LIMITED}, {"queue": "z"}, {"queue": "z", "priority": 0}):
        frozen_table.add(300, **place, run_at=NOON + timedelta(days=1))
        old += frozen_table.add(**place)
    frozen_table.add(300, queue="a", run_at=NOON + timedelta(days=1))
    blocking = cost(frozen_table, block_unknown, set(), 0)[0]
    assert {each.id for each in blocking.answer} == set(old)
    assert blocking.rows <= 250, set(blocking.plans)


def with_priorities(table: JobTable, priorities: range, **columns: Any) -> list[int]:
    [first] = table.add(priority=priorities[0], **columns)
    row = {name: value for name, value in table.row(first)._asdict().items() if name != "id"}
    return [first, *table.add_rows([row | {"priority": priority} for priority in priorities[1:]])]


def test_priorities_behind_the_due_jobs_cost_nothing(frozen_table: JobTable) -> None:
    # contract: S5, C2
    source = JobLeases(frozen_table.scope())
    frozen_table.db.run(source.peek)
    frozen_table.add(5, priority=0, run_at=NOON + timedelta(days=1))
    ids = with_priorities(frozen_table, range(1, 300))
    poll, claim = cost(frozen_table, source.peek)[0], cost(frozen_table, source.claim, 2, ClaimRequest())[0]
    assert poll.answer.due
    assert [record.id for record in claim.answer] == ids[:2]
    assert max(poll.rows, claim.rows) <= 100, (poll, claim)


def test_priorities_of_future_jobs_share_round_trips(frozen_table: JobTable) -> None:
    # contract: S5, C2
    frozen_table.peek()
    ids = with_priorities(frozen_table, range(100), run_at=NOON + timedelta(days=1))
    frozen_table.change(ids[50], run_at=NOON + timedelta(seconds=7))
    with statements(frozen_table.db.engine()) as sent:
        assert frozen_table.peek()[:2] == (False, 7)
    assert len(sent) <= 8
    frozen_table.clock.move(seconds=7)
    assert [record.id for record in frozen_table.claim(2)] == [ids[50]]


def test_many_locks_behind_a_full_limit_cost_nothing(frozen_table: JobTable) -> None:
    # contract: S5, F1, F2
    frozen_table.db.run(lambda conn, _: conn.execute(schema.limit.insert().values(name="partner", concurrency=1)))
    [first] = frozen_table.add(wait_key=LIMITED, limit_name="partner")
    row = {name: value for name, value in frozen_table.row(first)._asdict().items() if name != "id"}
    ids = frozen_table.add_rows([row | {"lock_name": f"customer:{n}"} for n in range(200)])
    source = JobLeases(frozen_table.scope())
    while frozen_table.db.run(source.peek).due:
        frozen_table.db.run(source.claim, 4, ClaimRequest(includes_limited=True))
    assert len({row.wait_key for row in frozen_table.rows(ids)}) == 1
    assert cost(frozen_table, source.peek)[0].rows <= 80
    frozen_table.change(first, state="succeeded")
    assert [record.id for record in frozen_table.db.run(source.claim, 4, ClaimRequest(includes_limited=True))] == ids[
        :1
    ]
