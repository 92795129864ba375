"""Each rule that `App(strict=True)` changes, beside its default."""

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from rowlock import App, JobGroup
from rowlock.errors import DeclarationError, SettingsError, StartRefused
from rowlock.testing import TestApp
from support.databases import Database
from support.live import Live

SQLITE = pytest.mark.databases("sqlite", reason="L5: elsewhere no lease has to cover the timeout")
NEW_YEAR = datetime(2030, 1, 1, 12, tzinfo=UTC)


def new_app(**options: Any) -> App:
    return App("sqlite:////nowhere/at/all.db", max_attempts=1, timeout=30, **options)


def untyped(order) -> None: ...
def union(order: int | str) -> None: ...
def unkept(order: int) -> int:
    return order


@pytest.mark.foundation("Any function is a job", "Its input is typed, and it returns nothing")
def test_a_loosely_typed_job_is_refused_at_its_declaration() -> None:
    # contract: J6
    for handler, says in (untyped, "has no type"), (union, "is a union"), (unkept, "isn't stored"):
        new_app().job(handler)
        app, group = new_app(strict=True), JobGroup()
        with pytest.raises(DeclarationError, match=says):
            app.job(handler)
        group.job(handler)
        with pytest.raises(DeclarationError, match=says):
            app.include(group)
        assert not app.declared_jobs


def test_strict_is_one_setting() -> None:
    # contract: M2
    assert new_app(strict=True).settings.job == new_app(settings={"job": {"strict": True}}).settings.job
    with pytest.raises(SettingsError, match="Set it in one place"):
        new_app(strict=True, settings={"job": {"strict": False}})
    with pytest.raises(DeclarationError, match="must be True or False"):
        new_app(strict="no")


@pytest.mark.foundation(
    "A waiting job runs if its stored arguments fit the new signature",
    "An unknown job is blocked after an hour, so that deploys can roll",
    "Payloads aren't migrated automatically",
)
async def test_only_a_declared_fingerprint_runs_and_the_rest_is_blocked_at_once(
    app_factory: Callable[..., App], database: Database
) -> None:
    # contract: S7, J10
    earlier, live = Live(app_factory, database), Live(app_factory, database, strict=True)

    def before(order: int) -> None: ...
    def now(order: int, copies: int = 1) -> None: ...
    def upgrade(order: int) -> int:
        return order

    options: dict[str, Any] = {"max_attempts": 1, "timeout": 30}
    for name, handler, accepts in ("same", before, []), ("fits", now, []), ("accepted", now, [upgrade]):
        live.jobs.job(name=name, accepts=accepts, **options)(handler)
    ids = {
        name: earlier.jobs.job(name=name, **options)(before).enqueue(7).id
        for name in ("same", "fits", "accepted", "unknown")
    }
    async with live.worker():
        ended = {name: await live.ended(id_) for name, id_ in ids.items()}
    assert {name: (each.state, each.category) for name, each in ended.items()} == {
        "same": ("succeeded", None),
        "fits": ("blocked", "schema_mismatch"),
        "accepted": ("succeeded", None),
        "unknown": ("blocked", "unknown_job"),
    }
    assert earlier.app.settings.job.unknown_ms == 3_600_000


@pytest.mark.foundation("A def job that completes its work shortly after its timeout has succeeded")
def test_a_late_return_has_timed_out() -> None:
    # contract: R3
    def slow() -> None:
        case.advance(seconds=31)

    for strict, end in (False, ("succeeded", None)), (True, ("dead", "timed_out")):
        app = new_app(strict=strict)
        job = app.job(slow)
        with TestApp(app, allow_failures=True) as case:
            id_ = job.enqueue().id
            case.drain()
            assert (case.jobs.get(id_).state, case.jobs.get(id_).category) == end


@pytest.mark.foundation(
    "File, line and function of an error are stored", "Only a category and a safe summary of an error are stored"
)
def test_no_frames_are_stored() -> None:
    # contract: S3
    def fail() -> None:
        raise ValueError("the card is 4111")

    for strict in (False, True):
        app = new_app(strict=strict)
        job = app.job(fail)
        with TestApp(app, allow_failures=True) as case:
            job.enqueue()
            case.drain()
            with case.engine().connect() as conn:
                stored = "\n".join(conn.connection.driver_connection.iterdump())
        assert "ValueError" in stored
        assert "card is" not in stored
        assert ("test_strict.py:" in stored) is not strict


@pytest.mark.foundation(
    "Missed runs older than catch_up_max are dropped, except the newest",
    "All missed runs are made up, in bounded rounds",
)
def test_all_missed_runs_are_made_up() -> None:
    # contract: T6
    def monthly() -> None: ...

    for strict, months in (False, [4]), (True, [2, 3, 4]):
        app = new_app(strict=strict)
        job = app.job(schedule="0 0 1 * *")(monthly)
        with TestApp(app, now=NEW_YEAR) as case:
            case.schedules.put("edited", job, "0 6 1 * *")
            case.advance(timedelta(days=110))
            case.schedules.put("edited", job, "0 6 1 12 *")
            case.drain()
            runs = [each.record.run_at for each in case.enqueued(job)]
        assert sorted((run.hour, run.month) for run in runs) == [(hour, month) for hour in (0, 6) for month in months]


@SQLITE
@pytest.mark.foundation(
    "On SQLite, a lease that is too short is raised, or gets a warning",
    "On SQLite, the lease is longer than the job's timeout",
)
async def test_a_given_lease_that_is_too_short_refuses_the_start(
    app_factory: Callable[..., App], database: Database
) -> None:
    # contract: L5
    def report() -> None: ...

    for settings, options in ({"lease_ms": 30_000}, {}), ({}, {"lease": 30}):
        lenient, strict = (Live(app_factory, database, strict=each, **settings) for each in (False, True))
        for live in lenient, strict:
            live.jobs.job(max_attempts=1, timeout=30, **options)(report)
        lenient.app._check_start()
        with pytest.raises(StartRefused, match="its lease of 30 s doesn't cover its timeout of 30 s"):
            async with strict.worker():
                pass


@SQLITE
@pytest.mark.parametrize(("settings", "state"), [({"lease_ms": 60_000}, "blocked"), ({}, "succeeded")], ids=str)
@pytest.mark.foundation("A stored timeout that SQLite's lease doesn't cover is blocked")
async def test_a_stored_timeout_that_a_given_lease_does_not_cover_is_blocked(
    app_factory: Callable[..., App], database: Database, settings: dict[str, int], state: str
) -> None:
    # contract: L5, S4
    live, ran = Live(app_factory, database, strict=True, **settings), []

    @live.jobs.job(max_attempts=1, timeout=30)
    def report() -> None:
        ran.append(True)

    async with live.worker():
        assert (await live.ended(report.using(timeout=60).enqueue())).state == state
    assert bool(ran) is (state == "succeeded")
    assert (await live.app.jobs.areplay(runnable=True)).count == 0
    await live.app.aclose()
