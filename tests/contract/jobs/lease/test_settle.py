"""Settling in batches: what each outcome writes, with a separate check for each job (L1, L6, R1, S6, M6)."""

from datetime import UTC, datetime, timedelta

import pytest
import sqlalchemy as sa

from rowlock import Dead, SafeError
from rowlock.model.attempts.attachments import Attachment
from rowlock.model.attempts.backoff import Backoff
from rowlock.model.attempts.settlement import ErrorCategory, Interrupted, Raised, Settlement, State, decide_settlement
from rowlock.store import schema
from rowlock.store.jobs.settle import settle, settle_one
from rowlock.store.types.leases import LeaseRef, SettleResult
from support.databases import Database
from support.jobtable import NOON, JobTable, failing, statements
from support.races import Blocker

pytestmark = pytest.mark.core
SERVERS = pytest.mark.databases("postgresql", "mariadb", "mysql", reason="L6: SQLite has no row locks")
SETTLED, LOST, BUSY = SettleResult.SETTLED, SettleResult.LOST, SettleResult.BUSY


def ack(lease: LeaseRef) -> Settlement:
    return Settlement(lease.id, lease.token, State.SUCCEEDED, "succeeded")


def failed(lease: LeaseRef, delay_ms: int | None = 1_000, **more: object) -> Settlement:
    state = State.DEAD if delay_ms is None else State.PENDING
    values = {"category": ErrorCategory.FAILED, "error_class": "builtins.Boom", "summary": None, **more}
    return Settlement(lease.id, lease.token, state, "failed", delay_ms=delay_ms, **values)  # type: ignore[arg-type]


def snooze(lease: LeaseRef, delay_ms: int) -> Settlement:
    return Settlement(lease.id, lease.token, State.PENDING, "snooze", delay_ms=delay_ms, refund=True)


# --- what is written --------------------------------------------------------------------------------------------------


def test_success_ends_the_record_and_clears_the_error_of_an_earlier_attempt(frozen_table: JobTable) -> None:
    # contract: S3
    [lease] = frozen_table.running(error_category="failed", error_class="Old", error_summary="old")
    now = frozen_table.clock.move(seconds=3)
    assert frozen_table.db.run(settle, [ack(lease)]) == [SETTLED]
    row = frozen_table.row(lease.id)
    assert (row.state, row.finished_at, row.lease_expires_at, row.token) == ("succeeded", now, None, lease.token)
    assert (row.error_category, row.error_class, row.error_summary) == (None, None, None)
    assert (row.attempt, row.payload) == (1, "{}")


def test_a_failure_stores_its_error_and_backs_off_from_settlement(frozen_table: JobTable) -> None:
    # contract: R1
    [lease] = frozen_table.running()
    now = frozen_table.clock.move(seconds=50)  # the backoff must not count from the start of this long attempt
    assert frozen_table.db.run(settle, [failed(lease, 2_500, summary="safe")]) == [SETTLED]
    row = frozen_table.row(lease.id)
    assert (row.state, row.run_at, row.finished_at) == ("pending", now + timedelta(seconds=2.5), None)
    assert (row.error_category, row.error_class, row.error_summary) == ("failed", "builtins.Boom", "safe")
    assert (row.attempt, row.lease_expires_at) == (1, None)


def test_the_longest_delays_can_be_written(frozen_table: JobTable) -> None:
    # contract: E6
    one, other = frozen_table.running(2)
    ten_years = timedelta(days=3_650)
    assert frozen_table.db.run(settle, [snooze(one, int(ten_years.total_seconds()) * 1_000), snooze(other, 1)]) == [
        SETTLED,
        SETTLED,
    ]
    assert [row.run_at for row in frozen_table.rows()] == [NOON + ten_years, NOON + timedelta(milliseconds=1)]


def test_the_last_failure_is_dead(frozen_table: JobTable) -> None:
    # contract: R1
    [lease] = frozen_table.running()
    assert frozen_table.db.run(settle, [failed(lease, None)]) == [SETTLED]
    row = frozen_table.row(lease.id)
    assert (row.state, row.error_category, row.finished_at) == ("dead", "failed", NOON)


