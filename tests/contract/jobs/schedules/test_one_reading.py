"""A schedule's times have one reading: its day fields, and the date of a manual run."""

from datetime import UTC, datetime
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import App, Context, Cron, JobGroup, Retry
from rowlock.errors import DeclarationError
from rowlock.testing import TestApp

START = datetime(2030, 1, 31, 23, 50, tzinfo=UTC)
STARRED, EITHER = "0 9 */2 * MON", "0 9 1-31/2 * MON"


def new_app(**options: Any) -> App:
    return App("sqlite:////nowhere/at/all.db", max_attempts=3, timeout=30, **options)


def report() -> None: ...


@pytest.mark.parametrize("is_declared", [True, False])
def test_a_manual_run_keeps_its_date(engine: sa.Engine, is_declared: bool) -> None:  # contract: T9
    app, seen = new_app(), []

    @app.job(name="bill", schedule="@yearly" if is_declared else None)
    def bill(ctx: Context) -> Retry | None:
        seen.append((ctx.run_at, dict(ctx.headers)))
        return Retry("20m") if ctx.attempt == 1 else None

    with TestApp(app, engine=engine, now=START) as t:
        if not is_declared:
            app.schedules.put("bill", bill, "@yearly")
        app.schedules.run("bill")
        t.drain()
        t.advance(minutes=21)
        t.drain()
    assert seen == [(START, {})] * 2


@pytest.mark.foundation(
    "A schedule is refused if it restricts both day fields and begins one with *, which a crontab reads differently"
)
@pytest.mark.parametrize(
    "when", [STARRED, "0 9 1 * */2", "0 9 */2 * MON#1", ["@daily", Cron(STARRED, timezone="Europe/Berlin")]], ids=str
)
def test_day_fields_that_a_crontab_reads_differently_are_refused(when: Any) -> None:  # contract: T2
    app, group = new_app(), JobGroup()
    job = app.job(name="plain")(report)
    group.job(name="included", schedule=when, max_attempts=1, timeout=30)(report)
    with TestApp(app):
        for declare in (
            lambda: new_app().job(name="own", schedule=when)(report),
            lambda: new_app(include=[group]),
            lambda: app.schedule("named", job, when),
            lambda: app.schedules.put("stored", job, when),
        ):
            with pytest.raises(DeclarationError, match=r"two readings.*1-31.*ctx\.run_at"):
                declare()
        assert app.schedules.list() == []


def test_the_advised_spellings_and_other_stars_are_accepted() -> None:  # contract: T2
    assert (Cron(EITHER), Cron("0 9 1 * 0-6/2")) == (Cron(STARRED), Cron("0 9 1 * */2"))
    app = new_app()
    job = app.job(name="report")(report)
    with TestApp(app):
        for when in EITHER, "0 9 1 * 0-6/2", "0 9 */2 * *", "0 9 * * */2", "0 9 */1 * MON", "*/5 */2 1 */2 MON":
            assert app.schedules.put(when, job, when)


def test_a_strict_application_and_a_stored_schedule_keep_either_day(database_url: str) -> None:  # contract: T2
    group = JobGroup()
    job = group.job(name="report", schedule=STARRED, max_attempts=1, timeout=30)(report)
    strict = App(database_url, include=[group], strict=True)
    strict.schedule("named", job, STARRED)
    strict.migrate()
    strict.schedules.put("stored", job, STARRED)
    stored = strict.schedules.get("stored")
    strict.close()

    app = App(database_url, max_attempts=1, timeout=30)
    app.job(name="report")(report)
    assert (app.schedules.get("stored").state, app.schedules.get("stored").next) == ("ok", stored.next)
    assert app.schedules.run("stored").created
    app.close()
