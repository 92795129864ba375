"""A time in a user's table is the same instant in any zone of the process, the session and the server (Q13, N12)."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import closing, nullcontext
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from unittest.mock import Mock
from zoneinfo import ZoneInfo

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from rowlock import AdvisoryLock, App, Archive, Context, Dead, Lease, Lifecycle, QueueTable, Retry, RowLock, Ttl
from rowlock.errors import ArgumentError, StartRefused
from rowlock.testing import TestApp
from support import own, pooler, session_defaults
from support.cli import commands
from support.databases import Database
from support.installed import skip_or_fail
from support.suites import SERVERS
from support.urls import sync_url
from support.waiting import wait_until
from support.zones import (
    DRIVERS,
    EAST,
    KINDS,
    REPEATED_HOUR,
    WEST,
    ZONED,
    ZONELESS,
    AwareOnly,
    Kind,
    NaiveOnly,
    Unchanged,
    engine_in,
    instant,
    process_in,
    set_zone,
)

MINUTE = timedelta(minutes=1)
HOUR = timedelta(hours=1)
DAY = timedelta(days=1)
WINTER = datetime(2027, 1, 15, 12, tzinfo=UTC)
FOR_AN_HOUR = Lifecycle("transient", ttl=Ttl("created_at", "1h"))
Factory = Callable[..., App]
on_servers = pytest.mark.databases(*SERVERS, reason="Q13: SQLite's sessions have no zone")
# By position, so that a landing takes each database's first driver for one variant, and runs it only where `sql` says.
all_drivers = pytest.mark.parametrize(
    ("dialect", "driver"),
    [
        pytest.param(dialect, position, id=f"{dialect}-{name}")
        for dialect, names in DRIVERS.items()
        for position, name in enumerate(names)
    ],
    indirect=["driver"],
)


@pytest.fixture
def driver(dialect: str, request: pytest.FixtureRequest) -> str:
    return DRIVERS[dialect][request.param]


@pytest.fixture(params=[WEST, EAST])
def zone(request: pytest.FixtureRequest) -> Iterator[str]:
    """The zone for the application's sessions. The process is in the other one."""
    with process_in(EAST if request.param == WEST else WEST):
        yield request.param


@pytest.fixture
def utc(migrated_database: Database) -> Iterator[sa.Connection]:
    """A session in UTC, in which the test sees what is stored."""
    with engine_in("UTC", migrated_database.sync_url).connect() as conn:
        yield conn.execution_options(isolation_level="AUTOCOMMIT")


def times(conn: sa.Connection, column: sa.Column[Any]) -> list[datetime]:
    return sorted(instant(at) for at in conn.scalars(sa.select(column)) if at is not None)


@on_servers
def test_a_listener_may_set_the_zone_at_connect_but_not_at_checkout(utc: sa.Connection, dialect: str) -> None:
    # contract: Q13, N12
    def start(event: str, zone: str) -> None:
        engine = engine_in("UTC", utc.engine.url)

        @sa.event.listens_for(engine, event)
        def listener(raw: Any, *_: object) -> None:
            raw.cursor().execute(set_zone(dialect, zone))
            raw.commit()

        app = App(engine)

        @app.job(max_attempts=1, timeout=30)
        def idle() -> None: ...

        with closing(app), app.worker_thread():
            pass

    start("connect", WEST)
    start("checkout", "UTC")
    with pytest.raises(StartRefused, match="checkout"):
        start("checkout", WEST)


# --- queue tables -----------------------------------------------------------------------------------------------------


def mail_table(name: str, kind: Any, **run_at: Any) -> sa.Table:
    return sa.Table(
        name,
        sa.MetaData(),
        sa.Column("id", sa.Integer, primary_key=True),
        sa.Column("attempt", sa.Integer),
        sa.Column("run_at", kind, **run_at),
        sa.Column("until", kind),
        sa.Column("done_at", kind),
    )


def queue_of(table: sa.Table, form: str = "lease") -> QueueTable:
    claim = {"lease": Lease(60), "row lock": RowLock(), "advisory": AdvisoryLock("mail-{id}")}[form]
    lease = "until" if form == "lease" else None
    return QueueTable(
        table, id="id", attempt="attempt", run_at="run_at", processed_at="done_at", lease=lease, claim=claim
    )


