"""Claiming: order, row locks, and rows that must not block a claim (C2-C5, C7)."""

import asyncio
import random
import re
from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from rowlock.model.attempts.suspects import SuspectPolicy
from rowlock.store import schema
from rowlock.store.connections.database import Database as Store
from rowlock.store.job_sql import LIMITED, ON_HOLD, READY
from rowlock.store.jobs.claim import claim, peek_queue
from rowlock.store.jobs.leases import JobLeases
from rowlock.store.jobs.rescue import fail_exhausted
from rowlock.store.protocols import ClaimRequest
from rowlock.store.types.claims import ClaimScope, ClaimTicket
from rowlock.store.types.versions import VersionSet
from support.databases import Database
from support.jobtable import FINGERPRINT, LEASE_MS, NOON, JobTable, statements
from support.races import Blocker

pytestmark = pytest.mark.core
SERVERS = pytest.mark.databases("postgresql", "mariadb", "mysql", reason="C2: SQLite has one writer and no row locks")


def hold(operator: Blocker, where: str) -> None:
    """Lock these rows and no others.

    At REPEATABLE READ MariaDB would lock all that it reads on the way. By another index than the primary key, which it
    likes in a table whose statistics are young, it would do so, too.
    """
    index = ""
    if operator.database.dialect in {"mariadb", "mysql"}:
        operator.execute("SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED")
        index = "FORCE INDEX (PRIMARY)"
    assert operator.execute(f"SELECT id FROM rowlock_job {index} WHERE {where} FOR UPDATE")


def test_candidates_that_have_changed_since_the_read_are_not_taken(frozen_table: JobTable) -> None:
    # contract: C4
    _, delayed, exhausted, replaced, unchanged = frozen_table.add(5)
    frozen_table.peek()
    candidates = frozen_table.db.run(
        frozen_table.db.dialect.read_front, frozen_table.scope(), {READY: 5}, suspects=SuspectPolicy.ALL
    )
    frozen_table.claim(1)
    frozen_table.change(delayed, run_at=NOON + timedelta(hours=1))
    frozen_table.change(exhausted, attempt=5)
    frozen_table.change(replaced, fingerprint="e" * 64)
    with frozen_table.db.engine().connect() as conn, frozen_table.db.transaction(conn):
        taken = frozen_table.db.dialect.take(conn, frozen_table.db, frozen_table.scope(), candidates, 5)
    assert [record.id for record in taken] == [unchanged]


# --- C2: order ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("limit", [1, 7, 100])
def test_the_order_is_priority_then_run_at_then_id_over_all_jobs(frozen_table: JobTable, limit: int) -> None:
    # contract: C2
    dice = random.Random(limit)
    rows = []
    for _ in range(90):
        run_at = NOON - timedelta(seconds=dice.choice([0, 1, 1, 2, 300]), microseconds=dice.choice([0, 1]))
        rows.append(
            {
                "job": dice.choice("abc"),
                "fingerprint": FINGERPRINT,
                "payload": "{}",
                "queue": "default",
                "priority": dice.choice([0, 100, 100, 32_767]),
                "state": "pending",
                "run_at": run_at,
                "attempt": 0,
                "max_attempts": 3,
                "timeout_ms": 1_000,
                "created_at": NOON,
                "handed_back": 0,
            }
        )
    ids = frozen_table.add_rows(rows)
    expected = [
        id_ for _, _, id_ in sorted((row["priority"], row["run_at"], id_) for row, id_ in zip(rows, ids, strict=True))
    ]
    claimed: list[int] = []
    while batch := frozen_table.claim(limit, jobs=("a", "b", "c")):
        assert len(batch) <= limit
        claimed += [record.id for record in batch]
    assert claimed == expected


@pytest.mark.parametrize("limit", [20, 40, 200])
@pytest.mark.rest
def test_the_order_holds_when_one_of_many_jobs_has_all_the_old_records(frozen_table: JobTable, limit: int) -> None:
    # contract: C2
    names = "bcdefgh"
    late = [
        id_
        for n, name in enumerate(names)
        for id_ in frozen_table.add(job=name, run_at=NOON - timedelta(seconds=50 - n))
    ]
    early = [frozen_table.add(run_at=NOON - timedelta(seconds=400 - n))[0] for n in range(60)]
    claimed: list[int] = []
    while batch := frozen_table.claim(limit, jobs=(*names, "a")):
        claimed += [record.id for record in batch]
    assert claimed == early + late


