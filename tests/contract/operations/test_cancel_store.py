"""Cancelling in the store: pending jobs end immediately, running jobs get a cancel request (O4)."""

from collections.abc import Iterator
from datetime import timedelta
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import State
from rowlock.errors import InvalidState, NotFound
from rowlock.model.attempts.settlement import ErrorCategory, Settlement
from rowlock.store import schema
from rowlock.store.admin.cancel import cancel_all, cancel_one
from rowlock.store.admin.records import Filter
from rowlock.store.connections import operation
from rowlock.store.jobs.cancel_requests import apply_cancels
from rowlock.store.jobs.settle import settle, settle_one
from rowlock.store.types.leases import SettleResult
from rowlock.types import BulkResult
from support.bystanders import NOT_A_BYSTANDER
from support.databases import Database
from support.jobtable import LEASE_MS, JobTable

LEASE = timedelta(milliseconds=LEASE_MS)
UNFINISHED = [
    pytest.param(State.PENDING, "retry", {"delay_ms": 0}, id="retry"),
    pytest.param(State.PENDING, "failed", {"delay_ms": 5_000, "category": ErrorCategory.FAILED}, id="failed"),
    pytest.param(State.PENDING, "snooze", {"delay_ms": 5_000, "refund": True}, id="snooze"),
    pytest.param(State.PENDING, "interrupted", {"refund": True, "handed_back": True}, id="handed back"),
    pytest.param(State.DEAD, "failed", {"category": ErrorCategory.FAILED}, id="the last failure"),
    pytest.param(State.DEAD, "timed_out", {"category": ErrorCategory.TIMED_OUT}, id="the last timeout"),
    pytest.param(State.BLOCKED, "blocked", {"category": ErrorCategory.CORRUPT_PAYLOAD, "refund": True}, id="blocked"),
]
COMPLETE = [
    pytest.param(State.SUCCEEDED, "succeeded", {}, id="succeeded"),
    pytest.param(State.SUCCEEDED, "drop", {}, id="drop"),
    pytest.param(State.DEAD, "dead", {"category": ErrorCategory.REJECTED, "summary": "no"}, id="dead"),
]


@pytest.fixture
def frozen_table(migrated_database: Database, bystanders: None) -> Iterator[JobTable]:
    """Add bystanders to each test of this file."""
    with JobTable(migrated_database) as made:
        yield made


def cancel(table: JobTable, id_: int, **options: Any) -> State:
    return operation.run(table.db, lambda: cancel_one(table.db, id_, **options))


def carried(table: JobTable) -> list[int]:
    return [record.id for record in table.db.run(apply_cancels).records]


# --- asking -----------------------------------------------------------------------------------------------------------


def test_a_pending_record_is_cancelled_at_once_and_frees_its_key(frozen_table: JobTable) -> None:
    # contract: O4, S3
    [id_] = frozen_table.add(key="k", error_category="failed", error_class="x.Y", error_summary="z")
    assert cancel(frozen_table, id_, by="ada") is State.CANCELLED
    row = frozen_table.row(id_)
    assert (row.state, row.finished_at, row.error_category) == ("cancelled", frozen_table.now(), "cancelled")
    assert (row.error_class, row.error_summary, row.lease_expires_at) == (None, None, None)
    assert frozen_table.claim() == []
    assert frozen_table.cancels() == {}
    frozen_table.add(key="k")  # the unique index would reject this if the key were still taken


def test_a_running_job_only_gets_a_cancel_request(frozen_table: JobTable) -> None:
    # contract: O4
    [lease] = frozen_table.running()
    before = frozen_table.row(lease.id)
    assert cancel(frozen_table, lease.id, by="ada") is State.RUNNING
    assert cancel(frozen_table, lease.id, by="bob") is State.RUNNING
    assert frozen_table.row(lease.id) == before
    with frozen_table.db.engine().connect() as connection:
        assert [tuple(row) for row in connection.execute(sa.select(schema.cancel))] == [
            (lease.id, frozen_table.now(), "ada", 0)
        ]


def test_a_second_cancel_changes_nothing(frozen_table: JobTable) -> None:  # contract: O4
    [id_] = frozen_table.add(state="cancelled", finished_at=frozen_table.now())
    before = frozen_table.row(id_)
    assert (cancel(frozen_table, id_), frozen_table.row(id_), frozen_table.cancels()) == ("cancelled", before, {})


