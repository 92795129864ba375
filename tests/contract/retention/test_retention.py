"""Retention of Rowlock's own tables: which rows are deleted, and when (N2, N3, N5)."""

from collections.abc import Callable, Iterator
from datetime import timedelta
from functools import partial
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import App, Context, JobGroup, State
from rowlock.features.installed import FEATURES
from rowlock.features.retention import pace, sql, sweep
from rowlock.features.retention.registry import SWEPT_STATES, own_tables
from rowlock.store import failed_attempts, schema
from rowlock.testing import TestApp
from support.bystanders import NOT_A_BYSTANDER, beside_bystanders
from support.databases import Database
from support.rows import NOW

DAY, HOUR, MS = timedelta(days=1), timedelta(hours=1), timedelta(milliseconds=1)


@pytest.fixture
def case(
    app_factory: Callable[..., App], jobs: JobGroup, ping: Any, engine: sa.Engine, database: Database
) -> Iterator[TestApp]:
    app = app_factory(jobs)
    with TestApp(app, engine=engine, now=NOW) as made, beside_bystanders(database):  # TestApp empties the tables
        yield made


def add(case: TestApp, state: str, *, age: timedelta, ended: timedelta | None = None, **columns: Any) -> int:
    """Insert a job that was created `age` ago and finished `ended` ago. Return its id."""
    row: dict[str, Any] = {
        "job": "ping",
        "fingerprint": "f" * 64,
        "payload": "{}",
        "queue": "default",
        "priority": 100,
        "state": state,
        "run_at": NOW - age,
        "attempt": 1,
        "max_attempts": 3,
        "timeout_ms": 1_000,
        "created_at": NOW - age,
        "handed_back": 0,
        "finished_at": None if ended is None else NOW - ended,
        "lease_expires_at": NOW + HOUR if state == "running" else None,
    }
    with case.engine().begin() as conn:
        made = conn.execute(schema.job.insert().values(row | columns))
        return made.inserted_primary_key[0]


def left(case: TestApp) -> set[int]:
    with case.engine().connect() as conn:
        return set(conn.execute(sa.select(schema.job.c.id).where(NOT_A_BYSTANDER)).scalars())


def test_every_state_and_own_table_has_a_retention_policy() -> None:
    # contract: N2, S3
    never = {State.PENDING, State.RUNNING, State.DEAD, State.BLOCKED}
    assert set(SWEPT_STATES) | never == set(State)
    assert not set(SWEPT_STATES) & never
    assert set(schema.metadata.tables) <= set(own_tables(FEATURES))


@pytest.mark.core
@pytest.mark.foundation("Pending, running and dead jobs are never swept", "Dead jobs leave only by replay or purge")
def test_only_succeeded_and_cancelled_jobs_are_ever_swept(case: TestApp) -> None:
    # contract: N2
    active = (State.PENDING, State.RUNNING)
    ids = {state: add(case, state, age=3_651 * DAY, ended=None if state in active else 3_650 * DAY) for state in State}
    case._test_databases["default"].run(failed_attempts.save, list(ids.values()), "failed")

    report = case.sweep()

    kept = {ids[state] for state in (*active, State.DEAD, State.BLOCKED)}
    with case.engine().connect() as conn:
        assert (left(case), set(conn.scalars(sa.select(schema.attempt.c.job_id))), report.swept) == (kept, kept, 2)
    assert (report.skipped, report.errors, report.violations, report.finished) == (0, (), (), True)


@pytest.mark.parametrize("state", SWEPT_STATES)
@pytest.mark.foundation("Retention and the dedupe window both count from creation")
def test_a_job_is_swept_seven_days_after_creation_and_an_hour_after_finishing(case: TestApp, state: State) -> None:
    # contract: N2
    week = 7 * DAY
    gone = {
        add(case, state, age=week, ended=HOUR),
        add(case, state, age=week + MS, ended=week),
        add(case, state, age=30 * DAY, ended=HOUR),
    }
    stay = {
        add(case, state, age=week - MS, ended=HOUR + MS),
        add(case, state, age=week, ended=HOUR - MS),
        add(case, state, age=100 * DAY, ended=HOUR - MS),
        add(case, state, age=100 * DAY, ended=-DAY),
    }
    report = case.sweep()
    assert left(case) == stay
    assert report.swept == len(gone)
    case.advance(HOUR)
    case.sweep()
    assert len(left(case)) == 1  # the job whose finish time is in the future
    case.advance(days=8)
    case.sweep()
    assert left(case) == set()