def test_future_jobs_and_other_queues_do_not_hide_due_jobs(frozen_table: JobTable) -> None:
    # contract: C2
    frozen_table.add(1_000, priority=0, run_at=NOON + timedelta(microseconds=1))
    frozen_table.add(1_000, priority=0, queue="other")
    due = frozen_table.add(3, priority=200)
    assert frozen_table.peek().due
    assert [record.id for record in frozen_table.claim(10)] == due
    assert frozen_table.claim(10) == []
    seen = frozen_table.peek()
    assert not seen.due
    assert 0 < seen.wait <= 0.000_001
    frozen_table.clock.move(seconds=1)
    assert len(frozen_table.claim(10)) == 10


def test_a_job_is_due_exactly_at_run_at(frozen_table: JobTable) -> None:
    # contract: C2
    [exact] = frozen_table.add(run_at=NOON)
    assert frozen_table.peek().due
    assert [record.id for record in frozen_table.claim(5)] == [exact]


@SERVERS
def test_a_concurrent_claim_gets_the_remaining_jobs_without_waiting(frozen_table: JobTable) -> None:
    # contract: C2
    ids = frozen_table.add(10)
    frozen_table.add(5, run_at=NOON + timedelta(hours=1))
    other = frozen_table.another()
    frozen_table.peek()  # the first call stores the version set
    with frozen_table.db.engine().connect() as conn, frozen_table.db.transaction(conn):
        first = claim(conn, frozen_table.db, frozen_table.scope(), 4)
        assert [record.id for record in first] == ids[:4]
        second = frozen_table.claim(10, db=other)  # would wait or get fewer jobs if the first claim locked extra rows
        assert [record.id for record in second] == ids[4:]


@SERVERS
def test_a_claim_locks_what_it_returns_and_nothing_else(frozen_table: JobTable, database: Database) -> None:
    # contract: C2
    ids = frozen_table.add(40)
    ids += frozen_table.add(20, run_at=NOON + timedelta(hours=1)) + frozen_table.add(20, queue="other")
    ids += frozen_table.add(20, job="b", priority=0) + frozen_table.add(5, attempt=5)
    with frozen_table.db.engine().connect() as conn, frozen_table.db.transaction(conn):
        mine = {record.id for record in claim(conn, frozen_table.db, frozen_table.scope(), 6)}
        assert len(mine) == 6
        with Blocker(database) as operator:
            locked = operator.execute("SELECT id FROM rowlock_job ORDER BY id FOR UPDATE SKIP LOCKED")
            assert {row.id for row in locked} == set(ids) - mine
            # The claim holds no gap lock either, so inserts don't wait.
            operator.execute(
                "INSERT INTO rowlock_known_job (pair, job, fingerprint, announced_at)"
                " VALUES ('p', 'j', 'f', '2027-01-01')"
            )


@SERVERS
def test_a_row_that_an_operator_holds_is_skipped(frozen_table: JobTable, database: Database) -> None:
    # contract: C2
    held, *free = frozen_table.add(4)
    with Blocker(database) as operator:
        operator.lock_row("rowlock_job", id=held)
        assert [record.id for record in frozen_table.claim(2)] == free[:2]
        assert [record.id for record in frozen_table.claim(2)] == free[2:]
        assert frozen_table.claim(2) == []
        operator.rollback()
    assert [record.id for record in frozen_table.claim(2)] == [held]


