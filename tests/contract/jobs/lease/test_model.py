"""Model-based test of job states under any sequence of operations (L1, E4, C2, S3).

The store and support/model.py run the same steps and are compared after each. Old tokens are reused, which
simulates holders that crash and return late.
"""

import copy
import itertools
import sys
from collections.abc import Callable
from contextlib import ExitStack, suppress
from datetime import timedelta
from typing import Any, NamedTuple
from unittest.mock import Mock

import msgspec
import pytest
import sqlalchemy as sa
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

from rowlock import Backoff, JobGroup
from rowlock.errors import InvalidState, KeyTaken
from rowlock.features.steps import compensating
from rowlock.model.attempts.outcomes import Ack, Dead, Drop, Retry, Snooze, Waits
from rowlock.model.attempts.settlement import (
    AttemptOutcome,
    Blocked,
    Cancelled,
    ErrorCategory,
    Interrupted,
    Raised,
    Returned,
    TimedOut,
    decide_settlement,
)
from rowlock.model.jobs.enqueue_options import EnqueueRequest
from rowlock.store import schema
from rowlock.store.admin import bulk
from rowlock.store.admin.cancel import cancel_one
from rowlock.store.admin.replay import Purge, Replay
from rowlock.store.admin.runnable import ReplayRunnable
from rowlock.store.admin.update import Prioritize, RunNow, Update
from rowlock.store.connections import operation
from rowlock.store.connections.database import Database as Store
from rowlock.store.jobs import transitions
from rowlock.store.jobs.cancel_requests import apply_cancels
from rowlock.store.jobs.claim import claim
from rowlock.store.jobs.enqueue import enqueue
from rowlock.store.jobs.expiry import cancel_expired
from rowlock.store.jobs.own_cancels import separate_caller
from rowlock.store.jobs.renew import reclaim_job, renew, renew_one, valid_leases
from rowlock.store.jobs.settle import settle, settle_one
from rowlock.store.jobs.transitions import Transition
from rowlock.store.types.claims import ClaimScope
from rowlock.store.types.leases import LeaseRef
from rowlock.store.types.versions import JobVersion, KnownJob, VersionSet
from support.jobtable import FINGERPRINT, NOON, JobTable
from support.model import BACKOFF_CAP_MS, BACKOFF_MS, DEADLINE, MS, Model, Record
from support.races import Blocker

pytestmark = pytest.mark.sql("postgresql")

LEASES = {"a": 1_000, "b": 2_500}
PROGRAM = {JobVersion(job, FINGERPRINT): KnownJob((job,), None) for job in LEASES}
BACKOFF = Backoff(BACKOFF_MS / 1_000, BACKOFF_CAP_MS / 1_000)
COLUMNS = (
    *("id", "job", "key", "priority", "run_at", "max_attempts", "state", "attempt", "handed_back", "lease_expires_at"),
    *("token", "error_category", "finished_at", "suspicion", "compensation", "hold", "expires_at", "checkpoint_at"),
    "in_shutdown",
)

KINDS = (
    *("succeeded", "drop", "failed", "timed_out", "retry", "retry_at", "dead", "snooze", "interrupted", "handed_back"),
    *("cancelled", "unknown_job", "schema_mismatch", "corrupt_payload", "children", "abandoned"),
)
ACTIVE, STOPPED = ("pending", "running"), ("dead", "blocked")
OPERATIONS: dict[str, tuple[tuple[str, ...], Callable[[Store, int], Any]]] = {
    "cancel": (ACTIVE, cancel_one),
    "force_cancel": (ACTIVE, lambda db, id_: cancel_one(db, id_, force=True)),
    "replay_runnable": (("blocked",), lambda db, id_: bulk.change_one(ReplayRunnable(db, PROGRAM), id_)),
    "replay": (("dead", "cancelled"), lambda db, id_: bulk.change_one(Replay(db, PROGRAM), id_)),
    "restart": (("dead", "cancelled"), lambda db, id_: bulk.change_one(Replay(db, PROGRAM, restart=True), id_)),
    "force_restart": (STOPPED, lambda db, id_: bulk.change_one(Replay(db, PROGRAM, restart=True, force=True), id_)),
    "purge": (STOPPED, lambda db, id_: bulk.change_one(Purge(db), id_)),
    "force_purge": (STOPPED, lambda db, id_: bulk.change_one(Purge(db, force=True), id_)),
    "run_now": (("pending",), lambda db, id_: bulk.change_one(RunNow(db), id_)),
    "prioritize": (("pending",), lambda db, id_: bulk.change_one(Prioritize(db, 7), id_)),
    "set_priority": (("pending",), lambda db, id_: bulk.change_one(Update(db, priority=7), id_)),
}
"""What operators do, by the name of the model's method, with the states in which it usually applies."""


