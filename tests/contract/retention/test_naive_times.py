"""A naive `datetime.now()` doesn't make a new row look old, on the real clock (N12)."""

import dataclasses
from collections.abc import Callable, Iterator
from contextlib import closing
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
import sqlalchemy as sa
import sqlmodel
from sqlalchemy import orm

from rowlock import App, Archive, Lifecycle, Ttl
from rowlock.testing import TestApp
from support.databases import Database
from support.rows import insert, sweep_once, values
from support.zones import EAST, ZONED, ZONELESS, engine_in, process_in

WEST = "Etc/GMT+8"
"""California's winter time, all year."""
HOUR = timedelta(hours=1)
FOUR_HOURS = Lifecycle("transient", ttl=Ttl("created_at", "4h"))
either_type = pytest.mark.parametrize("kind", [ZONELESS, ZONED], ids=["zoneless", "zoned"])


@pytest.fixture
def engine(migrated_database: Database) -> sa.Engine:
    """An engine whose sessions are in UTC, so that they cause no margin."""
    return engine_in("UTC", migrated_database.sync_url)


@pytest.fixture
def app(engine: sa.Engine) -> Iterator[App]:
    with closing(App(engine)) as made:
        yield made


def table(name: str, kind: Any = ZONELESS, **default: Any) -> sa.Table:
    id_ = sa.Column("id", sa.Integer, primary_key=True, autoincrement=False)
    return sa.Table(name, sa.MetaData(), id_, sa.Column("created_at", kind, **default))


def margins(app: App) -> dict[str, timedelta]:
    return {each.table: each.margin for each in app.retention.plan() if each.margin}


def ago(hours: float) -> datetime:
    return datetime.now(UTC) - hours * HOUR


@pytest.mark.sql
def test_a_row_that_the_workers_machine_has_just_written_stays(app: App, engine: sa.Engine) -> None:
    # contract: N12
    cart = table("cart", default=lambda: datetime.now())  # noqa: DTZ005, PLW0108 - no default that Rowlock knows
    cart.create(engine)
    app.lifecycle(cart, FOUR_HOURS)
    with process_in(WEST):
        insert(engine, cart, [{"id": 1}])
        insert(engine, cart, [{"id": 2, "created_at": ago(12.1).replace(tzinfo=None)}])
        app.run_burst()
        assert margins(app) == {"cart": 8 * HOUR}
    assert values(engine, cart.c.id) == [1]


@either_type
@pytest.mark.parametrize("worker_zone", ["UTC", WEST, EAST])
def test_a_row_that_a_naive_default_has_written_in_any_zone_stays(
    app: App, engine: sa.Engine, kind: Any, worker_zone: str
) -> None:
    # contract: N12
    cart = table("cart", kind, default=datetime.now)
    cart.create(engine)
    app.lifecycle(cart, FOUR_HOURS)
    with process_in("Etc/GMT+12"):
        insert(engine, cart, [{"id": 1}])
    insert(engine, cart, [{"id": 2, "created_at": ago(16.1).replace(tzinfo=None)}])
    with process_in(worker_zone):
        app.run_burst()
    assert values(engine, cart.c.id) == [1]


@pytest.mark.databases("postgresql", "mariadb", "mysql", reason="N12: SQLite's sessions have no zone")
@pytest.mark.filterwarnings("ignore:.*utcnow:DeprecationWarning")
@pytest.mark.parametrize(("default", "hours"), [(datetime.now, 21), (datetime.utcnow, 9)], ids=["now", "utcnow"])
def test_an_eastern_session_makes_a_naive_default_in_a_zoned_column_even_older(
    engine: sa.Engine, default: Callable[[], datetime], hours: int
) -> None:
    # contract: N12
    tokyo = {"options": "-c timezone=Asia/Tokyo"}
    if engine.name != "postgresql":
        tokyo = {"init_command": "SET time_zone = '+09:00'"}
    eastern = sa.create_engine(engine.url, connect_args=tokyo, poolclass=sa.NullPool)
    cart = table("cart", ZONED, default=default)
    cart.create(engine)
    with process_in("Etc/GMT+12"):
        insert(eastern, cart, [{"id": 1}])
    with process_in("UTC"), closing(App(eastern)) as app:
        app.lifecycle(cart, FOUR_HOURS)
        assert sweep_once(app).errors == ()
        assert margins(app) == {"cart": hours * HOUR}
    assert values(engine, cart.c.id) == [1]