@SERVERS
@pytest.mark.parametrize("limit", [1, 5])
def test_many_locked_rows_do_not_hide_later_jobs(frozen_table: JobTable, database: Database, limit: int) -> None:
    # contract: C2
    frozen_table.add(200, priority=50)
    frozen_table.add(100, priority=50, job="b")
    free = frozen_table.add(3, priority=50) + frozen_table.add(3, priority=60, job="b")
    with Blocker(database) as operator:
        hold(operator, f"id < {free[0]}")
        got = [record.id for record in frozen_table.claim(limit, jobs=("a", "b"))]
        assert got == free[: len(got)]
        got += [record.id for record in frozen_table.claim(limit, jobs=("a", "b"))]
        assert got == free[: min(2 * limit, 6)]


# --- C3, C4: what a claim takes -----------------------------------------------------------------------------------


def test_a_claim_takes_at_most_what_it_was_asked_for(frozen_table: JobTable) -> None:
    # contract: C3
    frozen_table.add(50)
    assert frozen_table.claim(0) == []
    assert frozen_table.db.run(claim, frozen_table.scope(jobs=()), 5) == []
    assert len(frozen_table.claim(7)) == 7
    assert sorted(row.state for row in frozen_table.rows()) == ["pending"] * 43 + ["running"] * 7


@pytest.mark.foundation("A claim counts the attempt and makes a token")
def test_taking_ownership_counts_the_attempt_in_the_same_step(frozen_table: JobTable) -> None:
    # contract: C4
    [id_] = frozen_table.add(key="k", headers='{"a":"b"}', payload='{"x":"é"}', max_attempts=3, timeout_ms=1_234)
    with statements(frozen_table.db.engine()) as sent:
        [record] = frozen_table.claim(1)
    row = frozen_table.row(id_)
    assert (row.state, row.attempt, row.token) == ("running", 1, record.token)
    assert (row.lease_expires_at, row.claimed_at) == (NOON + timedelta(milliseconds=LEASE_MS), NOON)
    assert row.claimed_by == "tester:1"
    writes = [statement for statement in sent if re.search(r"UPDATE\s.*\sSET\s", statement, re.DOTALL)]
    writes = [statement for statement in writes if "WHERE id = 0" not in statement]  # on Citus, that is only a lock
    assert len(writes) == 1, "state, token and attempt are one statement"
    assert (record.id, record.job, record.fingerprint, record.key) == (id_, "a", FINGERPRINT, "k")
    assert (record.queue, record.priority, record.attempt, record.max_attempts) == ("default", 100, 1, 3)
    assert (record.timeout_ms, record.lease_ms) == (1_234, LEASE_MS)
    payload, headers = record.payload, record.headers
    assert (payload if isinstance(payload, bytes) else payload.encode()) == '{"x":"é"}'.encode()
    assert (headers if isinstance(headers, bytes) else str(headers).encode()) == b'{"a":"b"}'
    assert frozen_table.db.dialect.from_db(record.run_at) == NOON - timedelta(minutes=1)


@pytest.mark.foundation("A claim counts the attempt and makes a token")
def test_each_record_and_each_claim_has_a_token_of_its_own(frozen_table: JobTable) -> None:
    # contract: L1
    [first] = frozen_table.add()
    tokens = [record.token for record in frozen_table.claim(1)]
    frozen_table.add(20)
    tokens += [record.token for record in frozen_table.claim(30)]
    frozen_table.clock.move(seconds=61)
    assert len(frozen_table.rescue()) == 21
    again = frozen_table.claim(30)
    tokens += [record.token for record in again]
    assert len(set(tokens)) == len(tokens) == 42
    assert all(len(token) >= 24 for token in tokens)
    assert next(record.attempt for record in again if record.id == first) == 2


