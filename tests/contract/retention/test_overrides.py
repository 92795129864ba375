"""An override that may be meant to keep rows for longer stops every sweep until it is corrected (N5)."""

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import sqlalchemy as sa

from rowlock import App, Archive, Lifecycle, Retention
from rowlock.errors import StartRefused
from rowlock.testing import TestApp
from support.databases import Database
from support.rows import count, insert

MONTH = Lifecycle("audit", retention=Retention("30d"))
WithOverrides = Callable[[dict[str, str]], App]
without_queries = pytest.mark.databases("sqlite", reason="N5: no statement decides this")


def table(name: str, schema: str | None = None) -> sa.Table:
    columns = sa.Column("id", sa.Integer, primary_key=True), sa.Column("created_at", sa.DateTime)
    return sa.Table(name, sa.MetaData(), *columns, schema=schema)


def refusals(app: App) -> list[str]:
    return [each.message for each in app.check() if each.code == "retention"]


@pytest.fixture
def with_overrides(app_factory: Callable[..., App], database: Database) -> WithOverrides:
    def make(overrides: dict[str, str]) -> App:
        return app_factory(
            settings={"database": {"default": {"url": database.url}}, "retention": {"overrides": overrides}}
        )

    return make


def logins(app: App, engine: sa.Engine) -> sa.Table:
    """Declare a table that keeps its rows for a month, with one row of 100 days."""
    login = table("login")
    login.create(engine)
    insert(engine, login, [{"id": 1, "created_at": datetime.now(UTC).replace(tzinfo=None) - timedelta(days=100)}])
    app.lifecycle(login, MONTH)
    return login


@pytest.mark.parametrize(
    ("name", "window", "reason"),
    [
        ("login", "120m", "minutes or months"),
        ("login", "18m", "minutes or months"),
        ("login", "1y 6m", "minutes or months"),
        ("login", "3650", "no unit"),
        ("login", "never", "isn't a duration"),
        ("login", "0d", "out of bounds"),
        ("logins", "540d", "did you mean login"),
        ("rowlock_job", "5m", "minutes or months"),
    ],
)
def test_a_bad_override_refuses_the_start(
    with_overrides: WithOverrides, engine: sa.Engine, name: str, window: str, reason: str
) -> None:
    # contract: N5
    app = with_overrides({name: window})
    login = logins(app, engine)
    with pytest.raises(StartRefused, match=rf"retention\.overrides\.{name} .*{reason}") as refused:
        app.run_burst()
    assert refusals(app) == app.retention.violations() == [str(refused.value)]
    assert count(engine, login) == 1


@without_queries
async def test_a_bad_override_refuses_the_lifespan(with_overrides: WithOverrides, engine: sa.Engine) -> None:
    # contract: N5
    app = with_overrides({"login": "18m"})
    logins(app, engine)
    with pytest.raises(StartRefused, match="ambiguous"):
        async with app.lifespan():
            pass


@without_queries
def test_the_kit_does_not_sweep_with_a_bad_override(with_overrides: WithOverrides, engine: sa.Engine) -> None:
    # contract: N5
    app = with_overrides({"logins": "540d"})
    login = logins(app, engine)
    with TestApp(app, engine=engine) as case, pytest.raises(StartRefused, match="logins"):
        case.sweep()
    assert count(engine, login) == 1


def test_a_worker_starts_with_overrides_that_lose_no_row(with_overrides: WithOverrides, engine: sa.Engine) -> None:
    # contract: N5
    app = with_overrides({"login": "300s", "receipt": "1y", "rowlock_job": "2h", "rowlock_audit": "1h30m"})
    login = logins(app, engine)
    app.lifecycle(table("receipt"), Lifecycle("record"))
    app.retention_floor("rowlock_job", at_least="24h", who="billing", why="it looks back", remedy="keep a day")
    app.run_burst()
    assert count(engine, login) == 0
    assert [message.split()[0] for message in app.retention.violations()] == [
        "retention.overrides.rowlock_job",
        "retention.overrides.receipt",
    ]


@without_queries
def test_an_override_needs_the_tables_schema(with_overrides: WithOverrides) -> None:
    # contract: N5
    app = with_overrides({"login": "1y", "shop.cart": "1y"})
    for name in "login", "cart":
        app.lifecycle(table(name, "shop"), MONTH)
    [refusal] = refusals(app)
    assert "did you mean shop.login" in refusal


@without_queries
@pytest.mark.parametrize(("window", "is_refused"), [("2y", True), ("10y", False)])
def test_an_override_does_not_shorten_an_archives_other_window(
    with_overrides: WithOverrides, window: str, is_refused: bool
) -> None:
    # contract: N5
    app = with_overrides({"old_mail": window})
    old_mail = table("old_mail")
    app.lifecycle(table("mail"), Lifecycle("audit", archive=Archive(old_mail, "90d", keep="10y")))
    assert refusals(app) == []
    app.lifecycle(old_mail, Lifecycle("audit", retention=Retention("1y", only_when={"id": 1})))
    assert ["365 d and 3,650 d" in each for each in refusals(app)] == [True] * is_refused


@without_queries
@pytest.mark.parametrize(("other_window", "is_refused"), [("10y", True), ("30d", False)])
def test_an_override_does_not_shorten_a_namesake_in_another_database(
    app_factory: Callable[..., App], tmp_path: Path, other_window: str, is_refused: bool
) -> None:
    # contract: N5
    databases = {name: {"url": f"sqlite:///{tmp_path / name}.db"} for name in ("default", "bank")}
    app = app_factory(settings={"database": databases, "retention": {"overrides": {"login": "7d"}}}, migrate=False)
    app.lifecycle(table("login"), MONTH)
    app.lifecycle(table("login"), Lifecycle("audit", retention=Retention(other_window)), database="bank")
    assert len(refusals(app)) == is_refused
