"""Leases: each condition of ownership, renewal and expiry (L1, L4, L7)."""

import itertools
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any
from unittest.mock import Mock

import pytest
import sqlalchemy as sa

from rowlock.model.attempts.settlement import ErrorCategory, Settlement, State
from rowlock.model.attempts.suspects import Suspicion
from rowlock.store import failed_attempts, schema
from rowlock.store.jobs.cancel_requests import apply_cancels
from rowlock.store.jobs.renew import reclaim_job, renew, renew_one, renew_quickly, verify_leases
from rowlock.store.jobs.rescue import end_leases, rescue
from rowlock.store.jobs.settle import note_outcomes, settle, settle_one
from rowlock.store.types.leases import LeaseRef, SettleResult
from rowlock.store.workers import in_namespace, write_alive
from support.databases import Database
from support.jobtable import LEASE_MS, NOON, JobTable, failing, statements
from support.races import Blocker

pytestmark = pytest.mark.sql("postgresql")

SERVERS = pytest.mark.databases("postgresql", "mariadb", "mysql", reason="L4: SQLite has no row locks")
KINDS = ("succeeded", "retry", "failed", "dead", "blocked", "snooze", "interrupted")
ENDED = ("succeeded", "dead", "blocked", "cancelled")


@pytest.fixture
def frozen_table(migrated_database: Database, bystanders: None) -> Iterator[JobTable]:
    """Add bystanders to each test of this file."""
    with JobTable(migrated_database) as made:
        yield made


# --- every way of acting on a lease -----------------------------------------------------------------------------------


def settlement(kind: str, lease: LeaseRef) -> Settlement:
    kinds: dict[str, Callable[[], Settlement]] = {
        "succeeded": lambda: Settlement(lease.id, lease.token, State.SUCCEEDED, "succeeded"),
        "retry": lambda: Settlement(lease.id, lease.token, State.PENDING, "retry", delay_ms=lease.id % 100 * 1_000),
        "failed": lambda: Settlement(
            lease.id,
            lease.token,
            State.PENDING,
            "failed",
            delay_ms=5_000,
            category=ErrorCategory.FAILED,
            error_class=f"Class{lease.id}",
            summary=f"summary {lease.id}",
        ),
        "dead": lambda: Settlement(lease.id, lease.token, State.DEAD, "dead", category=ErrorCategory.REJECTED),
        "blocked": lambda: Settlement(
            lease.id, lease.token, State.BLOCKED, "blocked", refund=True, category=ErrorCategory.CORRUPT_PAYLOAD
        ),
        "snooze": lambda: Settlement(lease.id, lease.token, State.PENDING, "snooze", delay_ms=10, refund=True),
        "interrupted": lambda: Settlement(
            lease.id, lease.token, State.PENDING, "interrupted", refund=True, handed_back=True
        ),
    }
    return kinds[kind]()


@dataclass(frozen=True)
class Act:
    """An operation of a lease's holder. It returns the ids for which it took effect."""

    name: str
    do: Callable[[JobTable, list[LeaseRef]], set[int]]

    def __call__(self, table: JobTable, leases: list[LeaseRef]) -> set[int]:
        return self.do(table, leases)


def _settling(kind: str) -> Act:
    def do(table: JobTable, leases: list[LeaseRef]) -> set[int]:
        verdicts = table.db.run(settle, [settlement(kind, lease) for lease in leases])
        assert set(verdicts) <= {SettleResult.SETTLED, SettleResult.LOST}
        return {lease.id for lease, verdict in zip(leases, verdicts, strict=True) if verdict is SettleResult.SETTLED}

    return Act(f"settle {kind}", do)


def _settling_one(table: JobTable, leases: list[LeaseRef]) -> set[int]:
    verdicts = {lease.id: table.db.run(settle_one, settlement("failed", lease)) for lease in leases}
    assert set(verdicts.values()) <= {SettleResult.SETTLED, SettleResult.LOST}
    return {id_ for id_, verdict in verdicts.items() if verdict is SettleResult.SETTLED}