class Mails:
    """A queue table of one kind, whose handler retries each row at `retry_at`, and then acknowledges it."""

    def __init__(self, app: App, utc: sa.Connection, name: str, retry_at: datetime, form: str = "lease") -> None:
        self.real = mail_table(name, KINDS[name].real)
        self.real.create(utc)
        self.seen: list[tuple[datetime, datetime]] = []
        """For each attempt, `run_at` in the context and in the row."""

        @app.subscribe(queue_of(mail_table(name, KINDS[name].declared), form), workers=1)
        async def send(row: dict[str, Any], ctx: Context) -> Retry | None:
            self.seen.append((ctx.run_at, instant(row["run_at"])))
            return Retry(run_at=retry_at) if ctx.attempt == 1 else None

        self.send = send


def insert_into(engine: Any, tables: list[Mails], **columns: Any) -> None:
    async def ainsert() -> None:
        async with engine.begin() as conn:
            for each in tables:
                await each.send.ainsert(connection=conn, **columns)

    if not isinstance(engine, sa.Engine):
        asyncio.run(ainsert())
        return
    with engine.begin() as conn:
        for each in tables:
            each.send.insert(connection=conn, **columns)


@all_drivers
@pytest.mark.sql
@pytest.mark.rest
def test_each_kind_of_column_keeps_its_instants_while_the_clocks_change(
    app_factory: Factory, utc: sa.Connection, driver: str, zone: str
) -> None:
    # contract: Q13
    engine = engine_in(zone, utc.engine.url, driver)
    app = app_factory()
    second = REPEATED_HOUR[zone]
    first = second - HOUR  # the local clocks show the same time
    tables = [Mails(app, utc, name, second.astimezone(ZoneInfo(zone))) for name in KINDS]

    def stored(column: str) -> dict[str, list[datetime]]:
        return {each.real.name: times(utc, each.real.c[column]) for each in tables}

    with TestApp(app, engine=engine, now=first - MINUTE) as case:
        insert_into(engine, tables, run_at=first.astimezone(ZoneInfo(zone)))
        assert stored("run_at") == {name: [first] for name in KINDS}
        assert case.drain() == 0
        case.advance(HOUR)
        assert case.drain() == len(KINDS)
        assert stored("run_at") == {name: [second] for name in KINDS}
        case.advance(MINUTE)
        assert case.drain() == len(KINDS)
    assert stored("done_at") == {name: [second] for name in KINDS}
    assert [each.seen for each in tables] == [[(first, first), (second, second)]] * len(KINDS)


@on_servers
@pytest.mark.main("postgresql")
def test_a_worker_outside_utc_settles_each_row_once(app_factory: Factory, utc: sa.Connection, zone: str) -> None:
    # contract: Q13
    app = app_factory()
    now = datetime.now(UTC).replace(microsecond=0)
    tables = [Mails(app, utc, name, now + 30 * MINUTE) for name in ("zoned", "zoneless")]
    for attempt in (1, 2):  # one row is retried, and one is acknowledged
        insert_into(engine_in(zone, utc.engine.url), tables, run_at=now - MINUTE, attempt=attempt)
    assert [times(utc, each.real.c.run_at) for each in tables] == [[now - MINUTE] * 2] * 2
    with app.worker_thread():
        wait_until(lambda: all(len(each.seen) >= 2 for each in tables))
    for each in tables:
        assert times(utc, each.real.c.run_at) == [now - MINUTE, now + 30 * MINUTE]
        assert [abs(at - now) < 10 * MINUTE for at in times(utc, each.real.c.done_at)] == [True]
        assert len(each.seen) == 2


@on_servers
@pytest.mark.parametrize("form", ["row lock", "lease", "advisory"])
def test_a_zone_that_a_handler_sets_does_not_reach_its_settlement(
    app_factory: Factory, utc: sa.Connection, dialect: str, form: str
) -> None:
    # contract: Q13
    app = app_factory()
    mail = mail_table("mail", ZONELESS)
    dead = mail_table("dead", ZONED)
    mail.create(utc)
    dead.create(utc)

    @app.subscribe(queue_of(mail, form), transactional=True, max_attempts=2, dead_letter=dead)
    def send(ctx: Context) -> Dead | None:
        ctx.connection.exec_driver_sql(set_zone(dialect, WEST))
        return Dead("no address") if ctx.id == 2 else None

    utc.execute(mail.insert(), [{"id": id_, "run_at": WINTER} for id_ in (1, 2)])
    with TestApp(app, engine=utc.engine, now=WINTER, allow_failures=True) as case:
        assert case.drain() == 2
    assert times(utc, mail.c.done_at) == [WINTER]
    assert times(utc, dead.c.run_at) == [WINTER]


