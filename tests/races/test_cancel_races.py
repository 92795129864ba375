"""Cancels that race with claims, settlements, replays and operators' locks, in forced and free order (O4, L1, L2)."""

import random
import time
from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

from rowlock import State
from rowlock.model.attempts.settlement import ErrorCategory, Settlement
from rowlock.store.admin import bulk
from rowlock.store.admin.cancel import cancel_one
from rowlock.store.admin.replay import Replay
from rowlock.store.connections import operation
from rowlock.store.connections.database import Database as Store
from rowlock.store.jobs.cancel_requests import apply_cancels, cancel_requested
from rowlock.store.jobs.claim import claim
from rowlock.store.jobs.settle import settle, settle_one
from rowlock.store.types.leases import LeaseRef, SettleResult
from support.databases import Database
from support.jobtable import JobTable
from support.races import Blocker
from support.waiting import in_threads

SERVERS = pytest.mark.databases("postgresql", "mariadb", "mysql", reason="O4: SQLite has one writer and no row locks")
WAYS = pytest.mark.parametrize("how", ["changes it", "only locks it", "rolls back"])


@pytest.fixture
def table(migrated_database: Database, bystanders: None) -> Iterator[JobTable]:
    """Add bystanders to each test of this file."""
    with JobTable(migrated_database, real_time=True) as made:
        yield made


def cancel(table: JobTable, id_: int, db: Store | None = None) -> State:
    db = db or table.db
    return operation.run(db, lambda: cancel_one(db, id_))


def joined(table: JobTable, id_: int, session: Session) -> State:
    """Cancel the job in the caller's transaction, which stays open."""
    return operation.run(table.db, lambda: cancel_one(table.db, id_), session.connection())


def settlement(lease: LeaseRef, state: State, outcome: str, **values: Any) -> Settlement:
    return Settlement(lease.id, lease.token, state, outcome, **values)


def retry(lease: LeaseRef) -> Settlement:
    return settlement(lease, State.PENDING, "failed", delay_ms=0, category=ErrorCategory.FAILED)


def carried(table: JobTable) -> list[int]:
    return [record.id for record in table.db.run(apply_cancels).records]


# --- locked rows ------------------------------------------------------------------------------------------------------


@SERVERS
@WAYS
def test_a_waiting_record_that_somebody_has_locked_counts_as_running(
    table: JobTable, database: Database, how: str
) -> None:
    # contract: O4, L2
    id_, other = table.add(2, attempt=1)
    with Blocker(database) as blocker:
        blocker.lock_row("rowlock_job", id=id_)
        if how == "changes it":
            blocker.execute("UPDATE rowlock_job SET headers = '{}', attempt = 0 WHERE id = :id", id=id_)
        assert cancel(table, id_) is State.RUNNING
        assert carried(table) == []  # processing the request doesn't wait either
        assert [record.id for record in table.claim(5)] == [other]
        blocker.rollback() if how == "rolls back" else blocker.commit()
    assert [(record.id, bool(record.cancelled)) for record in table.claim(5)] == [(id_, True)]
    [lease] = [LeaseRef(row.id, row.token, 60_000) for row in table.rows([id_])]
    assert table.db.run(settle, [retry(lease)]) == [SettleResult.CANCELLED]
    assert table.row(id_).state == "cancelled"


@SERVERS
@WAYS
def test_maintenance_applies_a_cancel_if_no_claim_does(table: JobTable, database: Database, how: str) -> None:
    # contract: O4, L2
    [id_] = table.add(run_at=table.now() + timedelta(hours=1))
    with Blocker(database) as blocker:
        blocker.lock_row("rowlock_job", id=id_)
        if how == "changes it":
            blocker.execute("UPDATE rowlock_job SET state = 'succeeded', finished_at = run_at WHERE id = :id", id=id_)
        assert cancel(table, id_) is State.RUNNING
        until = table.now()
        blocker.rollback() if how == "rolls back" else blocker.commit()
    assert carried(table) == ([] if how == "changes it" else [id_])
    row = table.row(id_)
    assert row.state == ("succeeded" if how == "changes it" else "cancelled")
    assert how == "changes it" or until <= row.finished_at <= table.now()
    assert table.cancels() == {}