def _renewing(table: JobTable, leases: list[LeaseRef]) -> set[int]:
    answer = table.db.run(renew, leases)
    assert not answer.busy
    assert answer.renewed | answer.lost == {lease.id for lease in leases}
    return answer.renewed


ACTS = [
    Act("renew", _renewing),
    Act("renew_quickly", lambda jobs, leases: jobs.db.run(renew_quickly, leases).renewed),
    Act("renew_one", lambda jobs, leases: {lease.id for lease in leases if jobs.db.run(renew_one, lease)}),
    *(_settling(kind) for kind in KINDS),
    Act("settle_one", _settling_one),
    Act("verify", lambda jobs, leases: {h.id for h in leases} - jobs.db.run(verify_leases, [h[:2] for h in leases])),
]


def only_the_good_ones(table: JobTable, act: Act, good: list[LeaseRef], bad: list[LeaseRef]) -> None:
    """Run `act` on a mix of good and bad leases, and assert that it affects only the good ones."""
    before = {row.id: row for row in table.rows([lease.id for lease in good + bad])}
    batch = [lease for pair in zip(bad, good, strict=True) for lease in pair]
    mine = {lease.id for lease in good}
    assert act(table, batch) == mine, act.name
    for row in table.rows(before):
        changed = row.id in mine and act.name != "verify"
        assert (row != before[row.id]) is changed, f"{act.name}: {row} was {before[row.id]}"


# --- L1: id, token, state, unexpired lease ----------------------------------------------------------------------------


@pytest.mark.foundation("Every later write checks id, token, state and lease")
def test_a_wrong_token_is_rejected(frozen_table: JobTable) -> None:
    # contract: L1
    for act in ACTS:
        good, others = frozen_table.running(2), frozen_table.running(2)
        frozen_table.clock.move(seconds=1)
        only_the_good_ones(frozen_table, act, good, [LeaseRef(h.id, "nobody's", LEASE_MS) for h in others])


@pytest.mark.foundation("Every later write checks id, token, state and lease")
def test_the_token_of_another_job_of_the_same_claim_is_rejected(frozen_table: JobTable) -> None:
    # contract: L1
    for act in ACTS:
        good, (first, second) = frozen_table.running(2), frozen_table.running(2)
        frozen_table.clock.move(seconds=1)
        swapped = [LeaseRef(first.id, second.token, LEASE_MS), LeaseRef(second.id, first.token, LEASE_MS)]
        only_the_good_ones(frozen_table, act, good, swapped)


@pytest.mark.foundation("Every later write checks id, token, state and lease")
def test_the_token_of_a_job_that_is_not_running_is_rejected(frozen_table: JobTable) -> None:
    # contract: L1
    for act, state in itertools.product(ACTS, ["pending", *ENDED]):
        good, bad = frozen_table.running(1), frozen_table.running(1)
        frozen_table.change(bad[0].id, state=state)  # the token and the deadline stay valid
        frozen_table.clock.move(seconds=1)
        only_the_good_ones(frozen_table, act, good, bad)


@pytest.mark.parametrize("late", [timedelta(0), timedelta(microseconds=1), timedelta(hours=1)])
@pytest.mark.foundation("Every later write checks id, token, state and lease")
def test_a_lease_that_ends_now_or_earlier_is_rejected(frozen_table: JobTable, late: timedelta) -> None:
    # contract: L1
    for act in ACTS:
        good = frozen_table.running(1, lease=late + timedelta(seconds=30, microseconds=1))
        bad = frozen_table.running(1, lease=timedelta(seconds=30))
        frozen_table.clock.move(seconds=30)
        frozen_table.clock.time += late
        only_the_good_ones(frozen_table, act, good, bad)


def test_a_lease_includes_its_last_microsecond(frozen_table: JobTable) -> None:
    # contract: L1
    for act in ACTS:
        [lease] = frozen_table.running(1, lease=timedelta(microseconds=1))
        assert act(frozen_table, [lease]) == {lease.id}