@pytest.mark.usefixtures("unhurried_claims")
def test_each_kind_of_claim_takes_only_the_jobs_that_can_start(frozen_table: JobTable) -> None:
    # contract: C2, C3, C4, C5, E11, O4, O5
    versions = VersionSet({("a", FINGERPRINT): LEASE_MS, ("b", FINGERPRINT): 1_500})
    later, earlier = NOON + timedelta(microseconds=1), NOON - timedelta(hours=1)
    refused: list[dict[str, Any]] = [
        {"run_at": later},
        {"expires_at": NOON},
        {"attempt": 5},
        {"job": "unknown"},
        {"fingerprint": "e" * 64},
        {"suspicion": 2},
        {"queue": "other"},
        {"hold": "debounce", "wait_key": ON_HOLD},
    ]
    # These are due in the opposite order. The first two get no slot.
    due: list[dict[str, Any]] = [
        {"priority": 201, "run_at": earlier - timedelta(hours=1)},
        {"priority": 200, "job": "b"},
        {"priority": 200, "job": "b", "run_at": earlier},
        {"run_at": NOON, "expires_at": later, "checkpoint_at": earlier},
        {"suspicion": 1, "attempt": 4},
    ]
    for queue in ("plain", "by version", "locks"):
        ids: list[int] = []
        for n, columns in enumerate([each | {"priority": 0} for each in refused] + due):
            lock = {"wait_key": LIMITED, "lock_name": str(n)} if queue == "locks" else {}
            ids += frozen_table.add(**{"queue": queue} | lock | columns)
        wanted = ids[:-4:-1]
        frozen_table.db.run(frozen_table.db.dialect.note_cancels, wanted[-1:], None)
        leases = JobLeases(ClaimScope(queue, versions, "tester:1", by_version=queue == "by version"))
        request, before = (
            ClaimRequest(suspects=SuspectPolicy.SHARED, includes_limited=queue == "locks"),
            frozen_table.rows(ids[:-3]),
        )

        execute(frozen_table, schema.pause.insert().values(queue=queue, paused_at=NOON))
        assert frozen_table.db.run(leases.claim, 3, request) == [], queue
        execute(frozen_table, schema.pause.update().values(queue="other " + queue).where(schema.pause.c.queue == queue))
        claimed = frozen_table.db.run(leases.claim, 3, request)

        told = [(r.id, r.attempt, r.lease_ms, r.suspect, r.has_steps, bool(r.cancelled)) for r in claimed]
        assert told == [
            (wanted[0], 5, LEASE_MS, 1, False, False),
            (wanted[1], 1, LEASE_MS, 0, True, False),
            (wanted[2], 1, 1_500, 0, False, True),
        ], queue
        assert [(row.token, row.attempt, row.lease_expires_at) for row in frozen_table.rows(wanted)[::-1]] == [
            (r.token, r.attempt, NOON + timedelta(milliseconds=r.lease_ms)) for r in claimed
        ], queue
        assert frozen_table.rows(ids[:-3]) == before, queue


def execute(table: JobTable, statement: sa.Executable) -> None:
    table.db.run(lambda conn, _: conn.execute(statement).close())


@pytest.mark.usefixtures("unhurried_claims")
def test_jobs_with_and_without_locks_share_the_slots_and_the_one_suspect(frozen_table: JobTable) -> None:
    # contract: C3, F1
    def add(lock: str | None = None, **columns: Any) -> int:
        return frozen_table.add(lock_name=lock, **({"wait_key": LIMITED} if lock else {}), **columns)[0]

    suspect, _, blocked, plain, locked = add("a", suspicion=1), add(suspicion=1), add("a"), add(), add("b")
    frozen_table.add(2)

    claimed = frozen_table.db.run(
        JobLeases(frozen_table.scope()).claim, 3, ClaimRequest(suspects=SuspectPolicy.ONE, includes_limited=True)
    )

    assert [(record.id, record.limited) for record in claimed] == [(suspect, True), (locked, True), (plain, False)]
    assert frozen_table.states().count("running") == 3

    add(suspicion=2, priority=1)
    claimed = frozen_table.db.run(
        JobLeases(frozen_table.scope()).claim, 9, ClaimRequest(suspects=SuspectPolicy.ONE, includes_limited=True)
    )
    assert [record.suspect for record in claimed] == [2, 0, 0]
    assert frozen_table.row(blocked).wait_key not in (READY, LIMITED)  # it is on a wait list
    frozen_table.change(suspect, state="succeeded")
    frozen_table.db.run(JobLeases(frozen_table.scope()).claim, 9, ClaimRequest(includes_limited=True))
    assert (frozen_table.row(blocked).state, frozen_table.row(blocked).wait_key) == ("running", LIMITED)


