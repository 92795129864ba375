"""A schedule's start, end and earlier names, and the time in which nobody declares it (T14-T16)."""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import App, Every
from rowlock.errors import DeclarationError, InvalidState
from rowlock.store import schema
from rowlock.testing import TestApp
from support import schedulers

START = datetime(2027, 3, 1, 12, tzinfo=UTC)
any_database = pytest.mark.databases("sqlite", reason="T14-T16: the rule doesn't depend on the database")


def at(seconds: float) -> datetime:
    return START + timedelta(seconds=seconds)


def program(*names: str, job: str = "payout", strict: bool = False, **options: Any) -> App:
    """Return an application with one job, and a schedule for it under each name."""
    app = App("sqlite:////nowhere/at/all.db", strict=strict)

    @app.job(name=job, max_attempts=1, timeout=30)
    def payout() -> None: ...

    for name in names:
        app.schedule(name, payout, Every(10), catch_up="all", **options)
    return app


class Site:
    """A database with a test clock, on which schedulers of several programs run."""

    def __init__(self, engine: sa.Engine) -> None:
        self.engine, self.app = engine, program()
        self.case = TestApp(self.app, engine=engine, now=START)

    def put(self, name: str, when: Any = timedelta(seconds=10), **options: Any) -> bool:
        return self.app.schedules.put(name, self.app.declared_jobs["payout"], when, **options)

    def runs(self) -> list[float]:
        with self.engine.connect() as conn:
            rows = conn.execute(schema.job.select().order_by(schema.job.c.id))
            return [(row.run_at - START).total_seconds() for row in rows]

    async def start(self, app: App) -> Any:
        service = schedulers.scheduler(self.case._test_databases["default"], app)
        await self.step(0, service)
        return service

    async def step(self, seconds: float, *services: Any) -> None:
        self.case.advance(seconds)
        for service in services:
            while await service.work() == 0:
                pass


@pytest.fixture
def site(engine: sa.Engine, migrated_database: object) -> Iterator[Site]:
    made = Site(engine)
    with made.case:
        yield made


# --- start and end (T14) ----------------------------------------------------------------------------------------------


async def test_an_interval_runs_from_its_start_to_its_end(site: Site) -> None:
    # contract: T14 T11
    site.put("s", start_at=at(33.5004), end_at=at(53.5))
    info = site.app.schedules.get("s")
    assert (info.next, info.start_at, info.end_at) == (at(33.5), at(33.5), at(53.5))
    assert (
        info.description
        == "every 10 seconds, from 2027-03-01 12:00:33.500000 UTC, until 2027-03-01 12:00:53.500000 UTC"
    )
    worker = await site.start(site.app)
    for _ in range(8):
        await site.step(10, worker)
    assert site.runs() == [33.5, 43.5, 53.5]
    assert (site.app.schedules.get("s").state, site.app.schedules.get("s").next) == ("ended", None)
    site.put("s", start_at=at(33.5), end_at=at(90))
    await site.step(60, worker)
    assert site.runs()[3:] == [83.5]


@any_database
@pytest.mark.parametrize("when", [Every(60), "* * * * *"], ids=["interval", "cron"])
@pytest.mark.parametrize(("catch_up", "runs"), [("all", [120, 180, 240]), ("latest", [240]), ("none", [])])
async def test_catch_up_stays_between_start_and_end(site: Site, when: Any, catch_up: str, runs: list[int]) -> None:
    # contract: T14 T6
    site.put("s", when, start_at=at(120), end_at=at(250), catch_up=catch_up)
    await site.step(3_600, await site.start(site.app))
    assert (site.runs(), site.app.schedules.get("s").state) == (runs, "ended")


@any_database
async def test_a_declared_start_in_the_past_only_shifts_the_times(site: Site) -> None:
    # contract: T14 T4 T7
    await site.step(20, await site.start(program("s", start_at=at(-97))))
    assert site.runs() == [3, 13]
    await site.step(20, await site.start(program("s", start_at=at(-96))))
    assert site.runs() == [3, 13]  # the change isn't accepted


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"start_at": START.replace(tzinfo=None)}, "Pass a datetime with a time zone"),
        ({"end_at": "2027-03-01"}, "Pass a datetime with a time zone"),
        ({"end_at": datetime.max.replace(tzinfo=UTC)}, "in the years"),
        ({"start_at": at(1), "end_at": START}, "before start_at"),
        ({"aliases": "old"}, "Pass a list of names"),
        ({"aliases": ["a"]}, "an alias repeats"),
        ({"aliases": ["old"]}, "the alias 'old' is taken by schedule 'a'"),
    ],
)
def test_invalid_options_are_refused(options: dict[str, Any], message: str) -> None:
    # contract: T14 T15
    with pytest.raises(DeclarationError, match=message):
        program("a", "b", **options)


# --- earlier names (T15) ----------------------------------------------------------------------------------------------


@pytest.mark.sql
async def test_a_renamed_schedule_runs_once_in_a_deploy_and_a_rollback(
    site: Site, caplog: pytest.LogCaptureFixture
) -> None:
    # contract: T15 T16
    old, new = await site.start(program("old")), await site.start(program("new", aliases=["old"]))
    await site.step(10, old, new)
    await site.step(10, new, old)
    await old.leave()
    await site.step(10, new)
    await new.leave()
    await site.step(25)
    old = await site.start(program("old"))
    await site.step(10, old)
    await site.step(0, await site.start(program("new", aliases=["old"])))
    assert site.runs() == [10, 20, 30, 40, 50, 60]
    assert "may run twice" not in caplog.text