def test_an_unknown_id_is_rejected(frozen_table: JobTable) -> None:
    # contract: L1
    for act in ACTS:
        good = frozen_table.running(1)
        frozen_table.clock.move(seconds=1)
        only_the_good_ones(frozen_table, act, good, [LeaseRef(good[0].id + 1_000, good[0].token, LEASE_MS)])


# --- L1: the token stays ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("singly", [False, True])
def test_a_repeated_settlement_recognises_its_own_effect(frozen_table: JobTable, singly: bool) -> None:
    # contract: L1
    def write(one: Settlement, repeated: bool) -> SettleResult:
        if singly:
            return frozen_table.db.run(settle_one, one, repeated=repeated)
        return frozen_table.db.run(settle, [one], repeated=repeated)[0]

    for kind in KINDS:
        [lease] = frozen_table.running(1)
        one = settlement(kind, lease)
        assert write(one, repeated=False) is SettleResult.SETTLED
        settled = frozen_table.row(lease.id)
        assert settled.token == lease.token
        frozen_table.clock.move(hours=1)
        assert write(one, repeated=True) is SettleResult.SETTLED
        assert write(one, repeated=False) is SettleResult.LOST  # a first write needs a lease that is still held
        assert frozen_table.row(lease.id) == settled


def test_a_retried_settlement_does_not_mistake_another_attempts_for_its_own(frozen_table: JobTable) -> None:
    # contract: L1
    frozen_table.add()
    [first] = frozen_table.claim(1, lease_ms=1_000)
    frozen_table.clock.move(seconds=2)
    frozen_table.rescue()
    own = Settlement(first.id, first.token, State.PENDING, "retry", delay_ms=0)
    # The rescue requeued the job and cleared its token, so the settlement can't take it for its own work.
    assert frozen_table.db.run(settle, [own], repeated=True) == [SettleResult.LOST]
    [second] = frozen_table.claim(1)
    assert frozen_table.db.run(settle, [own], repeated=True) == [SettleResult.LOST]
    frozen_table.db.run(settle, [Settlement(second.id, second.token, State.SUCCEEDED, "succeeded")])
    before = frozen_table.row(first.id)
    assert frozen_table.db.run(settle, [own], repeated=True) == [SettleResult.LOST]
    assert frozen_table.db.run(settle_one, own, repeated=True) is SettleResult.LOST
    assert frozen_table.row(first.id) == before


def test_a_repeated_settlement_that_came_too_late_is_lost(frozen_table: JobTable) -> None:
    # contract: L1
    [lease] = frozen_table.running(lease=timedelta(seconds=5))
    frozen_table.clock.move(seconds=5)
    assert frozen_table.db.run(settle, [settlement("succeeded", lease)], repeated=True) == [SettleResult.LOST]
    assert frozen_table.db.run(settle_one, settlement("succeeded", lease), repeated=True) is SettleResult.LOST
    assert frozen_table.row(lease.id).state == "running"


def test_a_repeated_batch_settles_what_the_first_try_did_not(frozen_table: JobTable) -> None:
    # contract: L1
    done, open_, lost = frozen_table.running(3)
    batch = [settlement("succeeded", lease) for lease in (done, open_, lost)]
    frozen_table.db.run(settle, batch[:1])
    frozen_table.change(lost.id, token="another's")
    assert frozen_table.db.run(settle, batch, repeated=True) == [
        SettleResult.SETTLED,
        SettleResult.SETTLED,
        SettleResult.LOST,
    ]
    assert [row.state for row in frozen_table.rows()] == ["succeeded", "succeeded", "running"]


# --- the late holder --------------------------------------------------------------------------------------------------