def test_a_search_finds_only_the_jobs_that_each_claim_still_holds(frozen_table: JobTable) -> None:
    # contract: C9
    tickets, source = [ClaimTicket() for _ in range(3)], frozen_table.scope()
    plain, limited, expired, settled, moved, second, _ = frozen_table.add(7)
    frozen_table.db.run(claim, replace(source, ticket=tickets[0]), 5)
    frozen_table.db.run(claim, replace(source, ticket=tickets[2]), 1)
    frozen_table.db.run(claim, replace(source, claimed_by="tester:2"), 1)
    frozen_table.change(limited, wait_key=LIMITED, lock_name="a")
    frozen_table.change(expired, lease_expires_at=NOON)
    frozen_table.change(settled, state="succeeded")
    frozen_table.change(moved, queue="other")

    found = frozen_table.db.run(JobLeases(source).find_claimed, tickets)

    assert [ticket.is_used for ticket in tickets] == [True, False, True]
    assert [{(record.id, record.token, record.limited) for record in each} for each in found] == [
        {(id_, frozen_table.row(id_).token, id_ == limited) for id_ in ids} for ids in ([plain, limited], [], [second])
    ]


def test_each_job_gets_its_own_lease_duration(frozen_table: JobTable) -> None:
    # contract: L2
    frozen_table.add(2)
    frozen_table.add(2, job="b")
    both = ClaimScope("default", VersionSet({("a", FINGERPRINT): LEASE_MS, ("b", FINGERPRINT): 1_500}), "tester:1")
    claimed = frozen_table.db.run(claim, both, 10)
    leases = {record.job: record.lease_ms for record in claimed}
    assert leases == {"a": LEASE_MS, "b": 1_500}
    for row in frozen_table.rows():
        assert row.lease_expires_at == NOON + timedelta(milliseconds=leases[row.job])


# --- C5: what no claim may take -----------------------------------------------------------------------------------


def test_exhausted_jobs_do_not_count_towards_the_claim_limit(frozen_table: JobTable) -> None:
    # contract: C5
    frozen_table.add(500, priority=0, attempt=5, max_attempts=5)
    frozen_table.add(100, priority=0, attempt=9, max_attempts=5)
    frozen_table.add(20, priority=0, max_attempts=0)
    good = frozen_table.add(3)
    assert [record.id for record in frozen_table.claim(3)] == good
    assert frozen_table.claim(3) == []


def test_exhausted_jobs_are_failed_in_bounded_batches(frozen_table: JobTable) -> None:
    # contract: C5
    spent = frozen_table.add(7, attempt=5, max_attempts=5) + frozen_table.add(
        2, attempt=101, max_attempts=100, queue="nobody's"
    )
    absurd = frozen_table.add(1, max_attempts=0) + frozen_table.add(1, max_attempts=-3)
    absurd += frozen_table.add(1, attempt=200, max_attempts=150)
    left = frozen_table.add(2) + frozen_table.add(1, job="unknown")
    left += frozen_table.add(1, run_at=NOON + timedelta(days=1))
    assert len(frozen_table.fail_exhausted(limit=5)) == 5
    assert len(frozen_table.fail_exhausted(limit=5)) == 5
    assert len(frozen_table.fail_exhausted(limit=5)) == 2
    assert frozen_table.fail_exhausted() == []
    for row in frozen_table.rows(spent):
        assert (row.state, row.error_category, row.finished_at) == ("dead", "attempts_exhausted", NOON)
    for row in frozen_table.rows(absurd):
        assert (row.state, row.error_category, row.finished_at) == ("blocked", "invalid_policy", NOON)
    assert {row.state for row in frozen_table.rows(left)} == {"pending"}


def test_fail_exhausted_returns_the_affected_jobs(frozen_table: JobTable) -> None:
    # contract: C5
    [spent] = frozen_table.add(attempt=5, max_attempts=5, queue="q")
    [absurd] = frozen_table.add(max_attempts=0, job="b")
    told = {record.id: record for record in frozen_table.fail_exhausted()}
    assert (told[spent].state, told[spent].category, told[spent].queue) == ("dead", "attempts_exhausted", "q")
    assert (told[absurd].state, told[absurd].category, told[absurd].job) == ("blocked", "invalid_policy", "b")


