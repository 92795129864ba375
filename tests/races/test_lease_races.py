"""Leases under contention: lock waits, and concurrent claims, renewals and rescues (L1, L2, L4, L7, C4)."""

import itertools
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from datetime import timedelta
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock.model.attempts.settlement import ErrorCategory, Settlement, State
from rowlock.store.connections.database import Database as Store
from rowlock.store.jobs.claim import claim
from rowlock.store.jobs.renew import renew, renew_one
from rowlock.store.jobs.rescue import rescue
from rowlock.store.jobs.settle import settle, settle_one
from rowlock.store.types.leases import LeaseRef, SettleResult
from support.databases import Database
from support.jobtable import JobTable
from support.races import Blocker, in_background
from support.waiting import in_threads, wait_until

pytestmark = pytest.mark.core
SERVERS = pytest.mark.databases("postgresql", "mariadb", "mysql", reason="L4: SQLite has no row locks")
SHORT = timedelta(milliseconds=150)
LEASE_MS = 60_000


@pytest.fixture
def table(migrated_database: Database, bystanders: None) -> Iterator[JobTable]:
    # A statement waits for longer at a row than the longest lease that `ShortWait` tries.
    with JobTable(migrated_database, real_time=True, wait_ms=60_000) as made:
        yield made


def renewing(table: JobTable, lease: LeaseRef) -> bool:
    return table.db.run(renew_one, lease)


def settling(table: JobTable, lease: LeaseRef) -> bool:
    verdict = table.db.run(settle_one, Settlement(lease.id, lease.token, State.SUCCEEDED, "succeeded"))
    return {SettleResult.SETTLED: True, SettleResult.LOST: False}[verdict]


def cancelling(table: JobTable, lease: LeaseRef) -> bool:
    one = Settlement(lease.id, lease.token, State.CANCELLED, "cancelled", category=ErrorCategory.CANCELLED)
    return {SettleResult.SETTLED: True, SettleResult.LOST: False}[table.db.run(settle_one, one)]


def settling_with_others(table: JobTable, lease: LeaseRef) -> bool:
    """Settle as the settler does: in a batch, and then alone if the row was locked."""
    one = Settlement(lease.id, lease.token, State.PENDING, "retry", delay_ms=0)
    verdict = table.db.run(settle, [one])[0]
    if verdict is SettleResult.BUSY:
        verdict = table.db.run(settle_one, one)
    return {SettleResult.SETTLED: True, SettleResult.LOST: False}[verdict]


ACTS = [renewing, settling, settling_with_others]


class Wait:
    """An operation that waits for a row that a blocker has locked. `passed` waits by the database's clock."""

    def __init__(
        self, table: JobTable, blocker: Blocker, lease: LeaseRef, act: Callable[[JobTable, LeaseRef], bool]
    ) -> None:
        self.jobs = table
        self.job = lease
        blocker.lock_row("rowlock_job", id=lease.id)
        self.begun = table.now()
        self.result: Future[bool] = in_background(lambda: act(table, lease))
        wait_until(lambda: table.database.waiting() >= 1 or self.result.done())

    def passed(self, span: timedelta) -> None:
        wait_until(lambda: self.jobs.now() > self.begun + span)
        assert not self.result.done()


class ShortWait(Wait):
    """A wait during which the lease expires. If it expires too early on a slow machine, a longer lease is tried."""

    def __init__(self, table: JobTable, blocker: Blocker, act: Callable[[JobTable, LeaseRef], bool]) -> None:
        for longer in (1, 4, 16, 64):
            self.lease = SHORT * longer
            [lease] = table.running(lease=self.lease)
            super().__init__(table, blocker, lease, act)
            if not self.result.done():
                return
            assert self.result.result() is False
            blocker.rollback()
        raise AssertionError("the act never got to the row before its lease ended")

    def outlast(self) -> None:
        self.passed(self.lease)


# --- L2: a wait for a lock neither revives nor shortens ---------------------------------------------------------------


@pytest.mark.parametrize(
    ("act", "how"),
    [
        *itertools.product([renewing, settling], ["changes it", "only locks it", "rolls back"]),
        pytest.param(settling_with_others, "only locks it", marks=pytest.mark.main),
        (cancelling, "only locks it"),
    ],
)
@pytest.mark.foundation("The clock is read after the lock")
def test_a_lease_that_ends_during_the_wait_is_refused(
    table: JobTable, database: Database, act: Callable[[JobTable, LeaseRef], bool], how: str
) -> None:
    # contract: L2
    with Blocker(database) as blocker:
        wait = ShortWait(table, blocker, act)
        lease = wait.job
        if how == "changes it":
            blocker.execute("UPDATE rowlock_job SET headers = 'x' WHERE id = :id", id=lease.id)
        wait.outlast()
        blocker.rollback() if how == "rolls back" else blocker.commit()
        assert wait.result.result(10) is False
    row = table.row(lease.id)
    assert (row.state, row.token) == ("running", lease.token)
    assert row.lease_expires_at <= wait.begun + wait.lease