def applying(*chosen: Transition, **columns: object) -> Callable[..., object]:
    return lambda conn, db, id_: [each.apply(conn, db, [id_], **columns) for each in chosen]


CHANGES: dict[str, Callable[..., object]] = {
    "add_compensation": applying(transitions.SAVE_COMPENSATIONS, compensation="outstanding"),
    "drop_compensation": applying(transitions.SAVE_COMPENSATIONS, compensation=None),
    "pass_point": applying(transitions.PASS_POINT),
    "continue_as_new": applying(transitions.CONTINUE_AS_NEW),
    "set_deadline": applying(transitions.SET_DEADLINE, expires_at=NOON + timedelta(microseconds=DEADLINE)),
    "postpone_deadline": applying(transitions.POSTPONE_DEADLINE, expires_at=NOON + timedelta(microseconds=DEADLINE)),
    "wake": applying(transitions.WAKE),
    "finish_compensating": lambda conn, db, id_: compensating.advance(conn, db, id_, Replay(db, PROGRAM)),
    "halt": lambda conn, db, id_: compensating.halt(conn, db, id_, "its refund is dead"),
    "close_child": applying(transitions.CLOSE_CHILD, transitions.CLOSE_BLOCKED_CHILD),
    "debounce": applying(transitions.DEBOUNCE, hold="debounce"),
    "release": applying(transitions.RELEASE),
    "park": applying(transitions.PARK, wait_key=""),
    "inherit_error": applying(transitions.INHERIT_ERROR, error_category="retried"),
    "end_lease": applying(transitions.END_LEASE, claimed_by="tester:1"),
}
"""What features do to a job, by the name of the model's method."""
some = st.integers(0, 11)  # an index into the existing records or holders, newest first
seldom = st.sampled_from([False, False, False, True])
doors = st.sampled_from(["own", "joined", "rolled back"])
waits = st.sampled_from([1, 500, 1_000, 2_500])
kinds = st.sampled_from(KINDS)
keys = st.sampled_from([None, "k", "K", "l"])
asked = st.tuples(keys, st.sampled_from([5, 100]), st.sampled_from([None, 1_000, -1_000]))


class Holder(NamedTuple):
    """A worker that has claimed a record. It may have lost the lease since."""

    id: int
    token: str
    attempt: int
    most: int
    lease_ms: int


def end_of(kind: str, wait_ms: int, machine: Machine) -> AttemptOutcome:
    ends: dict[str, Any] = {
        "succeeded": lambda: Returned(Ack()),
        "drop": lambda: Returned(Drop()),
        "failed": lambda: Raised(ValueError("no")),
        "timed_out": TimedOut,
        "retry": lambda: Returned(Retry(delay=wait_ms / 1_000)),
        "retry_at": lambda: Returned(Retry(run_at=machine.clock.time + timedelta(milliseconds=wait_ms))),
        "dead": lambda: Raised(Dead("given up")),
        "snooze": lambda: Returned(Snooze(wait_ms / 1_000)),
        "interrupted": Interrupted,
        "handed_back": lambda: Interrupted(started=True),
        "cancelled": Cancelled,
        "children": lambda: Returned(Waits(None, "its children")),
        "abandoned": lambda: TimedOut(abandoned=True),
    }
    return ends[kind]() if kind in ends else Blocked(ErrorCategory(kind))