def test_retry_at_a_past_time_is_due_now(frozen_table: JobTable) -> None:
    # contract: R6
    leases = frozen_table.running(4)
    instants = [
        NOON + timedelta(days=1, microseconds=1),
        NOON - timedelta(days=1),
        datetime(1970, 1, 1, tzinfo=UTC),
        datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC),
    ]
    batch = [
        Settlement(lease.id, lease.token, State.PENDING, "retry", at=at)
        for lease, at in zip(leases, instants, strict=True)
    ]
    assert frozen_table.db.run(settle, batch) == [SETTLED] * 4
    assert [row.run_at for row in frozen_table.rows()] == [instants[0], NOON, NOON, instants[3]]


def test_a_snooze_refunds_the_attempt_and_keeps_the_earlier_error(frozen_table: JobTable) -> None:
    # contract: R6
    [lease] = frozen_table.running(error_category="failed", error_class="Old", error_summary="old")
    assert frozen_table.db.run(settle, [snooze(lease, 60_000)]) == [SETTLED]
    row = frozen_table.row(lease.id)
    assert (row.state, row.attempt, row.run_at) == ("pending", 0, NOON + timedelta(minutes=1))
    assert (row.error_category, row.error_class, row.error_summary) == ("failed", "Old", "old")


def test_a_requeued_job_is_as_it_was_before_the_claim(frozen_table: JobTable) -> None:
    # contract: C3
    [id_] = frozen_table.add(attempt=2, error_category="failed", error_class="Old", error_summary="old")
    before = frozen_table.row(id_)
    [record] = frozen_table.claim()
    frozen_table.clock.move(seconds=1)
    back = decide_settlement(
        Interrupted(), id=id_, token=record.token, attempt=3, max_attempts=5, backoff=Backoff(1, 1)
    )
    assert frozen_table.db.run(settle, [back]) == [SETTLED]
    row = frozen_table.row(id_)
    same = [name for name in row._fields if name not in ("token", "claimed_by", "claimed_at")]
    assert {name: getattr(row, name) for name in same} == {name: getattr(before, name) for name in same}
    assert frozen_table.claim()[0].attempt == 3


def test_a_blocked_record_is_kept_whole_with_its_attempt(frozen_table: JobTable) -> None:
    # contract: S4
    [lease] = frozen_table.running(payload="{not json", key="k")
    one = Settlement(
        lease.id, lease.token, State.BLOCKED, "blocked", refund=True, category=ErrorCategory.CORRUPT_PAYLOAD
    )
    assert frozen_table.db.run(settle, [one]) == [SETTLED]
    row = frozen_table.row(lease.id)
    assert (row.state, row.error_category, row.attempt) == ("blocked", "corrupt_payload", 0)
    assert (row.payload, row.key, row.finished_at) == ("{not json", "k", NOON)


def test_the_tenth_requeue_spends_an_attempt(frozen_table: JobTable) -> None:
    # contract: M6
    [id_] = frozen_table.add(max_attempts=3)
    seen = []
    for _ in range(11):
        [record] = frozen_table.claim()
        back = Settlement(id_, record.token, State.PENDING, "interrupted", refund=True, handed_back=True)
        assert frozen_table.db.run(settle, [back]) == [SETTLED]
        seen.append((record.attempt, frozen_table.row(id_).attempt))
        if len(seen) == 5:  # a job that never started doesn't count as handed back
            [record] = frozen_table.claim()
            frozen_table.db.run(settle, [Settlement(id_, record.token, State.PENDING, "interrupted", refund=True)])
    assert seen == [(1, 0)] * 9 + [(1, 1), (2, 2)]
    # When hand-backs have used up its attempts, the job is dead like any other exhausted job.
    [record] = frozen_table.claim()
    back = Settlement(id_, record.token, State.PENDING, "interrupted", refund=True, handed_back=True)
    assert frozen_table.db.run(settle, [back]) == [SETTLED]
    assert [(exhausted.id, exhausted.state) for exhausted in frozen_table.fail_exhausted()] == [(id_, "dead")]