def test_a_stale_holder_cannot_affect_the_next_holder(frozen_table: JobTable) -> None:
    # contract: L1
    for n, act in enumerate(ACTS):
        queue = f"queue {n}"
        frozen_table.add(queue=queue)
        [late] = frozen_table.claim(1, queue=queue, lease_ms=1_000)
        frozen_table.clock.move(seconds=1)
        assert late.id in {record.id for record in frozen_table.rescue()}
        [present] = frozen_table.claim(1, queue=queue)
        before = frozen_table.row(late.id)
        assert act(frozen_table, [LeaseRef(late.id, late.token, LEASE_MS)]) == set(), act.name
        assert frozen_table.row(late.id) == before
        assert act(frozen_table, [LeaseRef(present.id, present.token, LEASE_MS)]) == {present.id}, act.name


# --- L4: renewal ------------------------------------------------------------------------------------------------------


@pytest.mark.core
def test_renewal_moves_each_deadline_by_its_own_lease_from_now(frozen_table: JobTable) -> None:
    # contract: L4
    leases = [LeaseRef(lease.id, lease.token, 1_000 * n) for n, lease in enumerate(frozen_table.running(5), 1)]
    now = frozen_table.clock.move(seconds=59)
    answer = frozen_table.db.run(renew, leases)
    assert (answer.renewed, answer.lost, answer.busy) == ({lease.id for lease in leases}, set(), set())
    assert [row.lease_expires_at - now for row in frozen_table.rows()] == [timedelta(seconds=n) for n in range(1, 6)]
    assert frozen_table.db.run(renew_one, leases[0]._replace(lease_ms=7_000))
    assert frozen_table.row(leases[0].id).lease_expires_at == now + timedelta(seconds=7)
    row = frozen_table.row(leases[0].id)
    assert (row.state, row.attempt, row.token) == ("running", 1, leases[0].token)


def test_any_number_is_renewed_at_once(frozen_table: JobTable) -> None:
    # contract: L4
    leases = frozen_table.running(1_100, token="same")
    frozen_table.change(leases[-1].id, token="other")
    frozen_table.clock.move(seconds=30)
    answer = frozen_table.db.run(renew, leases)
    assert len(answer.renewed) == 1_099
    assert answer.lost == {leases[-1].id}
    assert frozen_table.db.run(verify_leases, [lease[:2] for lease in leases]) == {leases[-1].id}


@SERVERS
@pytest.mark.core
def test_a_row_that_an_operator_holds_delays_only_its_own_renewal(frozen_table: JobTable, database: Database) -> None:
    # contract: L4
    held, *free = frozen_table.running(4)
    [lost] = frozen_table.running(1)
    frozen_table.change(lost.id, token="another's")
    now = frozen_table.clock.move(seconds=30)
    with Blocker(database) as operator:
        operator.lock_row("rowlock_job", id=held.id)
        answer = frozen_table.db.run(renew, [held, *free, lost])
        assert (answer.renewed, answer.lost, answer.busy) == ({lease.id for lease in free}, {lost.id}, {held.id})
        assert frozen_table.db.run(verify_leases, [held[:2]]) == set()
        assert frozen_table.db.run(reclaim_job, Mock(id=held.id), "tester:1") is None
        operator.rollback()
    assert {row.lease_expires_at for row in frozen_table.rows([lease.id for lease in free])} == {
        now + timedelta(milliseconds=LEASE_MS)
    }
    assert frozen_table.db.run(renew, [held]).renewed == {held.id}


# --- L7: expired leases -----------------------------------------------------------------------------------------------


@pytest.mark.sql
def test_an_expired_record_is_claimed_again_with_a_new_token(frozen_table: JobTable) -> None:
    # contract: L7
    [id_] = frozen_table.add(max_attempts=3, key="k")
    run_at, tokens = frozen_table.row(id_).run_at, set[str]()
    for attempt in (1, 2, 3):
        [record] = frozen_table.claim(1)
        tokens.add(record.token)
        assert (record.id, record.attempt) == (id_, attempt)
        assert frozen_table.claim(1) == []
        frozen_table.clock.move(seconds=59, milliseconds=999)
        assert frozen_table.rescue() == []
        frozen_table.clock.move(milliseconds=1)  # a lease has expired at the instant of its deadline
        [rescued] = frozen_table.rescue()
        assert (rescued.id, rescued.job, rescued.queue, rescued.attempt) == (id_, "a", "default", attempt)
        assert frozen_table.row(id_).run_at == run_at
    row = frozen_table.row(id_)
    assert (row.state, row.attempt, row.error_category) == ("dead", 3, "attempts_exhausted")
    assert (row.finished_at, row.lease_expires_at) == (frozen_table.clock.now(), None)
    assert (rescued.state, rescued.category) == ("dead", "attempts_exhausted")
    assert len(tokens) == 3
    assert frozen_table.claim(1) == []