@pytest.mark.rest
def test_a_daily_job_never_keeps_more_than_eight_rows(case: TestApp, ping: Any) -> None:
    # contract: N2, N3
    most = 0
    for _ in range(60):
        ping.enqueue()
        assert case.drain() == 1
        case.sweep()
        most = max(most, len(left(case)))
        case.advance(DAY)
    assert most <= 8
    assert most >= 7


@pytest.mark.rest
def test_a_replayed_record_is_not_swept_by_its_old_age_before_it_ran_again(case: TestApp, ping: Any) -> None:
    # contract: N2, O3
    done = ping.enqueue()
    with case.engine().begin() as conn:
        conn.execute(schema.job.update().where(NOT_A_BYSTANDER).values(state="dead", finished_at=NOW, attempt=3))
    case.advance(days=400)
    assert case.sweep().swept == 0
    case.jobs.replay(done.id)
    assert case.sweep().swept == 0
    assert case.drain() == 1
    assert case.jobs.get(done.id).state is State.SUCCEEDED
    assert case.sweep().swept == 0  # it ended just now
    case.advance(HOUR)
    assert case.sweep().swept == 1


@pytest.mark.rest
def test_a_record_scheduled_far_ahead_is_not_swept_before_it_ran(case: TestApp, ping: Any) -> None:
    # contract: N2
    done = ping.using(delay=timedelta(days=30)).enqueue()
    for _ in range(30):
        assert case.drain() == 0
        assert case.sweep().swept == 0
        case.advance(DAY)
    assert case.drain() == 1
    assert case.sweep().swept == 0
    case.advance(HOUR - MS)
    assert case.sweep().swept == 0
    case.advance(MS)
    assert case.sweep().swept == 1
    assert done.id not in left(case)


@pytest.mark.rest
def test_sweeping_never_changes_a_successful_outcome(case: TestApp, jobs: JobGroup) -> None:
    # contract: N2, L1
    failed: list[Any] = []
    case.app.on_failure(lambda error, ctx: failed.append(error))
    done = [jobs_ping.id for jobs_ping in case.app.declared_jobs["ping"].enqueue_many([None] * 50)]
    assert case.drain() == 50
    for _ in range(10):
        case.sweep()
        case.drain()
    assert {case.jobs.get(id_).state for id_ in done} == {State.SUCCEEDED}
    assert failed == []


def test_no_row_is_left_at_the_edge_of_a_page_or_a_batch(case: TestApp, monkeypatch: pytest.MonkeyPatch) -> None:
    # contract: N3
    monkeypatch.setattr(sweep, "find_due", partial(sql.find_due, limit=4))
    monkeypatch.setattr(pace, "MIN_CHUNK_ROWS", 3)
    monkeypatch.setattr(sweep.Pace, "next_chunk_rows", lambda *_: 3)
    for days in (8, 9, 9, 9, 9, 9, 9, 10, 8, 8):
        add(case, "succeeded", age=days * DAY, ended=DAY)
    keep = add(case, "succeeded", age=9 * DAY, ended=timedelta(0))

    report = case.sweep()

    assert (report.swept, report.skipped, report.finished, left(case)) == (10, 0, True, {keep})


@pytest.mark.rest
def test_many_jobs_with_one_timestamp_are_swept(case: TestApp) -> None:
    # contract: N3
    row = {
        "job": "ping",
        "fingerprint": "f" * 64,
        "payload": "{}",
        "queue": "default",
        "priority": 100,
        "state": "succeeded",
        "run_at": NOW - 8 * DAY,
        "attempt": 1,
        "max_attempts": 3,
        "timeout_ms": 1_000,
        "created_at": NOW - 8 * DAY,
        "handed_back": 0,
        "finished_at": NOW - 8 * DAY,
    }
    with case.engine().begin() as conn:
        for _ in range(12):
            conn.execute(schema.job.insert(), [row] * 1_000)
    keep = add(case, "succeeded", age=8 * DAY, ended=timedelta(0))
    report = case.sweep()
    assert report.swept == 12_000
    assert left(case) == {keep}