@on_servers
@pytest.mark.sql
def test_insert_leaves_the_callers_zone_to_other_columns(app_factory: Factory, utc: sa.Connection, zone: str) -> None:
    # contract: Q13
    table = mail_table("mail", ZONED)
    table.append_column(sa.Column("created_at", ZONELESS, server_default=sa.func.now()))
    table.create(utc)

    @app_factory().subscribe(queue_of(table))
    def send() -> None: ...

    with engine_in(zone, utc.engine.url).begin() as conn:
        conn.execute(table.insert())
        send.insert(connection=conn, run_at=WINTER)
        with process_in("UTC"):
            send.insert(connection=conn, run_at=WINTER.replace(tzinfo=None))
    assert times(utc, table.c.run_at) == [WINTER, WINTER]
    created = times(utc, table.c.created_at)
    assert created[-1] - created[0] < 10 * MINUTE


@pytest.mark.parametrize("kind", [ZONED, ZONELESS, AwareOnly, NaiveOnly, Unchanged])
@pytest.mark.parametrize("machine", [WEST, "Europe/London"])
async def test_insert_refuses_a_naive_time_outside_of_utc(
    app_factory: Factory, migrated_database: Database, utc: sa.Connection, kind: Any, machine: str
) -> None:
    # contract: Q13
    table = mail_table("mail", kind)
    table.append_column(sa.Column("typed_at", ZONELESS))
    table.create(utc)
    naive = WINTER.replace(tzinfo=None)

    @app_factory().subscribe(queue_of(table))
    def send() -> None: ...

    with process_in(machine):
        async with create_async_engine(migrated_database.async_url, poolclass=sa.NullPool).begin() as async_conn:
            with pytest.raises(ArgumentError, match="'run_at' has no time zone"):
                await send.ainsert(connection=async_conn, run_at=naive)
        with engine_in("UTC", utc.engine.url).begin() as conn:
            with pytest.raises(ArgumentError, match="'run_at' has no time zone"):
                send.insert(connection=conn, run_at=naive)
            send.insert(connection=conn, run_at=WINTER, typed_at=naive)
    assert times(utc, table.c.run_at) == [WINTER]


class FromLocalTime(sa.TypeDecorator[datetime]):
    impl = sa.DateTime(timezone=True)
    cache_ok = True

    def process_bind_param(self, value: Any, dialect: sa.Dialect) -> Any:
        return value and value.astimezone(UTC)


def test_insert_takes_a_naive_time_that_the_columns_type_converts(app_factory: Factory, utc: sa.Connection) -> None:
    # contract: Q13
    table = mail_table("mail", FromLocalTime)
    table.create(utc)

    @app_factory().subscribe(queue_of(table))
    def send() -> None: ...

    with process_in(WEST), engine_in("UTC", utc.engine.url).begin() as conn:
        send.insert(connection=conn, run_at=local(WINTER, WEST))
    assert times(utc, table.c.run_at) == [WINTER]


@on_servers
@pytest.mark.sql
def test_the_kit_works_on_a_connection_in_another_zone(app_factory: Factory, utc: sa.Connection, dialect: str) -> None:
    # contract: Q13, N12
    app = app_factory()
    tables = [Mails(app, utc, name, WINTER + MINUTE) for name in ("zoned", "zoneless")]
    login = log_table(utc, "login", KINDS["zoneless"], local(WINTER - HOUR), local(WINTER - 58 * MINUTE))
    app.lifecycle(login, FOR_AN_HOUR)
    with engine_in(WEST, utc.engine.url).connect() as conn, TestApp(app, connection=conn, now=WINTER) as case:
        for each in tables:
            each.send.insert(connection=conn, run_at=WINTER)
        assert case.drain() == 2
        case.advance(MINUTE)
        assert case.drain() == 2
        assert case.sweep().swept == 1
        read_zone = "SHOW timezone" if dialect == "postgresql" else "SELECT @@time_zone"
        assert conn.exec_driver_sql(read_zone).scalar() in (WEST, "-08:00")
    assert [each.seen[0] for each in tables] == [(WINTER, WINTER)] * 2