@pytest.mark.databases("postgresql", reason="L2: only on PostgreSQL does the plan decide what a statement reads first")
@pytest.mark.parametrize("plan", ["enable_seqscan", "enable_indexscan"])
@pytest.mark.parametrize("ends", ["ended", "was renewed"])
@pytest.mark.foundation("The clock is read after the lock")
def test_no_plan_lets_the_clock_be_read_before_the_lock(
    table: JobTable, database: Database, plan: str, ends: str
) -> None:
    # contract: L2
    database.server.run(f"ALTER DATABASE {database.parsed.database} SET {plan} = off")
    database.server.run(f"ALTER DATABASE {database.parsed.database} SET enable_bitmapscan = off")
    table.db.close()  # the settings apply only to new connections
    with Blocker(database) as blocker:
        wait = ShortWait(table, blocker, renewing)
        if ends == "was renewed":
            renewed = "UPDATE rowlock_job SET lease_expires_at = now() + interval '1 minute' WHERE id = :id"
            blocker.execute(renewed, id=wait.job.id)
        wait.outlast()
        blocker.commit()
        assert wait.result.result(10) is (ends == "was renewed")


@pytest.mark.parametrize("how", ["changes it", pytest.param("only locks it", marks=pytest.mark.main), "rolls back"])
def test_a_renewal_counts_the_lease_from_the_end_of_the_lock_wait(
    table: JobTable, database: Database, how: str
) -> None:
    # contract: L2
    [lease] = table.running(lease=timedelta(minutes=1))
    lease = lease._replace(lease_ms=5_000)
    with Blocker(database) as blocker:
        wait = Wait(table, blocker, lease, renewing)
        if how == "changes it":
            blocker.execute("UPDATE rowlock_job SET headers = 'x' WHERE id = :id", id=lease.id)
        wait.passed(SHORT)
        until = table.now()
        blocker.rollback() if how == "rolls back" else blocker.commit()
        assert wait.result.result(10) is True
    assert until + timedelta(seconds=5) <= table.row(lease.id).lease_expires_at <= table.now() + timedelta(seconds=5)


@pytest.mark.parametrize("act", ACTS)
def test_a_lease_renewed_during_the_lock_wait_stays_valid(
    table: JobTable, database: Database, act: Callable[[JobTable, LeaseRef], bool]
) -> None:
    # contract: L2
    longer = table.now() + timedelta(minutes=2)
    with Blocker(database) as blocker:
        wait = ShortWait(table, blocker, act)
        lease = wait.job
        value = table.db.dialect.to_db(longer)
        blocker.execute("UPDATE rowlock_job SET lease_expires_at = :lease WHERE id = :id", id=lease.id, lease=value)
        wait.outlast()
        blocker.commit()
        assert wait.result.result(10) is True
    row = table.row(lease.id)
    assert row.token == lease.token
    assert row.state == {"renewing": "running", "settling": "succeeded"}.get(act.__name__, "pending")


@pytest.mark.parametrize("act", ACTS)
@pytest.mark.parametrize(
    "change", ["token = 'new'", "state = 'succeeded', finished_at = run_at", "state = 'pending', token = NULL"]
)
def test_a_holder_that_lost_the_job_while_waiting_changes_nothing(
    table: JobTable, database: Database, act: Callable[[JobTable, LeaseRef], bool], change: str
) -> None:
    # contract: L1
    [lease] = table.running()
    with Blocker(database) as blocker:
        wait = Wait(table, blocker, lease, act)
        blocker.execute(f"UPDATE rowlock_job SET {change} WHERE id = :id", id=lease.id)
        blocker.commit()
        before = table.row(lease.id)
        assert wait.result.result(10) is False
    assert table.row(lease.id) == before