@SERVERS
def test_fail_exhausted_skips_rows_that_somebody_holds(frozen_table: JobTable, database: Database) -> None:
    # contract: C5
    held, free = frozen_table.add(2, attempt=5, max_attempts=5)
    with Blocker(database) as operator:
        operator.lock_row("rowlock_job", id=held)
        assert [record.id for record in frozen_table.fail_exhausted()] == [free]
        operator.execute("UPDATE rowlock_job SET attempt = 0 WHERE id = :id", id=held)
        operator.commit()
    assert frozen_table.fail_exhausted() == []
    assert frozen_table.row(held).state == "pending"


@SERVERS
def test_fail_exhausted_and_rescue_page_past_locked_rows(frozen_table: JobTable, database: Database) -> None:
    # contract: C5
    frozen_table.add(30, attempt=5, max_attempts=5)
    frozen_table.running(30, lease=timedelta(seconds=-2))
    [spent] = frozen_table.add(attempt=5, max_attempts=5, queue="behind")
    [expired] = frozen_table.running(lease=timedelta(seconds=-1), queue="behind")
    with Blocker(database) as operator:
        hold(operator, f"id < {spent}")
        assert [record.id for record in frozen_table.fail_exhausted(limit=10)] == [spent]
        assert [record.id for record in frozen_table.rescue(limit=10)] == [expired.id]


# --- C7: READ COMMITTED; SQLite's idle poll -----------------------------------------------------------------------


def isolation(conn: sa.Connection, _db: Store) -> str:
    query = {
        "postgresql": "SHOW transaction_isolation",
        "mariadb": "SELECT @@tx_isolation",
        "mysql": "SELECT @@transaction_isolation",
    }[conn.dialect.name]
    return str(conn.exec_driver_sql(query).scalar_one()).upper().replace("-", " ")


def in_transaction(conn: sa.Connection, db: Store) -> str:
    with db.transaction(conn):
        return isolation(conn, db)


@SERVERS
@pytest.mark.parametrize("given", ["url", "engine"])
async def test_own_transactions_are_read_committed_whatever_the_default(database: Database, given: str) -> None:
    # contract: C7
    if database.dialect == "postgresql":
        database.server.run(
            f"ALTER DATABASE {database.parsed.database} SET default_transaction_isolation = 'serializable'"
        )
    options = {} if given == "url" else {"isolation_level": "SERIALIZABLE"}
    sync = sa.create_engine(database.sync_url, **options)
    concurrent = create_async_engine(database.async_url, **options)
    stores = (
        [Store("default", database.url)]
        if given == "url"
        else [Store("default", target) for target in (sync, concurrent)]
    )
    try:
        for db in stores:
            for _ in range(2):  # the second round reuses a pooled connection
                if db.target is not concurrent:
                    assert db.run(in_transaction) == "READ COMMITTED"
                if db.target is not sync:
                    assert await db.arun(in_transaction) == "READ COMMITTED"
                    assert await db.aread(isolation) == "READ COMMITTED"
    finally:
        for db in stores:
            await db.aclose()
        sync.dispose()
        await concurrent.dispose()


@pytest.mark.databases("sqlite", reason="C7: only SQLite locks the whole database")
def test_polling_takes_no_write_lock(frozen_table: JobTable, database: Database) -> None:
    # contract: C7
    frozen_table.add(run_at=NOON + timedelta(hours=1))
    frozen_table.peek()  # the first call stores the version set
    with Blocker(database) as writer:
        writer.begin()
        assert not frozen_table.peek().due
        assert asyncio.run(in_writer_thread(frozen_table)) is False
        assert frozen_table.db.run(fail_exhausted) == []  # nothing is exhausted, so it only reads
        assert frozen_table.rescue() == []


async def in_writer_thread(table: JobTable) -> bool:
    return (await table.db.aread(peek_queue, table.scope())).due