def defaults_of(dialect: str) -> dict[str, tuple[Any, dict[str, Any]]]:
    """Return types and defaults for `run_at`. Those that store local time have names that begin with "local"."""
    now = sa.func.datetime("now", "localtime") if dialect == "sqlite" else sa.func.now()
    in_utc = {"sqlite": sa.func.now(), "postgresql": sa.func.timezone("utc", sa.func.now())}
    return {
        "local_on_server": (ZONELESS, {"server_default": now}),
        "local_in_insert": (ZONELESS, {"default": now}),
        "in_utc": (ZONELESS, {"server_default": in_utc.get(dialect, sa.text("(utc_timestamp())"))}),
        "with_zone": (ZONED, {"server_default": sa.func.now()}),
    }


@pytest.mark.sql
@pytest.mark.rest
def test_check_and_the_start_warn_of_a_local_default(
    utc: sa.Connection,
    dialect: str,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # contract: Q13
    app = App(engine_in(WEST, utc.engine.url))
    defaults = defaults_of(dialect)
    tables = [mail_table(name, kind, **default) for name, (kind, default) in defaults.items()]
    for table in (*tables, mail_table("undeclared", ZONELESS, **defaults["local_on_server"][1])):
        table.create(utc)
    tables.append(mail_table("undeclared", ZONED))
    for table in tables:

        @app.subscribe(queue_of(table))
        def send() -> None: ...

    def warned(text: str) -> list[str]:
        return [table.name for table in tables if f"'{table.name}': column 'run_at'" in text]

    with closing(app), app.worker_thread():
        assert warned(caplog.text) == ["local_on_server", "local_in_insert", "undeclared"]
    monkeypatch.setattr("rowlock.cli.check.load_app", lambda _: app)
    monkeypatch.setattr(App, "check", lambda _: [])  # it would report other tests' groups
    capsys.readouterr()
    with commands(capsys, tmp_path) as cli:
        checked = cli("check")
    assert checked.code == 0
    assert warned(checked.err) == ["local_on_server", "local_in_insert"]


@pytest.mark.parametrize(
    ("dialect", "session_zone"), [*((each, "UTC") for each in SERVERS), ("postgresql", "Europe/London")]
)
def test_the_start_is_silent_if_local_time_is_utc_all_year(
    utc: sa.Connection, session_zone: str, caplog: pytest.LogCaptureFixture
) -> None:
    # contract: Q13
    app = App(engine_in(session_zone, utc.engine.url))
    table = mail_table("mail", ZONELESS, server_default=sa.func.now())
    table.create(utc)

    @app.subscribe(queue_of(table))
    def send() -> None: ...

    in_summer = pytest.raises(StartRefused, match="column 'run_at'")
    with closing(app), nullcontext() if session_zone == "UTC" else in_summer, app.worker_thread():
        assert session_zone == "UTC"
        assert "column 'run_at'" not in caplog.text


# --- retention --------------------------------------------------------------------------------------------------------


def log_table(conn: sa.Connection, name: str, kind: Kind, *rows: datetime, is_key: bool = False) -> sa.Table:
    """Create a table with rows of these times, whose ids count from 1. Return its declaration."""

    def table(type_: Any) -> sa.Table:
        id_ = sa.Column("id", sa.Integer, primary_key=True, autoincrement=False)
        return sa.Table(name, sa.MetaData(), id_, sa.Column("created_at", type_, primary_key=is_key))

    real = table(kind.real)
    real.create(conn)
    if rows:
        conn.execute(real.insert(), [{"id": id_, "created_at": at} for id_, at in enumerate(rows, 1)])
    return table(kind.declared)


def local(at: datetime, zone: str = WEST) -> datetime:
    """Return what `DEFAULT now()` stores in a column without a zone."""
    return at.astimezone(ZoneInfo(zone)).replace(tzinfo=None)


def ids(conn: sa.Connection, table: sa.Table) -> list[int]:
    return sorted(conn.scalars(sa.select(table.c.id)))


@all_drivers
@pytest.mark.sql
def test_no_kind_of_column_is_swept_early(
    app_factory: Factory, utc: sa.Connection, dialect: str, driver: str, zone: str
) -> None:
    # contract: N12
    app = app_factory()
    tables: list[sa.Table] = []
    margins: dict[str, timedelta] = {}
    for name, kind in KINDS.items():
        is_behind = zone == WEST and dialect != "sqlite" and (kind.real is ZONELESS or name == "iso_text")
        is_ahead = zone == EAST and dialect in ("mariadb", "mysql") and kind.real is ZONED
        margins[name] = 8 * HOUR * is_behind + HOUR * is_ahead
        cutoff = WINTER - HOUR - margins[name]
        tables.append(log_table(utc, name, kind, cutoff, cutoff + MINUTE))
        app.lifecycle(tables[-1], FOR_AN_HOUR)
    with TestApp(app, engine=engine_in(zone, utc.engine.url, driver), now=WINTER) as case:
        plans = app.retention.plan(dry_run=True)
        assert case.sweep().errors == ()
    assert {table.name: ids(utc, table) for table in tables} == {name: [2] for name in KINDS}
    assert {each.table: each.margin for each in plans if each.margin or each.table in KINDS} == margins
    assert {(each.due, each.oldest_goes_at) for each in plans if each.table in KINDS} == {(1, WINTER + MINUTE)}


@all_drivers
@pytest.mark.sql("postgresql")
@pytest.mark.rest
def test_an_archive_of_another_kind_gets_the_same_instant(
    app_factory: Factory, utc: sa.Connection, driver: str, zone: str
) -> None:
    # contract: N7, Q13
    app = app_factory()
    at = REPEATED_HOUR[zone]
    archives: list[sa.Table] = []
    names = list(KINDS)
    for source, target in zip(names, [*names[1:], names[0]], strict=True):
        is_key = target != "unix_time"
        table = log_table(utc, source, KINDS[source], at, at, is_key=is_key)
        archives.append(log_table(utc, f"old_{target}", KINDS[target], at, is_key=is_key))  # a crash has left a copy
        app.lifecycle(table, Lifecycle("audit", archive=Archive(archives[-1], after="1h")))
    with TestApp(app, engine=engine_in(zone, utc.engine.url, driver), now=at + DAY) as case:
        assert case.sweep().errors == ()
    assert {each.name: times(utc, each.c.created_at) for each in archives} == {each.name: [at, at] for each in archives}


@on_servers
def test_an_archive_in_another_database_has_its_sources_margin(utc: sa.Connection, database_url: str) -> None:
    # contract: N12
    databases = {"default": {"url": database_url}, "telemetry": {"url": "sqlite:///unused.db"}}
    app = App(settings={"database": databases})
    table = log_table(utc, "receipt", KINDS["zoneless"], local(WINTER - 2 * HOUR), local(WINTER - 119 * MINUTE))
    with closing(app), TestApp(app, engine={"default": engine_in(WEST, utc.engine.url)}, now=WINTER) as case:
        with case.engine("telemetry").begin() as conn:
            old = log_table(conn, "old_receipt", KINDS["zoned"])
        app.lifecycle(table, Lifecycle("audit", archive=Archive(old, after="1h", keep="2h", database="telemetry")))
        assert case.sweep().errors == ()
        with case.engine("telemetry").connect() as conn:
            assert ids(conn, old) == [2]


@pytest.mark.databases("mariadb", "mysql", reason="N12: only their drivers drop the zone of an aware time")
def test_a_timestamp_in_utc_does_not_expire_early_in_the_east(app_factory: Factory, utc: sa.Connection) -> None:
    # contract: N12
    app = app_factory()
    table = log_table(utc, "login", KINDS["zoned"])
    eastern = engine_in(EAST, utc.engine.url)
    with eastern.begin() as conn:
        conn.execute(table.insert(), [{"id": 1, "created_at": WINTER - HOUR}, {"id": 2, "created_at": WINTER - MINUTE}])
    app.lifecycle(table, FOR_AN_HOUR)
    with TestApp(app, engine=eastern, now=WINTER) as case:
        case.sweep()
    assert ids(utc, table) == [2]


@pytest.mark.databases("mariadb", "mysql", reason="N12: only they have zero dates")
def test_a_zero_date_never_expires(app_factory: Factory, utc: sa.Connection) -> None:
    # contract: N12
    app = app_factory()
    tables = [log_table(utc, name, KINDS[name], WINTER - DAY) for name in ("zoneless", "zoned")]
    utc.exec_driver_sql("SET sql_mode = ''")
    for table in tables:
        utc.exec_driver_sql(f"INSERT INTO {table.name} VALUES (2, '0000-00-00')")
        app.lifecycle(table, FOR_AN_HOUR)
    with TestApp(app, engine=utc.engine, now=WINTER) as case:
        assert case.sweep().errors == ()
    assert [ids(utc, table) for table in tables] == [[2], [2]]


class WestCoastTime(Unchanged):
    cache_ok = True

    def process_bind_param(self, value: Any, dialect: sa.Dialect) -> Any:
        return local(value)


@on_servers
def test_in_utc_only_dates_and_local_types_have_a_margin(app_factory: Factory, utc: sa.Connection) -> None:
    # contract: N12
    app = app_factory()
    cutoff = WINTER - HOUR
    tables = [
        log_table(utc, "plain", KINDS["zoneless"], cutoff, cutoff + MINUTE),
        log_table(utc, "by_day", Kind(ZONELESS, sa.Date()), (WINTER - DAY).date(), WINTER.date()),
        log_table(utc, "by_type", Kind(WestCoastTime(), ZONELESS), local(cutoff), local(cutoff + MINUTE)),
    ]
    for table in tables:
        app.lifecycle(table, FOR_AN_HOUR)
    with TestApp(app, engine=utc.engine, now=WINTER) as case:
        case.sweep()
    assert [ids(utc, table) for table in tables] == [[2]] * 3


@pytest.mark.databases("sqlite", reason="N12: only SQLite takes its local time from the process")
def test_a_local_default_on_sqlite_has_a_margin(app_factory: Factory, utc: sa.Connection) -> None:
    # contract: N12
    app = app_factory()
    table = mail_table("login", ZONELESS, server_default=sa.func.datetime("now", "localtime"))
    table.create(utc)
    app.lifecycle(table, Lifecycle("transient", ttl=Ttl("run_at", "1h")))
    with process_in(WEST), TestApp(app, engine=utc.engine) as case:
        utc.execute(table.insert())
        assert case.sweep().swept == 0
        case.advance(3 * HOUR)
        assert case.sweep().swept == 1


@pytest.mark.databases("sqlite", reason="N12: only SQLite takes its local time from the process")
def test_a_local_default_in_the_east_sweeps_no_time_in_utc_early(app_factory: Factory, utc: sa.Connection) -> None:
    # contract: N12
    app = app_factory()
    table = mail_table("login", ZONELESS, server_default=sa.func.datetime("now", "localtime"))
    table.create(utc)
    app.lifecycle(table, Lifecycle("transient", ttl=Ttl("run_at", "1h")))
    with process_in(EAST), TestApp(app, engine=utc.engine, now=WINTER) as case:
        utc.execute(table.insert().values(run_at=WINTER))
        case.advance(HOUR - MINUTE)
        assert case.sweep().swept == 0
        case.advance(2 * MINUTE)
        assert case.sweep().swept == 1


@pytest.mark.databases("postgresql", reason="N12: it has the most ways to set a zone")
@pytest.mark.parametrize("way", ["database", "role", "url", "PGTZ", "listener", "second engine", "pooler"])
def test_retention_reports_the_margin_however_the_zone_is_set(
    way: str,
    request: pytest.FixtureRequest,
    database: Database,
    utc: sa.Connection,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # contract: N12
    name = utc.engine.url.database
    target: Any = database.url
    if way in ("database", "pooler"):
        usual = f"'{session_defaults.ZONE}'" if session_defaults.ZONE else "DEFAULT"
        request.addfinalizer(lambda: utc.exec_driver_sql(f"ALTER DATABASE {name} SET timezone = {usual}"))
        utc.exec_driver_sql(f"ALTER DATABASE {name} SET timezone = 'Etc/GMT+8'")
    elif way == "role":
        request.addfinalizer(lambda: utc.exec_driver_sql(f"ALTER ROLE CURRENT_USER IN DATABASE {name} RESET timezone"))
        utc.exec_driver_sql(f"ALTER ROLE CURRENT_USER IN DATABASE {name} SET timezone = 'Etc/GMT+8'")
    elif way == "url":
        target = sa.make_url(target).update_query_dict({"options": "-c timezone=Etc/GMT+8"})
    elif way == "PGTZ":
        monkeypatch.setenv("PGTZ", "Etc/GMT+8")
    elif way == "listener":
        target = engine_in("UTC", database.sync_url)
        sa.event.listen(target, "connect", lambda raw, _: raw.execute("SET TIME ZONE 'Etc/GMT+8'; COMMIT"))
    else:
        target = (utc.engine, engine_in("Etc/GMT+8", database.url, "asyncpg"))
    if way == "pooler":
        pooler.require()
    with (
        pooler.pgbouncer(target) if way == "pooler" else nullcontext(target) as reached,
        commands(capsys, tmp_path) as cli,
    ):
        app = App(reached)
        app.lifecycle(log_table(utc, "login", KINDS["zoneless"]), FOR_AN_HOUR)
        monkeypatch.setattr("rowlock.cli.retention.load_app", lambda _: app)
        shown = cli("retention")
        assert " + 8 h" in shown.out
        assert "'login'" in shown.err
        assert cli("retention", "--json").json["tables"][-1]["margin_s"] == 8 * 3600


@on_servers
def test_a_sweep_logs_in_once_and_a_failure_keeps_only_zoneless_rows(
    app_factory: Factory, utc: sa.Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: N12
    app = app_factory()
    kinds = ("zoneless", "unchanged", "zoned" if utc.dialect.name == "postgresql" else "unix_time")
    tables = [log_table(utc, name, KINDS[name], WINTER - DAY) for name in kinds]
    for hours, table in enumerate(tables, 1):
        app.lifecycle(table, Lifecycle("transient", ttl=Ttl("created_at", hours * HOUR)))
    log_in = Mock(side_effect=ConnectionRefusedError(111, "Connection refused"), return_value=None)
    plain = engine_in("UTC", utc.engine.url)
    sa.event.listen(plain, "do_connect", lambda *_: log_in())
    with TestApp(app, engine=utc.engine, now=WINTER) as case:
        monkeypatch.setattr("rowlock.store.connections.engines.plain_engine", lambda *_: plain)
        assert len(case.sweep().errors) == 2
        assert log_in.call_count == 1
        assert [each.table for each in app.retention.plan() if each.error] == ["zoneless", "unchanged"]
        assert [ids(utc, table) for table in tables] == [[1], [1], []]
        log_in.reset_mock(side_effect=True)
        assert case.sweep().swept == 2
        assert log_in.call_count == 1


@pytest.fixture
def western_engine(dialect: str, request: pytest.FixtureRequest) -> Iterator[sa.Engine]:
    """An engine whose sessions follow California's clocks. For MySQL, that takes a server with this SYSTEM zone."""
    if dialect == "postgresql":
        yield engine_in(WEST, request.getfixturevalue("migrated_database").sync_url)
        return
    request.getfixturevalue("database")  # skips the test without such a server
    try:
        server = own.OwnMariaDB() if dialect == "mariadb" else own.OwnMySQL()
    except own.CannotStart as failure:
        skip_or_fail(str(failure))
    server.zone = WEST
    yield sa.create_engine(sync_url(server.start().url), poolclass=sa.NullPool)
    server.remove()


@on_servers
def test_a_zone_with_seasons(western_engine: sa.Engine) -> None:
    # contract: N12, Q13
    repeated = REPEATED_HOUR[WEST]
    now = repeated + 200 * DAY  # in summer
    cutoffs = {"summer": now - HOUR, "winter": repeated + 30 * DAY, "before_the_change": repeated - 40 * MINUTE}
    app = App(western_engine)
    with closing(app), engine_in("UTC", western_engine.url).connect() as utc:
        utc.execution_options(isolation_level="AUTOCOMMIT")
        tables: list[sa.Table] = []
        for name, cutoff in cutoffs.items():
            late = HOUR * (name == "before_the_change")
            tables.append(log_table(utc, name, KINDS["zoneless"], local(cutoff - late), local(cutoff + 20 * MINUTE)))
            app.lifecycle(tables[-1], Lifecycle("transient", ttl=Ttl("created_at", now - cutoff)))
        mails = Mails(app, utc, "zoned", now)
        with TestApp(app, engine=western_engine, now=now) as case:
            assert case.sweep().errors == ()
        assert [ids(utc, table) for table in tables] == [[2]] * 3
        for at in (repeated - HOUR, repeated, now):
            insert_into(western_engine, [mails], run_at=at)
        assert times(utc, mails.real.c.run_at) == [repeated - HOUR, repeated, now]