@pytest.mark.parametrize("act", [renewing, settling])
def test_a_wait_for_a_row_is_bounded_and_distinguished_from_an_outage(
    migrated_database: Database, act: Callable[[JobTable, LeaseRef], bool]
) -> None:
    # contract: K2
    with JobTable(migrated_database, real_time=True, wait_ms=200) as table:
        [lease] = table.running()
        with Blocker(migrated_database) as blocker:
            blocker.lock_row("rowlock_job", id=lease.id)
            with pytest.raises(sa.exc.DBAPIError) as failure:
                act(table, lease)
            assert table.db.dialect.errors.is_lock_timeout(failure.value)
            assert not table.db.dialect.errors.is_conflict(failure.value)
        assert act(table, lease)  # the connection is still usable


# --- many at once -----------------------------------------------------------------------------------------------------


def drained(table: JobTable, db: Store, limit: int) -> list[int]:
    """Claim until a claim returns nothing, and return the claimed ids."""
    mine: list[int] = []
    while batch := db.run(claim, table.scope(jobs=("a", "b"), lease_ms=LEASE_MS), limit):
        mine += [record.id for record in batch]
    return mine


def test_concurrent_claims_take_each_job_once_without_errors(table: JobTable) -> None:
    # contract: C4
    ids = table.add(250) + table.add(150, job="b", priority=7)
    claimers = [table.another() for _ in range(8)]
    got = in_threads(*(lambda db=db, n=n: drained(table, db, 1 + n * 3) for n, db in enumerate(claimers)))
    wait_until(lambda: not table.peek(jobs=("a", "b")).due or drained_rest(table, got))
    assert Counter(id_ for part in got for id_ in part) == Counter(ids)
    assert {(row.state, row.attempt) for row in table.rows()} == {("running", 1)}
    assert len({row.token for row in table.rows()}) == len(ids)


def drained_rest(table: JobTable, got: list[list[int]]) -> bool:
    got.append(drained(table, table.db, 50))
    return False


def test_concurrent_rescuers_rescue_a_job_once(table: JobTable) -> None:
    # contract: L7
    rescuers = [table.another() for _ in range(6)]
    for db in rescuers:
        db.run(rescue)  # connected
    for _ in range(15):
        [lease] = table.running(lease=timedelta(seconds=-1))

        def run(db: Store) -> list[Any]:
            return db.run(rescue) + db.run(claim, table.scope(), 1)

        moved = [record for part in in_threads(*(lambda db=db: run(db) for db in rescuers)) for record in part]
        kinds = Counter((type(record).__name__, record.id) for record in moved)
        assert kinds.pop(("MovedJob", lease.id)) == 1
        assert sum(kinds.values()) <= 1
        row = table.row(lease.id)
        assert (row.state, row.attempt) in {("pending", 1), ("running", 2)}
        table.change(lease.id, state="succeeded")


def test_holder_and_rescuer_at_the_same_instant_never_both_win(table: JobTable) -> None:
    # contract: L1
    others = table.another()
    for n in range(12):
        [lease] = table.running(lease=timedelta(milliseconds=30))
        wait_until(lambda lease=lease: table.now() >= table.row(lease.id).lease_expires_at - timedelta(milliseconds=5))
        done, rescued = in_threads(
            lambda lease=lease, n=n: settling(table, lease) if n % 2 else renewing(table, lease),
            lambda: others.run(rescue),
        )
        row = table.row(lease.id)
        if rescued:
            assert not done
            assert (row.state, row.token) == ("pending", None)
        if done:
            assert row.state == ("succeeded" if n % 2 else "running")
        table.change(lease.id, state="succeeded", token=None)


def test_renewals_settlements_and_claims_cross_without_a_deadlock(table: JobTable) -> None:
    # contract: L6
    leases = table.running(60, token="same")
    table.add(60)
    stores = [table.another() for _ in range(4)]

    def renew_all(db: Store, order: int) -> int:
        return sum(len(db.run(renew, leases[::order]).lost) for _ in range(10))

    def settle_all(db: Store) -> list[SettleResult]:
        return db.run(settle, [Settlement(h.id, h.token, State.SUCCEEDED, "succeeded") for h in leases[30:][::-1]])

    lost, lost_too, verdicts, claimed = in_threads(
        lambda: renew_all(stores[0], 1),
        lambda: renew_all(stores[1], -1),
        lambda: settle_all(stores[2]),
        lambda: drained(table, stores[3], 7),
    )
    assert set(verdicts) <= {SettleResult.SETTLED, SettleResult.BUSY}
    assert lost <= 300
    assert lost_too <= 300
    assert len(claimed) == len(set(claimed))
    assert {row.state for row in table.rows([lease.id for lease in leases[:30]])} == {"running"}