def test_requeues_in_a_batch_are_counted_per_job(frozen_table: JobTable) -> None:
    # contract: M6
    ninth, tenth = frozen_table.running(handed_back=8)[0], frozen_table.running(handed_back=9)[0]
    batch = [
        Settlement(h.id, h.token, State.PENDING, "interrupted", refund=True, handed_back=True) for h in (ninth, tenth)
    ]
    assert frozen_table.db.run(settle, batch) == [SETTLED, SETTLED]
    assert [(row.attempt, row.handed_back) for row in frozen_table.rows()] == [(0, 9), (1, 10)]


# --- S6: what is stored of an error can always be stored --------------------------------------------------------------


class Nasty(Exception):
    __module__ = "a\0b\ud800" + "m" * 300


def test_no_error_text_can_fail_a_settlement(frozen_table: JobTable) -> None:
    # contract: S6
    errors = [Nasty("secret"), SafeError("a\0b\ud800c"), SafeError("é" * 600), Dead("\U0001f600" * 600), Dead("\0")]
    leases = frozen_table.running(len(errors))
    batch = [
        decide_settlement(Raised(error), id=h.id, token=h.token, attempt=1, max_attempts=5, backoff=Backoff(1, 1))
        for error, h in zip(errors, leases, strict=True)
    ]
    assert frozen_table.db.run(settle, batch) == [SETTLED] * len(errors)
    rows = frozen_table.rows()
    assert rows[0].error_summary is None
    assert len(rows[0].error_class) == 200
    assert "\0" not in rows[0].error_class
    assert rows[1].error_summary == "a\\x00b\\ud800c"
    assert rows[2].error_summary == "é" * 500
    assert rows[3].error_summary == "\U0001f600" * 500
    assert rows[4].error_summary == "\\x00"


# --- L6: set-wise, each on its own ------------------------------------------------------------------------------------


def mixed(leases: list[LeaseRef]) -> list[Settlement]:
    def number(lease: LeaseRef) -> int:
        return leases.index(lease) + 1

    makers = [
        ack,
        lambda lease: failed(lease, number(lease) * 1_000, error_class=f"C{lease.id}"),
        lambda lease: failed(lease, None, summary=f"s{lease.id}"),
        lambda lease: snooze(lease, number(lease) * 10),
        lambda lease: Settlement(lease.id, lease.token, State.PENDING, "retry", at=NOON + timedelta(number(lease))),
        lambda lease: Settlement(lease.id, lease.token, State.SUCCEEDED, "drop"),
        lambda lease: Settlement(lease.id, lease.token, State.CANCELLED, "cancelled", category=ErrorCategory.CANCELLED),
    ]
    return [makers[n % len(makers)](lease) for n, lease in enumerate(leases)]


def test_one_conflict_undoes_no_other_settlement(frozen_table: JobTable) -> None:
    # contract: L6
    leases = frozen_table.running(28)
    stolen, expired, gone = leases[7], leases[8], leases[17]
    frozen_table.change(stolen.id, token="another's")
    frozen_table.change(expired.id, lease_expires_at=NOON)
    frozen_table.change(gone.id, state="dead")
    before = {row.id: row for row in frozen_table.rows()}
    batch = mixed(leases)
    lost = {stolen.id, expired.id, gone.id}
    assert frozen_table.db.run(settle, batch) == [LOST if lease.id in lost else SETTLED for lease in leases]
    for one, row in zip(batch, frozen_table.rows(), strict=True):
        if row.id in lost:
            assert row == before[row.id]
            continue
        assert (row.state, row.lease_expires_at) == (one.state, None)
        if one.outcome in ("snooze", "failed", "retry") and one.state is State.PENDING:
            expected = one.at or NOON + timedelta(milliseconds=one.delay_ms or 0)
            assert row.run_at == expected
        else:
            assert row.finished_at == NOON
        assert row.error_category == one.category
        assert (row.error_class, row.error_summary) == (one.error_class, one.summary)
        assert row.attempt == (0 if one.refund else 1)