class Machine(RuleBasedStateMachine):
    def __init__(self, table: JobTable, other: Store, engine: sa.Engine) -> None:
        super().__init__()
        self.table, self.engine, self.clock = table, engine, table.clock
        self.stores = [table.db, other]
        self.turn = 0
        self.clock.time = NOON
        self.model = Model()
        self.holders: list[Holder] = []
        self.tokens: set[str] = set()
        self.operator = ExitStack()
        with engine.begin() as connection:
            for name in ("rowlock_job", "rowlock_cancel", "rowlock_audit"):
                connection.exec_driver_sql(f"DELETE FROM {name}")

    @property
    def db(self) -> Store:
        """Alternate between two stores, which stand for two processes."""
        self.turn += 1
        return self.stores[self.turn % 2]

    def pick(self, number: int, *states: str) -> int | None:
        """Return the id of the nth newest record in these states, or None if there is none."""
        ids = [id_ for id_, each in self.model.records.items() if not states or each.state in states]
        return sorted(ids)[-1 - number % len(ids)] if ids else None

    def holders_of(self, numbers: list[int]) -> list[Holder]:
        """Pick a current holder for each even number, and any holder for each odd one, at most one for each record."""
        now = [holder for holder in self.holders if self.model.owns(holder.id, holder.token)]
        among = [self.holders if number % 2 or not now else now for number in numbers]
        picked = [group[-1 - number // 2 % len(group)] for group, number in zip(among, numbers, strict=True)]
        return list({holder.id: holder for holder in picked}.values())

    @initialize(items=st.lists(asked, min_size=3, max_size=5), most=st.integers(2, 4), claimed=st.integers(1, 4))
    def begin(self, items: list[Any], most: int, claimed: int) -> None:
        self.enqueue("a", items, most, "own")
        self.enqueue("b", items, most, "own")
        self._to(1_000 * MS)
        self.claim("ab", claimed)
        self.become_saga(0, "add_compensation")

    # --- enqueueing -------------------------------------------------------------------------------------------------

    @rule(job=st.sampled_from("ab"), items=st.lists(asked, min_size=1, max_size=3), most=st.integers(1, 3), door=doors)
    def enqueue(self, job: str, items: list[Any], most: int, door: str) -> None:
        declared, db = JobGroup().declare(job, max_attempts=most, timeout=1), self.db
        requests = [self._request(n, most, *item) for n, item in enumerate(items)]
        if door == "own":
            answers = operation.run(db, lambda: enqueue(db, {declared: requests}))[declared]
        else:
            with self.engine.connect() as caller:
                answers = operation.run(db, lambda: enqueue(db, {declared: requests}), caller)[declared]
                caller.commit() if door == "joined" else caller.rollback()
        before = self.model.records
        if door == "rolled back":
            self.model.records = dict(before)
        for (key, priority, wait_ms), answer in zip(items, answers, strict=True):
            there = self.model.active(job, key)
            assert answer.created is (there is None)
            if there is not None:
                assert (answer.id, answer.state) == (there, self.model.records[there].state)
                continue
            assert answer.id not in self.model.records
            due = self.model.now + max(wait_ms or 0, 0) * MS
            self.model.records[answer.id] = Record(job, key, priority, due, most)
        if door == "rolled back":
            self.model.records = before

    def _request(self, n: int, most: int, key: str | None, priority: int, wait_ms: int | None) -> EnqueueRequest:
        options = {"key": key, "priority": priority, "queue": "default", "max_attempts": most, "timeout_ms": 1_000}
        if wait_ms is None or (wait_ms > 0 and n % 2):
            options["delay_ms"] = wait_ms
        else:
            options["run_at"] = self.clock.time + timedelta(milliseconds=wait_ms)
        return EnqueueRequest(payload="{}", fingerprint=FINGERPRINT, **options)

    # --- holding ----------------------------------------------------------------------------------------------------

    @rule(known=st.sampled_from(["a", "b", "ab"]), limit=st.integers(1, 4))
    def claim(self, known: str, limit: int) -> None:
        scope = ClaimScope("default", VersionSet({(job, FINGERPRINT): LEASES[job] for job in known}), "tester:1")
        claimed = self.db.run(claim, scope, limit)
        wanted = self.model.claimable(known)[:limit]
        if self.model.locked:  # locked rows can shorten the batch, but never reorder it
            assert bool(claimed) is bool(wanted)
            wanted = wanted[: len(claimed)]
        assert [record.id for record in claimed] == wanted
        for record in claimed:
            assert record.token not in self.tokens
            self.tokens.add(record.token)
            self.model.claim(record.id, record.token, LEASES[record.job])
            row = self.model.records[record.id]
            assert bool(record.cancelled) is (record.id in self.model.asked)
            assert (record.attempt, record.max_attempts, record.key) == (row.attempt, row.most, row.key)
            self.holders.append(Holder(record.id, record.token, row.attempt, row.most, record.lease_ms))

    @precondition(lambda self: self.holders)
    @rule(numbers=st.lists(some, min_size=1, max_size=4), crossed=seldom, marks=seldom)
    def renew(self, numbers: list[int], crossed: bool, marks: bool) -> None:
        holders = enumerate(self.holders_of(numbers))
        leases = [LeaseRef(h.id, h.token, h.lease_ms, marks and n % 2 == 0) for n, h in holders]
        if crossed:  # pair each id with another job's token
            leases = [LeaseRef(h.id, leases[n - 1].token, h.lease_ms) for n, h in enumerate(leases)]
        if len(leases) == 1 and leases[0].id not in self.model.locked:
            assert self.db.run(renew_one, leases[0]) is (self.model.renew(*leases[0]) == "renewed")
            return
        answer = self.db.run(renew, leases)
        said = {id_: name for name, ids in answer._asdict().items() for id_ in ids}
        assert said == {each.id: self.model.renew(*each) for each in leases}

    @precondition(lambda self: self.holders)
    @rule(ends=st.lists(st.tuples(some, kinds, waits), min_size=1, max_size=4), crossed=seldom, repeated=st.booleans())
    def settle(self, ends: list[tuple[int, str, int]], crossed: bool, repeated: bool) -> None:
        holders = self.holders_of([number for number, _, _ in ends])
        tokens = [holders[n - 1].token if crossed else holder.token for n, holder in enumerate(holders)]
        said = [(h.id, token, kind, wait) for h, token, (_, kind, wait) in zip(holders, tokens, ends, strict=False)]
        settlements = [
            decide_settlement(
                end_of(kind, wait, self),
                id=id_,
                token=token,
                attempt=holder.attempt,
                max_attempts=holder.most,
                backoff=BACKOFF,
            )
            for holder, (id_, token, kind, wait) in zip(holders, said, strict=True)
        ]
        settlements = [
            msgspec.structs.replace(each, abandoned=kind == "abandoned")
            for each, (_, _, kind, _) in zip(settlements, said, strict=True)
        ]
        if len(said) == 1 and said[0][0] not in self.model.locked:
            verdicts = [self.db.run(settle_one, settlements[0], repeated=repeated)]
        else:
            verdicts = self.db.run(settle, settlements, repeated=repeated)
        assert verdicts == [self.model.settle(*each, repeated=repeated) for each in said]

    # --- clean-up and operators -------------------------------------------------------------------------------------

    @rule()
    def rescue(self) -> None:
        assert {record.id: record.state for record in self.table.rescue()} == self.model.rescue()

    @rule()
    def fail_exhausted(self) -> None:
        assert {record.id: record.state for record in self.table.fail_exhausted()} == self.model.fail_exhausted()

    @rule()
    def carry_out(self) -> None:
        assert {record.id for record in self.db.run(apply_cancels).records} == self.model.carry_out()

    @rule()
    def expire(self) -> None:
        assert {record.id for record in self.db.run(cancel_expired).cancelled} == self.model.expire()

    @rule(number=some, wait_ms=waits)
    def set_expiry(self, number: int, wait_ms: int) -> None:
        id_ = self.pick(number, "pending")
        if id_ is not None and id_ not in self.model.locked and self.model.records[id_].compensation is None:
            self.table.change(id_, expires_at=self.clock.time + timedelta(milliseconds=wait_ms))
            self.model.records[id_].expires = self.model.now + wait_ms * MS

    @rule(number=some, name=st.sampled_from(["add_compensation", "pass_point"]))
    def become_saga(self, number: int, name: str) -> None:
        self.change(name, self.pick(number, "running"))

    @rule(number=some, name=st.sampled_from(list(CHANGES)))
    def feature_changes(self, number: int, name: str) -> None:
        self.change(name, self.pick(number))

    def change(self, name: str, id_: int | None) -> None:
        if id_ is not None and id_ not in self.model.locked:
            self.db.run(CHANGES[name], id_)
            getattr(self.model, name)(self.model.records[id_])

    @rule(number=some, door=doors)
    def cancel(self, number: int, door: str) -> None:
        self.operate("cancel", number, door)

    @rule(number=some, door=doors)
    def replay(self, number: int, door: str) -> None:
        self.operate("replay", number, door)

    @rule(name=st.sampled_from(list(OPERATIONS)), number=some, door=doors)
    def operate(self, name: str, number: int, door: str) -> None:
        """Run an operation on a record. An even number prefers a record in a state that the operation accepts."""
        id_ = self.pick(number // 2, *OPERATIONS[name][0]) if number % 2 == 0 else None
        if id_ is not None or (id_ := self.pick(number // 2)) is not None:
            self.operate_on(name, id_, door)

    def operate_on(self, name: str, id_: int, door: str = "own") -> None:
        db = self.db
        # The operator isn't the producer, so an enqueue after a cancel is a duplicate, and no refused replacement.
        with separate_caller(), self.engine.connect() as caller:
            try:
                answer = operation.run(db, lambda: OPERATIONS[name][1](db, id_), None if door == "own" else caller)
                said = "done" if isinstance(answer, bulk.BulkResult) else str(answer)
            except KeyTaken:
                said = "taken"
            except InvalidState:
                said = "refused"
            caller.rollback() if door == "rolled back" else caller.commit()
        model = copy.deepcopy(self.model) if door == "rolled back" else self.model
        assert said == getattr(model, name)(id_), (name, model.records.get(id_))

    @rule(number=some, most=st.sampled_from([0, 1, 2, 101]), handed_back=st.sampled_from([0, 9]))
    def change_by_hand(self, number: int, most: int, handed_back: int) -> None:
        """Overwrite a pending record's limits, as a manual edit or many deploys would."""
        if (id_ := self.pick(number, "pending")) is None or id_ in self.model.locked:
            return
        self.table.change(id_, max_attempts=most, handed_back=handed_back)
        self.model.records[id_].most, self.model.records[id_].handed_back = most, handed_back

    @precondition(lambda self: not self.model.locked and self.table.db.dialect.has_server)
    @rule(number=some)
    def lock(self, number: int) -> None:
        if (id_ := self.pick(number, "pending", "running", "blocked")) is not None:
            self.operator.enter_context(Blocker(self.table.database)).lock_row("rowlock_job", id=id_)
            self.model.locked.add(id_)

    @precondition(lambda self: self.model.locked)
    @rule()
    def unlock(self) -> None:
        self.operator.close()
        self.model.locked.clear()

    # --- time -------------------------------------------------------------------------------------------------------

    @rule(ms=st.sampled_from([0.001, 1, 300, 499, 700, 700, 1_000, 60_000]))
    def time_passes(self, ms: float) -> None:
        self._to(self.model.now + round(ms * MS))

    @rule(number=some, early=st.booleans())
    def time_of_a_lease(self, number: int, early: bool) -> None:
        """Move the clock to the deadline of a lease, or to one microsecond before it."""
        if (id_ := self.pick(number, "running")) is not None:
            self._to(max(self.model.now, self.model.records[id_].lease_expires_at - early))

    def _to(self, now: int) -> None:
        self.model.now = now
        self.clock.time = NOON + timedelta(microseconds=now)

    # --- after each step --------------------------------------------------------------------------------------------

    @invariant()
    def the_table_is_as_the_model_says(self) -> None:
        with self.engine.connect() as connection:
            rows = {row.id: row for row in connection.execute(sa.select(*(schema.job.c[name] for name in COLUMNS)))}
            asked = set(connection.exec_driver_sql("SELECT job_id FROM rowlock_cancel").scalars())
        assert rows.keys() == self.model.records.keys()
        for id_, row in rows.items():
            assert _record(row) == self.model.records[id_], f"job {id_}"
            self.model.active(row.job, row.key)
        assert asked == self.model.asked

    @invariant()
    def each_hold_stands_or_not_as_the_model_says(self) -> None:
        # Alternate between each record's first holder, which has usually lost its lease, and its last holder.
        order = self.holders if self.turn % 2 else reversed(self.holders)
        holders = {holder.id: holder for holder in order}.values()
        stands = self.table.db.run(valid_leases, [(holder.id, holder.token) for holder in holders])
        assert stands == {h.id for h in holders if self.model.owns(h.id, h.token)}

    def teardown(self) -> None:
        self.operator.close()
        if sys.exc_info()[0] is None:
            self.model.locked.clear()
            self._nothing_is_stuck()

    def _nothing_is_stuck(self) -> None:
        """Assert that workers can finish every record, whatever state the walk has left (K2)."""
        for _ in range(8):
            if self.pick(0, "pending", "running") is None:
                break
            self._to(self.model.now + 3_600_000 * MS)
            self.rescue()
            self.fail_exhausted()
            self.carry_out()
            self.expire()
            for id_, record in self.model.records.items():
                if record.hold:
                    self.change(
                        {"debounce": "release", "children": "wake"}.get(record.hold, "finish_compensating"), id_
                    )
            while self.model.claimable("ab"):
                self.claim("ab", 4)
                self.settle([(n, "succeeded", 1) for n in range(0, 8, 2)], crossed=False, repeated=False)
        assert not self.pick(0, "pending", "running")
        self.the_table_is_as_the_model_says()


def _record(row: Any) -> Record:
    return Record(
        row.job,
        row.key,
        row.priority,
        _since(row.run_at),
        row.max_attempts,
        row.state,
        row.attempt,
        row.handed_back,
        _since(row.lease_expires_at),
        row.token,
        row.error_category,
        _since(row.finished_at),
        row.suspicion > 0,
        row.compensation,
        row.hold,
        _since(row.expires_at),
        row.checkpoint_at is not None,
        row.in_shutdown is not None,
    )


def _since(moment: Any) -> int | None:
    return None if moment is None else (moment - NOON) // timedelta(microseconds=1)


def walk(table: JobTable, engine: sa.Engine, examples: int, steps: int) -> None:
    other = table.another()
    run_state_machine_as_test(
        lambda: Machine(table, other, engine),
        settings=settings(
            max_examples=examples,
            stateful_step_count=steps,
            phases=[Phase.generate],  # shrinking takes minutes, and a walk is readable without it
            suppress_health_check=list(HealthCheck),
            database=None,
        ),
    )


@pytest.mark.rest
def test_the_store_matches_the_model(frozen_table: JobTable, engine: sa.Engine) -> None:
    # contract: L1, L7, C2, C4, C5, E4, S3, O2, O3, O4
    walk(frozen_table, engine, examples=10, steps=40)


@pytest.mark.slow
@pytest.mark.timeout(1_800)
def test_the_store_matches_the_model_in_long_runs(frozen_table: JobTable, engine: sa.Engine) -> None:
    # contract: L1, L7, C2, C4, C5, E4, S3, O2, O3, O4
    walk(frozen_table, engine, examples=150, steps=60)


# --- every event on every possible row ------------------------------------------------------------------------------

RUNNABLE = (None, "outstanding", "past_point", "dropped")
POSSIBLE = {
    *itertools.product(("pending", "running", "dead", "blocked"), RUNNABLE, [None]),
    *itertools.product(["pending"], RUNNABLE, ["children"]),
    *itertools.product(["cancelled"], (None, "done", "dropped"), [None]),
    *itertools.product(["dead"], ("running", "done"), [None]),
    ("pending", "running", "compensation"),
    ("pending", None, "debounce"),
    ("succeeded", None, None),
}
"""The combinations of `state`, `compensation` and `hold`."""
LATER = NOON + timedelta(seconds=1)


def row_of(state: str, compensation: str | None, hold: str | None) -> dict[str, Any]:
    return {
        "state": state,
        "compensation": compensation,
        "hold": hold,
        "wait_key": "held" if hold else "",
        "run_at": None if hold in ("children", "compensation") else LATER,
        "lease_expires_at": LATER if state == "running" else None,
        "finished_at": None if state in ACTIVE else NOON,
    }


@pytest.mark.rest
def test_the_database_refuses_impossible_rows(frozen_table: JobTable) -> None:  # contract: L1
    [id_], accepted = frozen_table.add(), set[Any]()
    states, leases = (*ACTIVE, *STOPPED, "succeeded", "cancelled"), (None, "debounce", "children", "compensation", "x")
    for each in itertools.product(states, (*RUNNABLE, "running", "done", "x"), leases):
        with suppress(sa.exc.DBAPIError):
            frozen_table.change(id_, **row_of(*each))
            accepted.add(each)
    # "x" stands for a later release's value. It passes, unless it breaks a rule of the row's other values.
    later = {
        *itertools.product(states, ["x"], [None]),
        *itertools.product(["pending"], ["x"], ["children"]),
        *itertools.product(["pending"], (*RUNNABLE, "x"), ["x"]),
    }
    assert accepted == POSSIBLE | later
    frozen_table.change(id_, **row_of("pending", "x" * 32, "x" * 32) | {"run_at": None})
    for each, wrong in [
        (("pending", "running", "compensation"), {"run_at": NOON}),
        (("pending", None, "children"), {"run_at": NOON}),
        (("pending", None, "debounce"), {"run_at": None}),
        (("pending", None, "children"), {"wait_key": ""}),
        (("pending", None, "x"), {"wait_key": ""}),
        (("pending", None, None), {"wait_key": "held"}),
        (("pending", None, None), {"run_at": None}),
        (("pending", "outstanding", None), {"expires_at": LATER}),
        (("pending", "past_point", None), {"expires_at": LATER, "checkpoint_at": NOON}),
        (("pending", "running", "compensation"), {"expires_at": LATER, "checkpoint_at": NOON}),
        (("running", None, None), {"lease_expires_at": None}),
        *(((state, None, None), {"finished_at": NOON if state in ACTIVE else None}) for state in states),
    ]:
        with pytest.raises(sa.exc.DBAPIError, match="rowlock_job_"):
            frozen_table.change(id_, **row_of(*each) | wrong)


def with_every_row(table: JobTable, engine: sa.Engine, most: int = 3, *, in_shutdown: bool = True) -> Machine:
    """Return a machine that has each possible row twice: without and with a cancel request."""
    machine, rows = Machine(table, table.db, engine), list[dict[str, Any]]()
    shared = {"job": "a", "fingerprint": FINGERPRINT, "payload": "{}", "max_attempts": most, "timeout_ms": 1}
    for n, (each, category) in enumerate(itertools.product(sorted(POSSIBLE, key=str), ("rejected", "cancelled"))):
        state, compensation, _ = each
        own = {
            "key": str(n),
            "token": str(n),
            "attempt": int(state != "pending" or n % 4 > 1),
            "handed_back": 1,
            "suspicion": 1,
            "in_shutdown": 1 if in_shutdown and state == "running" else None,
            "claimed_by": "tester:1",
            "created_at": NOON,
            "claimed_at": NOON,
        }
        own["error_category"] = "unknown_job" if state == "blocked" else category
        has_expiry = compensation is None and n % 2 == 0
        has_deadline = compensation in (None, "outstanding", "dropped") and n % 2 == 1
        own["expires_at"] = LATER if has_expiry or has_deadline else None
        own["checkpoint_at"] = NOON if has_deadline else None
        rows.append(shared | row_of(*each) | own)
    machine.model.asked = set(table.add_rows(rows)[1::2])
    table.db.run(table.db.dialect.note_cancels, sorted(machine.model.asked), None)
    machine.model.records = {row.id: _record(row) for row in table.rows()}
    running = [(id_, each) for id_, each in machine.model.records.items() if each.state == "running"]
    machine.holders = [Holder(id_, each.token, 1, most, 1_000) for id_, each in running]
    return machine


def reclaim_all(machine: Machine) -> None:
    machine.rescue()
    for id_ in machine.model.records:
        record = Mock(id=id_, token="late", attempt=1, lease_ms=1_000)
        assert machine.db.run(reclaim_job, record, "tester:1") == machine.model.reclaim(id_, "late", 1, 1_000)


def test_every_transition_matches_the_model_on_every_row(
    frozen_table: JobTable, engine: sa.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: L1, E4, S3, O2, O3, O4, U20, U21, U22
    applied, apply = set[Transition](), Transition.apply

    def noting(self: Transition, conn: Any, db: Any, ids: Any, /, **columns: Any) -> int:
        applied.update([self] if ids else [])
        return apply(self, conn, db, ids, **columns)

    monkeypatch.setattr(Transition, "apply", noting)
    for name in [*OPERATIONS, *CHANGES]:
        machine = with_every_row(frozen_table, engine)
        for id_ in list(machine.model.records):
            (machine.change if name in CHANGES else machine.operate_on)(name, id_)
        machine.the_table_is_as_the_model_says()
    for kind, most in itertools.product(KINDS, (1, 3)):
        machine = with_every_row(frozen_table, engine, most)
        machine.settle([(2 * n, kind, 500) for n in range(len(machine.holders))], crossed=False, repeated=False)
        machine.the_table_is_as_the_model_says()
        machine.carry_out()
        machine.the_table_is_as_the_model_says()
    for event, most in [
        *itertools.product([Machine.rescue, Machine.fail_exhausted, reclaim_all], (0, 1, 3)),
        (Machine.expire, 3),
        (Machine.carry_out, 3),
        (lambda machine: machine.claim("a", 100), 3),
        (lambda machine: machine.enqueue("a", [(str(n), 5, None) for n in range(2 * len(POSSIBLE))], 3, "joined"), 3),
    ]:
        for in_shutdown in (False, True):
            machine = with_every_row(frozen_table, engine, most, in_shutdown=in_shutdown)
            machine.time_passes(1_000)
            event(machine)
            machine.the_table_is_as_the_model_says()

    unused = {name for name, each in vars(transitions).items() if isinstance(each, Transition) and each not in applied}
    assert unused == {"REQUEST_CANCEL", "PURGE", "FORCE_PURGE", "RERUN"}  # these update no job