@pytest.mark.core
def test_one_rescue_treats_each_job_by_its_own_attempts_and_crashes(frozen_table: JobTable) -> None:
    # contract: L7, K2
    over = timedelta(0)
    [again] = frozen_table.running(lease=over, queue="again")
    frozen_table.rescue()
    [token] = [record.token for record in frozen_table.claim(queue="again", lease_ms=1_000)]
    frozen_table.clock.move(seconds=1)
    first, last_chance, spent = (frozen_table.running(lease=over, max_attempts=n, queue=f"q{n}")[0] for n in (5, 2, 1))
    [alive] = frozen_table.running(lease=timedelta(microseconds=1), max_attempts=1)

    moved = frozen_table.another().run(rescue)

    assert {(each.id, each.queue, each.attempt, each.state, each.token) for each in moved} == {
        (again.id, "again", 2, "pending", token),
        (first.id, "q5", 1, "pending", first.token),
        (last_chance.id, "q2", 1, "pending", last_chance.token),
        (spent.id, "q1", 1, "dead", spent.token),
    }
    assert [(row.state, row.suspicion, row.token) for row in frozen_table.rows()] == [
        ("pending", Suspicion.ISOLATED, None),
        ("pending", Suspicion.SHARED, None),
        ("pending", Suspicion.ISOLATED, None),
        ("dead", Suspicion.NONE, None),
        ("running", Suspicion.NONE, alive.token),
    ]
    history = [frozen_table.db.run(failed_attempts.last_of, each.id, 5) for each in (again, spent, alive)]
    assert [[each.attempt_id for each in of_job] for of_job in history] == [[token, again.token], [spent.token], []]

    frozen_table.clock.move(seconds=1)
    frozen_table.change(alive.id, max_attempts=2)
    assert [each.id for each in frozen_table.db.run(rescue, crashed=False)] == [alive.id]
    assert frozen_table.row(alive.id).suspicion == Suspicion.NONE


def marking(*leases: LeaseRef) -> list[LeaseRef]:
    return [lease._replace(in_shutdown=True) for lease in leases]


@pytest.mark.core
@pytest.mark.parametrize("act", ACTS[:3], ids=lambda act: act.name)
def test_a_rescue_refunds_the_jobs_that_a_renewal_has_marked(frozen_table: JobTable, act: Act) -> None:
    # contract: M6, L1
    free, crashed, stale = frozen_table.running(3, max_attempts=1, handed_back=8, suspicion=1)
    [worn] = frozen_table.running(max_attempts=1, handed_back=9)
    assert act(frozen_table, marking(free)) == {free.id}
    batch = [free, crashed, *marking(worn, stale._replace(token="earlier"))]
    assert act(frozen_table, batch) == {free.id, crashed.id, worn.id}
    assert [row.in_shutdown for row in frozen_table.rows()] == [1, None, None, 1]
    assert not frozen_table.rescue()
    frozen_table.clock.move(minutes=5)
    assert {(each.id, each.attempt, each.outcome) for each in frozen_table.rescue()} == {
        (free.id, 1, "interrupted"),
        (crashed.id, 1, None),
        (stale.id, 1, None),
        (worn.id, 1, "interrupted"),
    }
    ends = [(row.state, row.attempt, row.suspicion, row.in_shutdown) for row in frozen_table.rows()]
    assert ends == [("pending", 0, 0, None), *[("dead", 1, 0, None)] * 3]
    stored = [frozen_table.db.run(failed_attempts.last_of, each.id, 5) for each in (free, crashed, worn)]
    assert [(each.attempt, each.outcome) for [each] in stored] == [(1, "interrupted"), (1, "lost"), (1, "interrupted")]