@pytest.mark.databases("sqlite", reason="C7: only SQLite locks the whole database")
def test_a_claim_with_nothing_due_waits_for_no_writer(frozen_table: JobTable, database: Database) -> None:
    # contract: C7: also one that was not preceded by a look, as after another claim, or after a failure
    frozen_table.add(run_at=NOON + timedelta(hours=1))
    frozen_table.peek()  # the first call stores the version set
    with Blocker(database) as writer:
        writer.begin()
        assert frozen_table.claim() == []


# --- what was claimed before --------------------------------------------------------------------------------------


def test_claim_order_holds_after_many_claims(frozen_table: JobTable) -> None:  # contract: C2, K2
    frozen_table.add(120)
    assert len(frozen_table.claim(120, jobs="ab")) == 120
    [urgent], [other], [back], [next_] = (
        frozen_table.add(priority=5),
        frozen_table.add(job="b"),
        frozen_table.add(run_at=NOON - timedelta(minutes=5)),  # as the record of a dead worker comes back
        frozen_table.add(),
    )
    first = [record.id for record in frozen_table.claim(1, jobs="ab")]
    assert first == [urgent]
    assert [record.id for record in frozen_table.claim(10, jobs="ab")] == [back, other, next_]


@SERVERS
def test_a_late_commit_is_found_by_the_next_claim(frozen_table: JobTable, database: Database) -> None:
    # contract: C2
    with Blocker(database) as request:
        request.execute(
            "INSERT INTO rowlock_job (job, fingerprint, payload, run_at, created_at, max_attempts, timeout_ms)"
            f" VALUES ('a', '{FINGERPRINT}', 'late', '2020-01-01', '2020-01-01', 3, 1000)"
        )
        frozen_table.add(300)
        assert [len(frozen_table.claim(150)) for _ in range(2)] == [150, 150]
        request.commit()
    assert [record.payload for record in frozen_table.claim(5)] == ["late"]


# --- version sets -------------------------------------------------------------------------------------------------


def test_a_lost_version_set_is_stored_again(frozen_table: JobTable) -> None:
    # contract: S7, K2
    frozen_table.add(2)
    assert frozen_table.claim(jobs="ab")
    frozen_table.db.run(
        lambda conn, _: conn.execute(schema.version_set.delete().where(schema.version_set.c.job == "a"))
    )
    frozen_table.clock.move(seconds=10)
    assert frozen_table.claim(jobs="ab")


@pytest.mark.main("sqlite")
@pytest.mark.parametrize(("round_trip_s", "period_s"), [(1.0, 30), (0.09, 10)])
def test_the_checks_of_a_poll_are_further_apart_on_a_slow_server(
    frozen_table: JobTable, round_trip_s: float, period_s: int
) -> None:
    # contract: K3
    def statements_after(seconds: int) -> int:
        frozen_table.clock.move(seconds=seconds)
        with statements(frozen_table.db.engine()) as sent:
            frozen_table.peek()
        return len(sent)

    frozen_table.db.round_trip.seconds = round_trip_s
    frozen_table.peek()
    without_checks = statements_after(0)
    assert statements_after(period_s - 1) == without_checks
    assert statements_after(1) == without_checks + 2


def test_a_worker_that_freezes_while_it_stores_its_version_set_stops_no_other(frozen_table: JobTable) -> None:
    # contract: S5
    frozen_table.wait_ms = 1_000
    ids, other, claimed = frozen_table.add(), frozen_table.another(), list[int]()

    @sa.event.listens_for(frozen_table.db.engine(), "after_cursor_execute")
    def freeze(_conn: object, _cursor: object, statement: str, *_: object) -> None:
        if "INTO rowlock_version_set" in statement:
            claimed.extend(record.id for record in frozen_table.claim(db=other))

    frozen_table.peek()
    assert claimed == ids


def test_a_version_set_in_use_stays_younger_than_its_retention(frozen_table: JobTable) -> None:
    # contract: S7
    frozen_table.peek()
    now = frozen_table.clock.move(days=2)
    frozen_table.peek()
    assert frozen_table.db.run(lambda conn, _: conn.scalar(sa.select(schema.version_set.c.stored_at))) == now
