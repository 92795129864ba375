"""Races between replays, purges, enqueues, claims and pauses (O2, O5, E4)."""

import threading
from collections.abc import Callable

import pytest
import sqlalchemy as sa

from rowlock import App, JobGroup
from rowlock.errors import DatabaseBusy, InvalidState, KeyTaken
from rowlock.model.attempts.settlement import Settlement, State
from rowlock.store.jobs import settle
from rowlock.store.types.claims import Claimed
from rowlock.store.types.leases import SettleResult
from rowlock.types import BulkResult
from support.databases import Database
from support.jobtable import JobTable
from support.races import Blocker, in_background, patient, wait_for_waiters
from support.waiting import BOUND, barrier, in_threads, wait_until

jobs = JobGroup()


@jobs.job(name="a", max_attempts=5, timeout=1)
def a() -> None:
    pass


@pytest.fixture
def app(app_factory: Callable[..., App], database: Database) -> App:
    return app_factory(jobs, settings=patient(database))


def test_concurrent_replays_change_each_job_once(app: App, table: JobTable) -> None:  # contract: O2, O6
    ids = table.dead(600)
    start = barrier(4)

    def replay() -> BulkResult:
        start.wait()
        return app.jobs.replay(state="dead")

    done = in_threads(*[replay] * 4)
    left = app.jobs.replay(state="dead").count  # a job that one replay skipped was locked, and so replayed, by another
    assert sum(each.count for each in done) + left == 600
    assert left == 0
    assert set(table.states()) == {"pending"}
    assert [row.id for row in table.rows()] == ids
    assert sum(entry.count for entry in app.audit.list().items) == 600


@pytest.mark.core
def test_a_job_is_either_postponed_or_claimed(app: App, table: JobTable) -> None:  # contract: O7
    for _ in range(20):
        [id], start = table.add(), barrier(2)

        def postpone(id: int = id, start: threading.Barrier = start) -> bool:
            start.wait()
            try:
                app.jobs.update(id, delay="1h")
            except InvalidState:
                return False
            return True

        def claim(start: threading.Barrier = start) -> bool:
            start.wait()
            return bool(table.claim())

        postponed, claimed = in_threads(postpone, claim)
        assert postponed != claimed
        assert table.row(id).state == ("running" if claimed else "pending")


def test_jobs_that_are_prioritized_during_claims_are_claimed_once(app: App, table: JobTable) -> None:  # contract: O7
    ids = table.add(600)
    start = barrier(3)

    def prioritize() -> list[int]:
        start.wait()
        return list(app.jobs.prioritize(state="pending", to=0).ids)

    def claim() -> list[Claimed]:
        start.wait()
        return [job for _ in range(10) for job in table.claim(20)]

    first, second, claimed = in_threads(prioritize, prioritize, claim)
    claimed += table.claim(600)
    assert sorted(job.id for job in claimed) == ids
    # No job was changed after its claim, and the results name exactly the changed ones.
    assert {job.id for job in claimed if job.priority == 0} == {*first, *second}
    assert {row.id for row in table.rows() if row.priority == 0} == {*first, *second}


def test_a_concurrent_replay_and_purge_change_each_job_once(app: App, table: JobTable) -> None:  # contract: O2
    table.dead(600)
    start = barrier(2)

    def change(what: Callable[..., BulkResult]) -> Callable[[], BulkResult]:
        def run() -> BulkResult:
            start.wait()
            return what(state="dead")

        return run

    replayed, purged = in_threads(change(app.jobs.replay), change(app.jobs.purge))
    assert replayed.count + purged.count == 600
    assert len(table.rows()) == replayed.count
    assert set(table.states()) <= {"pending"}


def test_a_replay_and_an_enqueue_of_one_key_make_one_active_record(app: App, table: JobTable) -> None:
    # contract: O2, E4
    for number in range(12):
        key = f"k{number}"
        [old] = table.dead(key=key)
        start = barrier(3)

        def replay(old: int = old, start: threading.Barrier = start) -> str:
            start.wait()
            try:
                app.jobs.replay(old)
            except (KeyTaken, DatabaseBusy) as refused:
                return type(refused).__name__
            return "replayed"

        def enqueue(key: str = key, start: threading.Barrier = start) -> int:
            start.wait()
            return a.using(key=key).enqueue().id

        said, *ids = in_threads(replay, enqueue, enqueue)
        active = [row.id for row in table.rows() if row.key == key and row.state == "pending"]
        assert len(active) == 1
        assert set(ids) == set(active)
        assert (said == "replayed") is (active == [old])


def test_two_replays_of_one_record(app: App, table: JobTable) -> None:  # contract: O2
    [id_] = table.dead()
    start = barrier(4)

    def replay() -> str:
        start.wait()
        try:
            return str(app.jobs.replay(id_).count)
        except InvalidState as refused:
            return type(refused).__name__

    assert sorted(in_threads(*[replay] * 4)) == ["1", "InvalidState", "InvalidState", "InvalidState"]
    assert [entry.count for entry in app.audit.list().items] == [1]


@pytest.mark.databases("postgresql", "mariadb", "mysql", reason="E4: SQLite has one write transaction at a time")
def test_a_replay_that_loses_its_key_between_check_and_write(
    app: App, table: JobTable, database: Database, engine: sa.Engine
) -> None:
    # contract: O2, E4
    lost, free = table.dead(key="k")[0], table.dead()[0]
    at = "'2027-01-01 00:00:00.000000'"
    key = "`key`" if database.dialect in {"mariadb", "mysql"} else "key"
    with Blocker(database) as other:  # a plain INSERT, without the key's lock that Rowlock checks first
        other.execute(
            "INSERT INTO rowlock_job (job, fingerprint, payload, queue, priority, state, run_at, attempt,"
            f" max_attempts, timeout_ms, created_at, {key})"
            f" VALUES ('a', 'f', 'null', 'default', 1, 'pending', {at}, 0, 5, 1, {at}, 'k')"
        )
        late = in_background(lambda: app.jobs.replay(state="dead"))
        wait_for_waiters(database)
        other.commit()
        done = late.result(20)
    assert done == BulkResult(1, 1, unknown=1)
    assert tuple(table.states([lost, free])) == ("dead", "pending")
    with pytest.raises(KeyTaken):
        app.jobs.replay(lost)


def test_a_late_settlement_changes_no_replayed_record(app: App, table: JobTable) -> None:  # contract: O2, L1
    [lease] = table.running()
    table.change(lease.id, state="dead", lease_expires_at=None, finished_at=table.now())
    app.jobs.replay(lease.id)
    before = table.row(lease.id)
    late = [Settlement(lease.id, lease.token, State.SUCCEEDED, "succeeded")]
    assert table.db.run(settle.settle, late) == [SettleResult.LOST]
    assert table.row(lease.id) == before


def test_no_claim_that_begins_after_a_pause_takes_anything(app: App, table: JobTable) -> None:  # contract: O5
    table.add(300)
    paused = threading.Event()
    before: list[int] = []

    def claims() -> None:
        db = table.another()
        while not paused.is_set() and (records := table.claim(3, db=db)):
            before.extend(record.id for record in records)
        assert paused.wait(BOUND)
        assert table.claim(3, db=db) == []

    def pause() -> None:
        wait_until(lambda: before)
        app.queues.pause("default")
        table.add(30)  # the claims may have taken all the others
        paused.set()

    in_threads(pause, claims, claims, claims)
    assert sorted(before) == [row.id for row in table.rows() if row.state == "running"]