# --- the window of the settings ---------------------------------------------------------------------------------------


def retained(factory: Callable[..., App], database: Any, **overrides: str) -> App:
    settings = {"database": {"default": {"url": database.url}}, "retention": {"overrides": overrides}}
    return factory(settings=settings)


@pytest.mark.parametrize(("text", "days"), [("14d", 14), ("1d", 1), ("2w", 14), ("never", 7), ("0d", 7), ("-1d", 7)])
@pytest.mark.foundation("Operators can override the time by a setting")
def test_an_override_changes_the_window_or_is_rejected(
    app_factory: Callable[..., App], database: Any, text: str, days: int
) -> None:
    # contract: N5
    app = retained(app_factory, database, rowlock_job=text)
    [planned] = [each for each in app.retention.plan() if each.table == "rowlock_job"]
    assert planned.window == timedelta(days=days)
    assert planned.declared == timedelta(days=7)
    rejected = days == 7
    assert (planned.violation is not None) == rejected
    assert len(app.retention.violations()) == rejected
    if rejected:
        assert text in str(planned.violation)


def test_an_override_of_a_table_without_a_life_cycle_is_a_violation(
    app_factory: Callable[..., App], database: Any
) -> None:
    # contract: N5
    app = retained(app_factory, database, nobody="7d", rowlock_meta="7d")
    [unknown, record] = app.retention.violations()
    assert "nobody" in unknown
    assert "forever" in record


@pytest.mark.rest
def test_stale_version_sets_are_swept(case: TestApp) -> None:
    # contract: N3, S7
    row = {"job": "März", "fingerprint": "f", "lease_ms": 1}
    with case.engine().begin() as conn:
        conn.execute(
            schema.version_set.insert(), [row | {"set_id": str(n), "stored_at": NOW - n * DAY} for n in (2, 31)]
        )
    assert case.sweep().swept == 1
    with case.engine().connect() as conn:
        assert conn.scalars(sa.select(schema.version_set.c.set_id)).all() == ["2"]


@pytest.mark.rest
def test_old_announcements_are_swept(case: TestApp) -> None:
    # contract: N3, S7
    rows = [
        {"pair": f"{n:064}", "job": "old", "fingerprint": "f", "announced_at": NOW - age}
        for n, age in enumerate((29 * DAY, 30 * DAY, 31 * DAY))
    ]
    with case.engine().begin() as conn:
        conn.execute(schema.known_job.insert(), rows)
    assert case.sweep().swept == 2
    with case.engine().connect() as conn:
        assert len(conn.execute(sa.select(schema.known_job).filter_by(job="old")).all()) == 1


def test_audit_entries_are_kept_for_ninety_days(case: TestApp) -> None:
    # contract: O6
    rows = [
        {"at": NOW - age, "action": "purge", "detail": "{}", "count": 1, "actor": None}
        for age in (90 * DAY - MS, 90 * DAY, 91 * DAY)
    ]
    with case.engine().begin() as conn:
        conn.execute(schema.audit.insert(), rows)
    assert case.sweep().swept == 2


@pytest.mark.rest
async def test_a_sweep_from_a_coroutine(case: TestApp) -> None:
    # contract: X1
    add(case, "succeeded", age=8 * DAY, ended=DAY)
    assert (await case.asweep()).swept == 1


@pytest.mark.rest
def test_a_sweep_emits_one_event_per_table(case: TestApp) -> None:
    # contract: H2, N8
    told: list[Any] = []
    case.app.on("swept")(told.append)
    case.sweep()
    assert told == []
    for _ in range(3):
        add(case, "succeeded", age=8 * DAY, ended=DAY)
    case.sweep()
    [event] = told
    assert (event.name, event.outcome, event.count) == ("swept", "rowlock_job", 3)


@pytest.mark.rest
def test_a_handler_may_run_while_rows_are_swept(case: TestApp, jobs: JobGroup) -> None:
    # contract: N2
    @jobs.job(max_attempts=1, timeout=30, name="looks")
    def looks(ctx: Context) -> None: ...

    add(case, "succeeded", age=8 * DAY, ended=DAY)
    looks.enqueue()
    assert case.drain() == 1
    assert case.sweep().swept == 1