@SERVERS
@WAYS
def test_a_cancel_does_not_wait_for_a_row_that_is_held_past_its_lease(
    table: JobTable, database: Database, how: str
) -> None:
    # contract: O4, L1, L2
    [lease] = table.running(lease=timedelta(seconds=-1))
    with Blocker(database) as blocker:
        blocker.lock_row("rowlock_job", id=lease.id)
        if how == "changes it":
            blocker.execute("UPDATE rowlock_job SET headers = '{}' WHERE id = :id", id=lease.id)
        assert cancel(table, lease.id) is State.RUNNING
        assert carried(table) == []
        blocker.rollback() if how == "rolls back" else blocker.commit()
    late = settlement(lease, State.CANCELLED, "cancelled", category=ErrorCategory.CANCELLED)
    assert table.db.run(settle_one, late) is SettleResult.LOST
    before = table.now()
    assert carried(table) == [lease.id]
    row = table.row(lease.id)
    assert (row.state, row.token) == ("cancelled", None)
    assert before <= row.finished_at <= table.now()


@SERVERS
def test_an_uncommitted_cancel_blocks_only_its_own_job(table: JobTable, database: Database, engine: sa.Engine) -> None:
    # contract: O4, C2
    first, second = table.add(2)
    with Session(engine) as session:
        assert joined(table, first, session) is State.CANCELLED
        assert [record.id for record in table.claim(5)] == [second]
        session.rollback()
    assert [(record.id, bool(record.cancelled)) for record in table.claim(5)] == [(first, False)]


# --- a cancel that is committed later ---------------------------------------------------------------------------------


@SERVERS
@pytest.mark.parametrize("claimed", [False, True])
def test_a_retry_settles_while_the_cancel_is_not_committed(table: JobTable, engine: sa.Engine, claimed: bool) -> None:
    # contract: O4
    [lease] = table.running()
    with Session(engine) as session:
        assert joined(table, lease.id, session) is State.RUNNING
        assert table.db.run(settle, [retry(lease)]) == [SettleResult.SETTLED]
        if claimed:
            [record] = table.claim()
            assert (record.id, bool(record.cancelled)) == (lease.id, False)
        session.commit()
    if not claimed:
        [record] = table.claim()
        assert (record.id, bool(record.cancelled)) == (lease.id, True)
    assert table.db.run(cancel_requested, [lease.id]) == {lease.id}  # its worker sees it
    again = LeaseRef(record.id, record.token, record.lease_ms)
    assert table.db.run(settle, [retry(again)]) == [SettleResult.CANCELLED]
    assert table.claim() == []


@SERVERS
@pytest.mark.parametrize(
    ("state", "values", "end"),
    [
        (State.SUCCEEDED, {}, "succeeded"),
        (State.DEAD, {"category": ErrorCategory.REJECTED}, "dead"),
        (State.DEAD, {"category": ErrorCategory.FAILED}, "cancelled"),
        (State.BLOCKED, {"category": ErrorCategory.CORRUPT_PAYLOAD, "refund": True}, "cancelled"),
    ],
)
def test_the_record_ends_while_the_cancel_is_not_committed(
    table: JobTable, engine: sa.Engine, state: State, values: dict[str, Any], end: str
) -> None:
    # contract: O4
    [lease] = table.running(key="k")
    with Session(engine) as session:
        assert joined(table, lease.id, session) is State.RUNNING
        assert table.db.run(settle, [settlement(lease, state, "x", **values)]) == [SettleResult.SETTLED]
        table.add(key="k")
        session.commit()
    assert carried(table) == ([lease.id] if end == "cancelled" else [])
    assert table.row(lease.id).state == end
    assert table.cancels() == {}


# --- another life -----------------------------------------------------------------------------------------------------


def replay(table: JobTable, id_: int) -> None:
    assert operation.run(table.db, lambda: bulk.change_one(Replay(table.db, {}), id_)).count == 1