def test_only_a_renewal_in_a_shutdown_names_the_mark(frozen_table: JobTable, monkeypatch: pytest.MonkeyPatch) -> None:
    # contract: M6
    leases, update = frozen_table.running(2), Mock(return_value=set())
    monkeypatch.setattr(type(frozen_table.db.dialect), "fenced_update", update)
    frozen_table.db.run(renew, leases)
    frozen_table.db.run(renew, marking(*leases))
    usual, in_shutdown = (call.args[2].assignments for call in update.call_args_list)
    assert usual == f"lease_expires_at = {frozen_table.db.dialect.plus_ms('{now}', '{lease_ms}')}"
    assert "in_shutdown" in in_shutdown


@pytest.mark.parametrize("kind", ["interrupted", "failed"])
def test_a_rescue_sends_as_many_statements_for_many_hand_backs_as_for_one(frozen_table: JobTable, kind: str) -> None:
    # contract: M6
    counts = []
    for number in (1, 30):
        leases = frozen_table.running(number)
        frozen_table.db.run(renew, marking(*leases))  # a stored failure replaces the mark
        frozen_table.db.run(note_outcomes, [settlement(kind, lease) for lease in leases], 1_000)
        frozen_table.clock.move(seconds=1)
        with statements(frozen_table.db.engine()) as sent:
            assert [each.outcome for each in frozen_table.rescue()] == [kind] * number
        counts.append(len(sent))
    assert 0 < counts[1] <= counts[0]
    assert {(row.state, row.attempt) for row in frozen_table.rows()} == {("pending", int(kind == "failed"))}


def test_a_cancel_after_a_hand_back_stores_the_attempt_as_interrupted(frozen_table: JobTable) -> None:
    # contract: M6, O4
    handed_back, crashed = leases = frozen_table.running(2)
    frozen_table.db.run(note_outcomes, [settlement("interrupted", handed_back)], 1_000)
    frozen_table.db.run(frozen_table.db.dialect.note_cancels, [handed_back.id, crashed.id], None)
    frozen_table.clock.move(minutes=5)
    frozen_table.db.run(apply_cancels)
    assert [(row.state, row.attempt) for row in frozen_table.rows()] == [("cancelled", 0), ("cancelled", 1)]
    stored = [frozen_table.db.run(failed_attempts.last_of, each.id, 5) for each in leases]
    assert [each.outcome for [each] in stored] == ["interrupted", "lost"]


def test_any_worker_rescues_unknown_jobs(frozen_table: JobTable) -> None:
    # contract: K2
    unknown = frozen_table.running(2, job="gone", queue="nobody's", lease=timedelta(seconds=-1))
    fresh = frozen_table.running(2, job="gone")
    assert {record.id for record in frozen_table.rescue()} == {lease.id for lease in unknown}
    assert {row.state for row in frozen_table.rows([lease.id for lease in fresh])} == {"running"}


def test_rescue_goes_in_bounded_steps_the_oldest_first(frozen_table: JobTable) -> None:
    # contract: L7
    def expired(seconds: int) -> int:
        return frozen_table.running(1, lease=timedelta(seconds=-seconds))[0].id

    ids = [expired(seconds) for seconds in (1, 5, 3, 2, 4)]
    rounds = [{record.id for record in frozen_table.rescue(limit=2)} for _ in range(4)]
    assert rounds == [{ids[1], ids[4]}, {ids[2], ids[3]}, {ids[0]}, set()]