@pytest.mark.parametrize("state", ["succeeded", "dead", "blocked"])
def test_a_finished_job_cannot_be_cancelled(frozen_table: JobTable, state: str) -> None:
    # contract: O4
    [id_] = frozen_table.add(state=state, finished_at=frozen_table.now())
    before = frozen_table.row(id_)
    for dry_run in (False, True):
        with pytest.raises(InvalidState, match=f"Job {id_} .* it is {state}"):
            cancel(frozen_table, id_, dry_run=dry_run)
    assert (frozen_table.row(id_), frozen_table.cancels()) == (before, {})


@pytest.mark.parametrize("id_", [0, 1, 2**63 - 1, 2**63, -1])
def test_an_unknown_id_is_not_found(frozen_table: JobTable, id_: int) -> None:
    # contract: O4, O2
    with pytest.raises(NotFound, match=str(id_)):
        cancel(frozen_table, id_)


@pytest.mark.sql
def test_a_dry_run_changes_nothing(frozen_table: JobTable) -> None:
    # contract: O4
    [id_], [lease] = frozen_table.add(), frozen_table.running()
    before = frozen_table.rows()
    assert cancel(frozen_table, id_, dry_run=True) is State.CANCELLED
    assert cancel(frozen_table, lease.id, dry_run=True) is State.RUNNING
    assert operation.run(
        frozen_table.db, lambda: cancel_all(frozen_table.db, Filter(values={"job": "a"}), dry_run=True)
    ) == BulkResult(2, 0)
    assert (frozen_table.rows(), frozen_table.cancels()) == (before, {})


@pytest.mark.sql
def test_a_filter_cancels_pending_and_running_jobs(frozen_table: JobTable) -> None:
    # contract: O4
    ids = frozen_table.add(450, queue="a")
    leases = frozen_table.running(3, queue="a")
    left = [
        *frozen_table.add(queue="b"),
        *frozen_table.add(queue="a", state="succeeded", finished_at=frozen_table.now()),
    ]
    assert operation.run(
        frozen_table.db, lambda: cancel_all(frozen_table.db, Filter(values={"queue": "a"}))
    ) == BulkResult(453, 0)
    assert {row.state for row in frozen_table.rows(ids)} == {"cancelled"}
    assert list(frozen_table.cancels()) == [lease.id for lease in leases]
    assert [row.state for row in frozen_table.rows(left)] == ["pending", "succeeded"]
    assert operation.run(
        frozen_table.db, lambda: cancel_all(frozen_table.db, Filter(values={"queue": "a"}, state=State.PENDING))
    ) == BulkResult(0, 0)


# --- settling ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("one", [False, True])
@pytest.mark.parametrize(("state", "outcome", "values"), UNFINISHED)
def test_an_attempt_that_did_not_complete_settles_as_cancelled(
    frozen_table: JobTable, state: State, outcome: str, values: dict[str, Any], one: bool
) -> None:
    # contract: O4
    [lease], [other] = frozen_table.running(), frozen_table.running()
    cancel(frozen_table, lease.id)
    mine, theirs = (Settlement(each.id, each.token, state, outcome, **values) for each in (lease, other))
    if one:
        verdicts = [frozen_table.db.run(settle_one, each) for each in (mine, theirs)]
    else:
        verdicts = frozen_table.db.run(settle, [mine, theirs])
    assert verdicts == [SettleResult.CANCELLED, SettleResult.SETTLED]
    row = frozen_table.row(lease.id)
    assert (row.state, row.error_category, row.finished_at) == ("cancelled", "cancelled", frozen_table.now())
    assert (row.attempt, row.lease_expires_at) == (1 - values.get("refund", False), None)
    assert frozen_table.row(other.id).state == state
    frozen_table.clock.move(seconds=10)
    assert carried(frozen_table) == []
    assert frozen_table.cancels() == {}
    assert lease.id not in [record.id for record in frozen_table.claim(10)]
    assert frozen_table.db.run(settle, [mine], repeated=True) == [SettleResult.CANCELLED]


@pytest.mark.parametrize(("state", "outcome", "values"), COMPLETE)
def test_completed_work_keeps_its_outcome_despite_a_cancel(
    frozen_table: JobTable, state: State, outcome: str, values: dict[str, Any]
) -> None:
    # contract: O4
    [lease] = frozen_table.running()
    cancel(frozen_table, lease.id)
    said = Settlement(lease.id, lease.token, state, outcome, **values)
    assert frozen_table.db.run(settle, [said]) == [SettleResult.SETTLED]
    row = frozen_table.row(lease.id)
    assert (row.state, row.error_category) == (state, values.get("category"))
    assert carried(frozen_table) == []
    assert (frozen_table.row(lease.id), frozen_table.cancels()) == (row, {})