def test_a_value_that_differs_at_any_place_in_a_batch_is_kept(frozen_table: JobTable) -> None:
    # contract: L6
    for odd in range(3):
        values = [(9_000, "Odd") if n == odd else (1_000, "Usual") for n in range(3)]
        leases = zip(frozen_table.running(3), values, strict=True)
        frozen_table.db.run(settle, [failed(lease, delay_ms, error_class=name) for lease, (delay_ms, name) in leases])
        stored = [(row.run_at - NOON, row.error_class) for row in frozen_table.rows()[-3:]]
        assert stored == [(timedelta(milliseconds=delay_ms), name) for delay_ms, name in values]


def test_only_held_jobs_get_their_results_and_failed_attempts(frozen_table: JobTable) -> None:
    # contract: L1, L6
    leases = frozen_table.running(7)
    batch = [
        Settlement(
            lease.id, lease.token, State.SUCCEEDED, "succeeded", attachment=Attachment("results", (str(n), 1_000))
        )
        for n, lease in enumerate(leases[:3])
    ]
    batch += [failed(lease, error_class=f"C{n}") for n, lease in enumerate(leases[3:6])]
    for lost in (leases[1], leases[4]):
        frozen_table.change(lost.id, token="another's")

    for table, one in (("rowlock_result", batch[0]), ("rowlock_attempt", batch[3])):
        with failing(sa.Engine, lambda sql, table=table: f"INTO {table}" in sql, KeyError, 1), pytest.raises(KeyError):
            frozen_table.db.run(settle, [one])
    assert set(frozen_table.states()) == {"running"}

    frozen_table.db.run(settle, [*batch, snooze(leases[6], 1)])

    results = sa.select(schema.result.c.job_id, schema.result.c.value)
    failures = sa.select(schema.attempt.c.job_id, schema.attempt.c.error_class)
    assert [
        sorted(frozen_table.db.run(lambda conn, _, query=query: conn.execute(query).all()))
        for query in (results, failures)
    ] == [
        [(leases[0].id, "0"), (leases[2].id, "2")],
        [(leases[3].id, "C0"), (leases[5].id, "C2")],
    ]


def test_cancels_and_sagas_in_a_batch_affect_only_their_own_jobs(frozen_table: JobTable) -> None:
    # contract: L1, L6, O4, U20
    def rejected(lease: LeaseRef) -> Settlement:
        return Settlement(lease.id, lease.token, State.DEAD, "dead", category=ErrorCategory.REJECTED)

    def returned(lease: LeaseRef) -> Settlement:
        return Settlement(lease.id, lease.token, State.SUCCEEDED, "succeeded", yields_to_cancel=True)

    plain, cancelled, completed, lost = frozen_table.running(4)
    saga, lost_saga, retrying_saga, cancelled_saga, completed_saga = frozen_table.running(5, compensation="outstanding")
    late, completed_late = frozen_table.running(2, compensation="past_point")
    asked = [each.id for each in (cancelled, completed, lost, cancelled_saga, completed_saga, late, completed_late)]
    frozen_table.db.run(frozen_table.db.dialect.note_cancels, asked, None)
    for each in (lost, lost_saga):  # another worker has run them, and they wait for a retry
        frozen_table.change(each.id, state="pending", token="another's", lease_expires_at=None)
    expected = {
        failed(plain): (SETTLED, "pending", None),
        failed(cancelled): (SettleResult.CANCELLED, "cancelled", None),
        ack(completed): (SETTLED, "succeeded", None),
        failed(lost): (LOST, "pending", None),
        rejected(saga): (SettleResult.COMPENSATING, "pending", "running"),
        rejected(lost_saga): (LOST, "pending", "outstanding"),
        failed(retrying_saga): (SETTLED, "pending", "outstanding"),
        failed(cancelled_saga): (SettleResult.COMPENSATING, "pending", "running"),
        returned(completed_saga): (SettleResult.COMPENSATING, "pending", "running"),
        failed(late): (SETTLED, "pending", "past_point"),
        returned(completed_late): (SETTLED, "succeeded", None),
    }

    for repeated in (False, True):
        results = zip(frozen_table.db.run(settle, list(expected), repeated=repeated), frozen_table.rows(), strict=True)
        assert [(result, row.state, row.compensation) for result, row in results] == list(expected.values())