@SERVERS
@pytest.mark.parametrize("change", ["renewed", "settled", "taken"])
def test_rescue_leaves_alone_what_changed_since_it_was_read(
    frozen_table: JobTable, database: Database, change: str
) -> None:
    # contract: L1
    held, free = frozen_table.running(2, lease=timedelta(seconds=-1))
    later: datetime = NOON + timedelta(hours=1)
    changes = {
        "renewed": "lease_expires_at = :later",
        "settled": "state = 'succeeded', finished_at = run_at, lease_expires_at = NULL",
        "taken": "token = 'new', lease_expires_at = :later",
    }[change]
    with Blocker(database) as holder:
        values = {"later": frozen_table.db.dialect.to_db(later)} if ":later" in changes else {}
        holder.execute(f"UPDATE rowlock_job SET {changes} WHERE id = :id", id=held.id, **values)
        assert [record.id for record in frozen_table.rescue()] == [free.id]
        holder.commit()
    before = frozen_table.row(held.id)
    assert frozen_table.rescue() == []
    assert frozen_table.row(held.id) == before


@contextmanager
def just_before(table: JobTable, words: str, change: Callable[[], object]) -> Iterator[list[str]]:
    """Call `change` just before the store's first statement that contains `words`."""
    seen: list[str] = []

    def look(_connection: Any, _cursor: Any, statement: str, *_: Any) -> None:
        if words in statement and not seen:
            seen.append(statement)
            change()

    engine = table.db.engine()
    sa.event.listen(engine, "before_cursor_execute", look)
    try:
        yield seen
    finally:
        sa.event.remove(engine, "before_cursor_execute", look)


@pytest.mark.parametrize("step", ["rescue", "fail_exhausted"])
def test_cleanup_rechecks_rows_after_locking_them(frozen_table: JobTable, engine: sa.Engine, step: str) -> None:
    # contract: L1
    if step == "rescue":
        changed, same = (lease.id for lease in frozen_table.running(2, lease=timedelta(seconds=-1)))
        new = {"lease_expires_at": NOON + timedelta(seconds=30)}
    else:
        changed, same = frozen_table.add(2, attempt=5, max_attempts=5)
        new = {"attempt": 0}

    def change() -> None:
        with engine.begin() as connection:
            connection.execute(schema.job.update().where(schema.job.c.id == changed).values(**new))

    words = "FOR UPDATE" if frozen_table.db.dialect.has_server else "BEGIN IMMEDIATE"
    with just_before(frozen_table, words, change) as seen:
        moved = frozen_table.rescue() if step == "rescue" else frozen_table.fail_exhausted()
    assert len(seen) == 1
    assert [record.id for record in moved] == [same]
    assert frozen_table.row(changed).state == ("running" if step == "rescue" else "pending")


def test_only_a_dead_workers_leases_are_expired_early(frozen_table: JobTable) -> None:
    # contract: K1, C4, L1
    dead, taken_over, second = frozen_table.running(3, claimed_by="host:1-a")
    [third] = frozen_table.running(claimed_by="host:9-z")
    other = frozen_table.running(1, claimed_by="host:1-b")[0]
    with just_before(
        frozen_table, "UPDATE rowlock_job", lambda: frozen_table.change(taken_over.id, claimed_by="host:2-c")
    ) as seen:
        frozen_table.db.run(end_leases, ["host:1-a", "host:9-z"])
    assert seen
    assert {record.id for record in frozen_table.rescue()} == {dead.id, second.id, third.id}
    assert {row.state for row in frozen_table.rows([taken_over.id, other.id])} == {"running"}


@pytest.mark.sql
def test_a_dead_worker_stays_listed_until_its_leases_have_ended(frozen_table: JobTable) -> None:
    # contract: K9
    [lease] = frozen_table.running(claimed_by="host:1-a")
    frozen_table.db.run(write_alive, "host:1-a", "1", {}, "here")
    with failing(sa.Engine, lambda sql: "UPDATE rowlock_job" in sql, KeyError, 1), pytest.raises(KeyError):
        frozen_table.db.run(end_leases, ["host:1-a"])
    frozen_table.db.run(end_leases, frozen_table.db.run(in_namespace, "here"))  # as the next worker does
    assert ([record.id for record in frozen_table.rescue()], frozen_table.db.run(in_namespace, "here")) == (
        [lease.id],
        [],
    )
