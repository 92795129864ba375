"""A claim and a poll cost the same with 200 declared jobs as with one (S5)."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock.model.attempts.suspects import SuspectPolicy
from rowlock.store import schema
from rowlock.store.jobs.known_jobs import block_unknown
from rowlock.store.jobs.leases import JobLeases
from rowlock.store.protocols import ClaimRequest
from rowlock.store.types import LIMITED, JobVersion
from support.databases import Database
from support.jobtable import NOON, JobTable, statements
from support.plans import Read, measure

NAMES = [f"job{n}" for n in range(200)]
CROWD = 1_000


@pytest.fixture
def jobs(database: Database) -> Iterator[JobTable]:
    with JobTable(database) as made:
        yield made


def cost(jobs: JobTable, function: Callable[..., Any], *args: Any) -> tuple[Read, int]:
    """Return what a function of the store read, and the size of its statements with their parameters."""
    sent: list[str] = []
    with jobs.db.engine().connect() as conn:
        sa.event.listen(conn, "before_cursor_execute", lambda *event: sent.append(str(event[2:4])))
        read = measure(conn, lambda: function(conn, jobs.db, *args))
    assert read.complaints == []
    return read, sum(map(len, sent))


def crowd(jobs: JobTable, queue: str, kind: str) -> None:
    """Put jobs that can't start at the front of the queue."""
    front = {"queue": queue, "priority": 1, "job": NAMES[0]}
    if kind == "future":
        jobs.add(CROWD, **front, run_at=NOON + timedelta(days=1))
    elif kind == "locked":
        jobs.add(CROWD, **front, wait_key=LIMITED, lock_name=queue)
        source = JobLeases(jobs.scope(queue, jobs=NAMES))
        while jobs.db.run(source.peek).due:
            jobs.db.run(source.claim, 4, ClaimRequest(includes_limited=True))


@pytest.mark.parametrize("in_front", ["nothing", "future", "locked"])
def test_the_cost_does_not_depend_on_the_declared_jobs(jobs: JobTable, in_front: str) -> None:
    # contract: S5, S7, C2
    costs = []
    for queue, names in (("one", NAMES[:1]), ("all", NAMES)):
        source = JobLeases(jobs.scope(queue, jobs=names))
        crowd(jobs, queue, in_front)
        jobs.db.run(source.peek)  # stores the version set
        jobs.db.claim_cache._skip_wait_lists_until.clear()
        idle = cost(jobs, source.peek)
        assert not idle[0].answer.due
        [first] = jobs.add(queue=queue, job=names[-1])
        row = {name: value for name, value in jobs.row(first)._asdict().items() if name != "id"}
        ids = jobs.add_rows([row | {"job": names[n % len(names)]} for n in range(400)])
        claim = cost(jobs, source.claim, 4, ClaimRequest(suspects=SuspectPolicy.ONE))
        assert [record.id for record in claim[0].answer] == [first, *ids[:3]]
        costs.append((idle, claim))
    for (with_one, size_with_one), (with_all, size_with_all) in zip(*costs, strict=True):
        assert with_all.rows <= min(80, with_one.rows + 20), (with_one, with_all)
        assert size_with_all <= 1.05 * size_with_one


@pytest.mark.parametrize("analyzed", [False, True])
def test_a_backlog_of_unknown_jobs_costs_nothing(jobs: JobTable, analyzed: bool) -> None:
    # contract: S5, S7, C2
    source, later = JobLeases(jobs.scope(jobs=NAMES)), NOON + timedelta(days=1)
    jobs.db.run(source.peek)
    for other in ({"job": "unknown"}, {"job": "job0", "fingerprint": "new"}, {"job": "unknown", "wait_key": LIMITED}):
        jobs.add(CROWD, priority=5, **other)
    jobs.add(300, job="job0", priority=1, run_at=later)
    jobs.add(300, job="job0", queue="another")
    if analyzed:
        with jobs.db.engine().begin() as conn:
            conn.exec_driver_sql(
                f"ANALYZE {'' if conn.engine.name in {'sqlite', 'postgresql'} else 'TABLE'} rowlock_job"
            )
    jobs.clock.move(seconds=10)
    jobs.db.run(source.peek)
    idle = cost(jobs, source.peek)[0]
    assert idle.answer[:2] == (False, 86_390)

    def add(job: str, priority: int, **columns: Any) -> int:
        return jobs.add(job=job, priority=priority, **columns)[0]

    last, second, third, first = add("job0", 9), add("job0", 5), add("job1", 5), add("job1", 2)
    locked = add("job1", 7, wait_key=LIMITED, lock_name="x")
    poll = cost(jobs, source.peek)[0]
    assert (poll.answer.due, poll.answer.limited) == (True, True)
    claims = [
        cost(jobs, source.claim, 3, ClaimRequest())[0],
        cost(jobs, source.claim, 3, ClaimRequest(includes_limited=True))[0],
    ]
    assert [[record.id for record in each.answer] for each in claims] == [[first, second, third], [locked, last]]
    blocking = cost(jobs, block_unknown, {JobVersion(*each) for each in source.scope.versions.lease_ms}, 3_600_000)[0]
    assert max(each.rows for each in (idle, poll, blocking, *claims)) <= 400, (idle, poll, blocking, claims)

    jobs.db.run(lambda conn, _: conn.execute(schema.pause.insert().values(queue="default", paused_at=NOON)))
    add("job0", 5)
    assert (jobs.db.run(source.peek).due, jobs.db.run(source.claim, 3, ClaimRequest())) == (False, [])