@pytest.mark.databases("sqlite", reason="N12: the declaration decides this")
def test_each_way_to_declare_a_naive_default_has_a_margin(app: App, engine: sa.Engine) -> None:
    # contract: N12
    class Base(orm.MappedAsDataclass, orm.DeclarativeBase): ...

    class Model(sqlmodel.SQLModel, registry=orm.registry()):
        metadata = sa.MetaData()

    class Factory(Base):
        __tablename__ = "factory"
        id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
        created: orm.Mapped[datetime] = orm.mapped_column("created_at", default_factory=datetime.now)

    class OtherColumn(Base):
        __tablename__ = "other_column"
        id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
        created_at: orm.Mapped[datetime] = orm.mapped_column(default_factory=lambda: datetime.now(UTC))
        shown_at: orm.Mapped[datetime] = orm.mapped_column(default_factory=datetime.now)

    class Plain(Model, table=True):
        id: int = sqlmodel.Field(primary_key=True)
        created_at: datetime = sqlmodel.Field(default_factory=datetime.now, sa_type=sa.DateTime)

    class OwnColumn(Model, table=True):
        id: int = sqlmodel.Field(primary_key=True)
        created_at: datetime = sqlmodel.Field(default_factory=datetime.now, sa_column=sa.Column(sa.DateTime))

    @dataclasses.dataclass
    class Imperative:
        id: int
        created_at: datetime = dataclasses.field(default_factory=datetime.now)

    orm.registry().map_imperatively(Imperative, table("imperative"))
    tables = [table("on_update", onupdate=datetime.now), table("today", default=datetime.today)]
    in_utc = [table("utcnow", default=datetime.utcnow), table("aware", default=lambda: datetime.now(UTC))]
    for each in (Factory, OtherColumn, Plain, OwnColumn, Imperative, *tables, *in_utc):
        getattr(each, "__table__", each).create(engine)
        app.lifecycle(each, FOUR_HOURS)
    with process_in("UTC"):
        naive = ["factory", "plain", "owncolumn", "imperative", "on_update", "today"]
        assert margins(app) == dict.fromkeys(naive, 12 * HOUR)


def test_a_naive_default_keeps_its_margin_through_two_archives(app: App, engine: sa.Engine) -> None:
    # contract: N12
    tables = [table("cart", default=datetime.now), table("old_cart"), table("oldest_cart")]
    for each in tables:
        each.create(engine)
    app.lifecycle(tables[0], Lifecycle("audit", archive=Archive(table("old_cart"), "1h")))
    app.lifecycle(tables[1], Lifecycle("audit", archive=Archive(tables[2], "2h", keep="3h")))
    with process_in("UTC"):
        assert margins(app) == {each.name: 12 * HOUR for each in tables}


@either_type
def test_rows_in_utc_still_expire_in_the_west(app: App, engine: sa.Engine, kind: Any) -> None:
    # contract: N12
    login = table("login", kind, default=lambda: datetime.now(UTC))
    login.create(engine)
    insert(engine, login, [{"id": hours, "created_at": ago(hours + 0.1)} for hours in (3, 4, 12)])
    app.lifecycle(login, FOUR_HOURS)
    with process_in(WEST):
        app.run_burst()
        assert "rowlock_job" not in margins(app)
    assert values(engine, login.c.id) == ([3] if kind is ZONED and engine.name == "postgresql" else [3, 4])


def test_the_kits_clock_has_no_zone(app: App, engine: sa.Engine) -> None:
    # contract: N12
    cart = table("cart", default=datetime.now)
    cart.create(engine)
    app.lifecycle(cart, FOUR_HOURS)
    with process_in(WEST), TestApp(app, engine=engine) as case:
        insert(engine, cart, [{"id": 1, "created_at": case.now}])
        case.advance(4.1 * HOUR)
        assert case.sweep().swept == 1