@pytest.mark.parametrize("category", ["failed", "rejected"])
def test_a_replay_deletes_a_stale_cancel_request(table: JobTable, category: str) -> None:
    # contract: O4, O2
    [lease] = table.running()
    cancel(table, lease.id)
    table.change(lease.id, state="dead", lease_expires_at=None, error_category=category)
    replay(table, lease.id)
    assert (carried(table), table.cancels()) == ([], {})
    [record] = table.claim()
    assert (record.id, bool(record.cancelled)) == (lease.id, False)
    assert cancel(table, lease.id) is State.RUNNING  # the replayed job can be cancelled again
    assert list(table.cancels()) == [lease.id]


@SERVERS
def test_cancel_processing_skips_a_concurrent_replay(table: JobTable, database: Database) -> None:
    # contract: O4, O2
    [lease] = table.running()
    cancel(table, lease.id)
    table.change(lease.id, state="dead", lease_expires_at=None, error_category="failed")
    with Blocker(database) as blocker:  # a replay in an open transaction
        blocker.lock_row("rowlock_job", id=lease.id)
        blocker.execute(
            "UPDATE rowlock_job SET state = 'pending', finished_at = NULL, attempt = 0 WHERE id = :id", id=lease.id
        )
        assert carried(table) == []
        assert list(table.cancels()) == [lease.id]  # the job is locked, so the request is kept
        blocker.execute("DELETE FROM rowlock_cancel WHERE job_id = :id", id=lease.id)
        assert carried(table) == []
        blocker.commit()
    assert (table.row(lease.id).state, table.cancels()) == ("pending", {})


@SERVERS
@pytest.mark.parametrize("state", ["dead", "succeeded"])
def test_a_locked_cancel_request_is_skipped(table: JobTable, database: Database, state: str) -> None:
    # contract: O4
    first, second = table.running(2)
    for lease in (first, second):
        cancel(table, lease.id)
        table.change(lease.id, state=state, lease_expires_at=None)
    with Blocker(database) as blocker:
        blocker.lock_row("rowlock_cancel", job_id=first.id)
        assert carried(table) == ([second.id] if state == "dead" else [])
    assert carried(table) == ([first.id] if state == "dead" else [])
    assert table.cancels() == {}


# --- all at once ------------------------------------------------------------------------------------------------------


def test_cancelled_jobs_never_run_under_concurrency(table: JobTable) -> None:
    # contract: O4, L1, L6
    ids = table.add(60, max_attempts=10_000)
    told: dict[int, float] = {}
    given: list[tuple[float, int]] = []
    done: list[tuple[float, int, SettleResult]] = []
    others = [table.another() for _ in range(5)]

    def work(db: Store) -> None:
        """Claim jobs and settle each as a retry, until all are cancelled."""
        while len(told) < len(ids) or any(row.state in {"pending", "running"} for row in table.rows()):
            begun = time.monotonic()
            records = db.run(claim, table.scope(), 7)
            given.extend((begun, record.id) for record in records if not record.cancelled)
            mine = [retry(LeaseRef(record.id, record.token, 60_000)) for record in records]
            while mine:
                begun = time.monotonic()
                verdicts = db.run(settle, mine)
                done.extend((begun, each.id, verdict) for each, verdict in zip(mine, verdicts, strict=True))
                mine = [each for each, verdict in zip(mine, verdicts, strict=True) if verdict is SettleResult.BUSY]

    def ask(db: Store) -> None:
        for id_ in random.Random(5).sample(ids, len(ids)):
            cancel(table, id_, db=db)
            told[id_] = time.monotonic()

    def mop(db: Store) -> None:
        while len(told) < len(ids) or any(row.state in {"pending", "running"} for row in table.rows()):
            db.run(apply_cancels)

    roles: list[tuple[Callable[[Store], None], Store]] = [(work, db) for db in others[:3]]
    in_threads(*(lambda role=role, db=db: role(db) for role, db in [*roles, (ask, others[3]), (mop, others[4])]))
    assert {row.state for row in table.rows(ids)} == {"cancelled"}
    assert [id_ for begun, id_ in given if begun > told[id_]] == []
    assert [each for each in done if each[0] > told[each[1]] and each[2] is SettleResult.SETTLED] == []
    assert SettleResult.LOST not in {verdict for _, _, verdict in done}
    table.db.run(apply_cancels)
    assert table.cancels() == {}