def test_results_are_in_the_order_of_the_settlements(frozen_table: JobTable) -> None:
    # contract: L6
    leases = frozen_table.running(9)
    for lease in leases[::3]:
        frozen_table.change(lease.id, token="another's")
    batch = mixed(leases)[::-1]
    assert frozen_table.db.run(settle, batch) == [LOST if n % 3 == 0 else SETTLED for n in range(9)][::-1]


@pytest.mark.parametrize("number", [7, 8, 9, 24, 25, 100])
def test_a_bulk_settlement_affects_only_held_jobs(frozen_table: JobTable, number: int) -> None:
    # contract: L1, L6
    leases = frozen_table.running(number)
    assert frozen_table.db.run(settle, [ack(lease) for lease in leases[: number // 2]]) == [SETTLED] * (number // 2)
    frozen_table.change(leases[-1].id, token="another's")
    frozen_table.change(leases[-2].id, lease_expires_at=NOON)
    before = {row.id: row for row in frozen_table.rows()}
    rest = leases[number // 2 :]
    assert frozen_table.db.run(settle, [ack(lease) for lease in rest]) == [SETTLED] * (len(rest) - 2) + [LOST] * 2
    rows = {row.id: row for row in frozen_table.rows()}
    assert [row.state for row in rows.values()] == ["succeeded"] * (number - 2) + ["running"] * 2
    assert [rows[lease.id] for lease in leases[-2:]] == [before[lease.id] for lease in leases[-2:]]


def test_bulk_settlement_uses_one_statement_per_outcome(frozen_table: JobTable) -> None:
    # contract: L6
    leases = frozen_table.running(150, token="same")
    batch = [
        failed(lease, lease.id, error_class=f"C{lease.id}", summary=f"s{lease.id}") if n % 3 else ack(lease)
        for n, lease in enumerate(leases)
    ]
    with statements(frozen_table.db.engine()) as sent:
        assert frozen_table.db.run(settle, batch) == [SETTLED] * 150
    if not frozen_table.db.dialect.has_server:
        assert sum(statement.startswith("BEGIN") for statement in sent) == 1
        assert sum(statement.startswith("COMMIT") for statement in sent) == 1
    else:
        assert sum(" SET " in statement for statement in sent if not statement.startswith("DO ")) == 2
    for one, row in zip(batch, frozen_table.rows(), strict=True):
        assert (row.state, row.error_class, row.error_summary) == (one.state, one.error_class, one.summary)
        if one.delay_ms is not None:
            assert row.run_at == NOON + timedelta(milliseconds=one.delay_ms)


def test_large_settlements_are_split_into_statements(frozen_table: JobTable) -> None:
    # contract: L6
    leases = frozen_table.running(1_203, token="same")
    frozen_table.change(leases[600].id, token="another's")
    verdicts = frozen_table.db.run(settle, [ack(lease) for lease in leases])
    assert [n for n, verdict in enumerate(verdicts) if verdict is not SETTLED] == [600]
    assert sum(row.state == "succeeded" for row in frozen_table.rows()) == 1_202


@SERVERS
def test_a_row_that_an_operator_holds_delays_only_its_own_settlement(
    frozen_table: JobTable, database: Database
) -> None:
    # contract: L6
    leases = frozen_table.running(14)
    held, lost = leases[3], leases[4]
    frozen_table.change(lost.id, token="another's")
    batch = mixed(leases)
    with Blocker(database) as operator:
        operator.lock_row("rowlock_job", id=held.id)
        verdicts = frozen_table.db.run(settle, batch)
        assert verdicts == [{held.id: BUSY, lost.id: LOST}.get(lease.id, SETTLED) for lease in leases]
        operator.rollback()
    assert frozen_table.row(held.id).state == "running"
    assert frozen_table.db.run(settle_one, batch[3]) is SETTLED