def test_unknown_jobs_are_blocked_behind_those_that_are_not_due(jobs: JobTable) -> None:
    # contract: S5, S7
    old = []
    for place in ({}, {"priority": 200}, {"wait_key": LIMITED}, {"queue": "z"}, {"queue": "z", "priority": 0}):
        jobs.add(300, **place, run_at=NOON + timedelta(days=1))
        old += jobs.add(**place)
    jobs.add(300, queue="a", run_at=NOON + timedelta(days=1))
    blocking = cost(jobs, block_unknown, set(), 0)[0]
    assert {each.id for each in blocking.answer} == set(old)
    assert blocking.rows <= 250, set(blocking.plans)


def with_priorities(jobs: JobTable, priorities: range, **columns: Any) -> list[int]:
    [first] = jobs.add(priority=priorities[0], **columns)
    row = {name: value for name, value in jobs.row(first)._asdict().items() if name != "id"}
    return [first, *jobs.add_rows([row | {"priority": priority} for priority in priorities[1:]])]


def test_priorities_behind_the_due_jobs_cost_nothing(jobs: JobTable) -> None:
    # contract: S5, C2
    source = JobLeases(jobs.scope())
    jobs.db.run(source.peek)
    jobs.add(5, priority=0, run_at=NOON + timedelta(days=1))
    ids = with_priorities(jobs, range(1, 300))
    poll, claim = cost(jobs, source.peek)[0], cost(jobs, source.claim, 2, ClaimRequest())[0]
    assert poll.answer.due
    assert [record.id for record in claim.answer] == ids[:2]
    assert max(poll.rows, claim.rows) <= 100, (poll, claim)


def test_priorities_of_future_jobs_share_round_trips(jobs: JobTable) -> None:
    # contract: S5, C2
    jobs.peek()
    ids = with_priorities(jobs, range(100), run_at=NOON + timedelta(days=1))
    jobs.change(ids[50], run_at=NOON + timedelta(seconds=7))
    with statements(jobs.db.engine()) as sent:
        assert jobs.peek()[:2] == (False, 7)
    assert len(sent) <= 8
    jobs.clock.move(seconds=7)
    assert [record.id for record in jobs.claim(2)] == [ids[50]]


def test_many_locks_behind_a_full_limit_cost_nothing(jobs: JobTable) -> None:
    # contract: S5, F1, F2
    jobs.db.run(lambda conn, _: conn.execute(schema.limit.insert().values(name="partner", concurrency=1)))
    [first] = jobs.add(wait_key=LIMITED, limit_name="partner")
    row = {name: value for name, value in jobs.row(first)._asdict().items() if name != "id"}
    ids = jobs.add_rows([row | {"lock_name": f"customer:{n}"} for n in range(200)])
    source = JobLeases(jobs.scope())
    while jobs.db.run(source.peek).due:
        jobs.db.run(source.claim, 4, ClaimRequest(includes_limited=True))
    assert len({row.wait_key for row in jobs.rows(ids)}) == 1
    assert cost(jobs, source.peek)[0].rows <= 80
    jobs.change(first, state="succeeded")
    assert [record.id for record in jobs.db.run(source.claim, 4, ClaimRequest(includes_limited=True))] == ids[:1]