def test_a_job_without_compensations_keeps_a_success_after_it_saw_the_cancel(frozen_table: JobTable) -> None:
    # contract: O4
    [lease] = frozen_table.running()
    cancel(frozen_table, lease.id)
    success = Settlement(lease.id, lease.token, State.SUCCEEDED, "succeeded", yields_to_cancel=True)
    assert frozen_table.db.run(settle, [success]) == [SettleResult.SETTLED]
    assert frozen_table.row(lease.id).state == State.SUCCEEDED


def test_an_attempt_that_lost_its_lease_does_not_apply_a_cancel(frozen_table: JobTable) -> None:
    # contract: L1, O4
    [lease] = frozen_table.running(lease=LEASE)
    cancel(frozen_table, lease.id)
    late = Settlement(lease.id, lease.token, State.CANCELLED, "cancelled", category=ErrorCategory.CANCELLED)
    failed = Settlement(lease.id, "another", State.PENDING, "failed", delay_ms=0)
    assert frozen_table.db.run(settle, [failed]) == [SettleResult.LOST]
    frozen_table.clock.move(milliseconds=LEASE_MS)
    before = frozen_table.row(lease.id)
    assert frozen_table.db.run(settle, [late]) == [SettleResult.LOST]
    assert frozen_table.row(lease.id) == before


# --- what nobody holds ------------------------------------------------------------------------------------------------


def test_a_record_whose_worker_died_becomes_cancelled(frozen_table: JobTable) -> None:
    # contract: O4, L7
    [lease], [other] = frozen_table.running(key="k"), frozen_table.running()
    cancel(frozen_table, lease.id)
    assert carried(frozen_table) == []
    frozen_table.clock.move(milliseconds=LEASE_MS)
    assert carried(frozen_table) == [lease.id]
    row = frozen_table.row(lease.id)
    assert (row.state, row.token, row.lease_expires_at, row.error_category) == ("cancelled", None, None, "cancelled")
    assert row.finished_at == frozen_table.now()
    assert [record.id for record in frozen_table.rescue()] == [other.id]
    assert frozen_table.cancels() == {}
    mine = Settlement(lease.id, lease.token, State.SUCCEEDED, "succeeded")
    assert frozen_table.db.run(settle, [mine], repeated=True) == [SettleResult.LOST]


@pytest.mark.parametrize("attempt", [1, 5])
def test_a_rescued_job_is_still_cancelled(frozen_table: JobTable, attempt: int) -> None:
    # contract: O4, L7, C5
    [lease] = frozen_table.running()
    frozen_table.change(lease.id, attempt=attempt)
    cancel(frozen_table, lease.id)
    frozen_table.clock.move(milliseconds=LEASE_MS)
    frozen_table.rescue()
    assert frozen_table.row(lease.id).state == ("pending" if attempt == 1 else "dead")
    assert carried(frozen_table) == [lease.id]
    assert frozen_table.row(lease.id).state == "cancelled"


@pytest.mark.parametrize("limit", [1, 5])
def test_a_claim_flags_jobs_that_have_a_cancel_request(frozen_table: JobTable, limit: int) -> None:
    # contract: O4
    [lease] = frozen_table.running()
    cancel(frozen_table, lease.id)
    frozen_table.clock.move(milliseconds=LEASE_MS)
    frozen_table.rescue()
    frozen_table.add(4)
    assert [bool(record.cancelled) for record in frozen_table.claim(limit)] == [True, *[False] * (limit - 1)]


def test_cancel_requests_are_processed_in_bounded_pages_without_starvation(frozen_table: JobTable) -> None:
    # contract: O4, L7
    held = [lease.id for lease in frozen_table.running(250)]
    lost = [lease.id for lease in frozen_table.running(250, lease=timedelta(seconds=1))]
    assert operation.run(
        frozen_table.db, lambda: cancel_all(frozen_table.db, Filter(values={"job": "a"}))
    ) == BulkResult(500, 0)
    frozen_table.clock.move(seconds=1)
    found: list[int] = []
    after: int | None = 0
    pages = 0
    while after is not None:
        records, after = frozen_table.db.run(apply_cancels, after)
        found += [record.id for record in records]
        pages += 1
    assert (found, pages) == (lost, 3)
    assert list(frozen_table.cancels()) == held


@pytest.mark.sql
def test_the_cancel_request_of_a_deleted_job_is_deleted(frozen_table: JobTable) -> None:
    # contract: O4
    [lease] = frozen_table.running()
    cancel(frozen_table, lease.id)
    with frozen_table.db.engine().begin() as connection:
        connection.execute(schema.job.delete().where(NOT_A_BYSTANDER))
    assert (carried(frozen_table), frozen_table.cancels()) == ([], {})