@any_database
async def test_a_run_under_the_old_name_is_not_owed_under_the_new_one(site: Site) -> None:
    # contract: T15 T16
    await (await site.start(program("old"))).leave()
    await (await site.start(program("new", aliases=["old"]))).leave()
    await site.step(25)
    await (await site.start(program("old"))).leave()
    await site.step(1)
    with site.engine.begin() as conn:  # as if the row of "new" had been skipped in a later transaction
        conn.execute(schema.schedule.update().where(schema.schedule.c.backlog != "").values(cursor_at=at(26)))
    await site.step(5, await site.start(program("new", aliases=["old"])))
    assert site.runs() == [10, 20, 30]


async def test_put_renames_a_schedule(site: Site) -> None:
    # contract: T15
    site.put("old", catch_up="all")
    await site.step(25)
    assert not site.put("new", Every(7), aliases=["older", "old"], catch_up="all", start_at=START)
    await site.step(5, await site.start(site.app))
    assert site.runs() == [10, 20, 28]
    site.put("paused")
    site.app.schedules.pause("paused")
    site.put("new", aliases=["paused"])
    assert [(each.name, each.state) for each in site.app.schedules.list()] == [("new", "paused")]


@any_database
async def test_put_does_not_take_over_a_declared_schedule(site: Site) -> None:
    # contract: T15
    await site.start(program("stored"))
    site.app.schedule("declared", site.app.declared_jobs["payout"], "@daily")
    for alias in ("stored", "declared"):
        with site.engine.begin() as conn, pytest.raises(InvalidState, match=f"'{alias}' was declared in code"):
            site.put("new", aliases=[alias], connection=conn)
    assert [each.name for each in site.app.schedules.list()] == ["declared", "stored"]


async def test_a_worker_warns_of_a_schedule_with_two_names(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    # contract: T15
    regions = program()

    @regions.job(name="report", max_attempts=1, timeout=30)
    def report(region: str) -> None: ...

    for region in ("eu", "us"):
        regions.schedule(region, report.prepare(region), Every(10))
    await site.start(regions)
    await site.start(program("old"))
    assert "may run twice" not in caplog.text
    await site.start(program("new"))
    assert "schedules 'new' and 'old' enqueue job 'payout' at the same times" in caplog.text
    await site.start(program("a", "b", job="twice"))
    assert "schedules 'b' and 'a' enqueue job 'twice' at the same times" in caplog.text


# --- undeclared time (T16) --------------------------------------------------------------------------------------------


@pytest.mark.foundation("Runs are skipped for the time in which workers ran the job without declaring its schedule")
@pytest.mark.parametrize(
    ("between", "runs"),
    [
        pytest.param({}, [10, 20, 50, 60], id="the job's worker"),
        pytest.param({"job": "other"}, [10, 20, 30, 40, 50, 60], id="another program"),
        pytest.param({"strict": True}, [10, 20, 30, 40, 50, 60], id="strict"),
    ],
)
async def test_only_undeclared_time_is_skipped(site: Site, between: dict[str, Any], runs: list[int]) -> None:
    # contract: T16
    await (await site.start(program("s"))).leave()
    await site.step(25)
    await site.step(20, await site.start(program(**between)))
    await site.step(20)
    await site.start(program("s"))
    assert site.runs() == runs


@any_database
async def test_nothing_is_skipped_while_a_live_worker_declares_the_schedule(site: Site) -> None:
    # contract: T16
    declaring, other = await site.start(program("s")), await site.start(program())
    await site.step(20, other, declaring)
    await site.step(40, other)  # the declaring worker was killed
    await site.step(10, await site.start(program("s")))
    assert site.runs() == [10, 20, 70]


@any_database
async def test_a_schedule_that_another_program_suspended_is_skipped_too(site: Site) -> None:
    # contract: T16 T12
    await (await site.start(program("s"))).leave()
    await site.step(45, await site.start(program(job="other")))
    assert schedulers.rows(site.case._test_databases["default"])["s"].next_at is None
    await site.step(20, await site.start(program()))
    await site.start(program("s"))
    assert site.runs() == [10, 20, 30, 40]


@any_database
async def test_a_schedule_belongs_to_its_current_job(site: Site) -> None:
    # contract: T16
    await (await site.start(program("s"))).leave()
    await (await site.start(program("s", job="other"))).leave()
    await site.step(20, await site.start(program()))
    await site.start(program("s", job="other"))
    assert site.runs() == [10, 20]


@any_database
async def test_an_outage_is_not_undeclared_time(site: Site) -> None:
    # contract: T16
    declaring, other = await site.start(program("s")), await site.start(program())
    other.health.failed(TimeoutError())
    await site.step(65, other)  # it reconnects first, and the outage has expired all heartbeats
    other.health.worked()
    await site.step(10, other)
    await site.step(10, declaring)
    assert site.runs() == [10, 20, 30, 40, 50, 60, 70, 80]

    await declaring.leave()
    await site.step(10, other)
    await site.step(20, other)
    await site.start(program("s"))
    assert site.runs()[8:] == [90]  # 30 s after the outage, runs are skipped again
