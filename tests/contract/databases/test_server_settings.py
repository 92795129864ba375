"""Sessions that begin with other quotes or another date style. Rowlock changes neither in a caller's session (C8)."""

from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from rowlock import AdvisoryLock, App, Context, Lease, QueueTable, RowLock
from rowlock.testing import TestApp
from support.databases import Database
from support.django_site import Site
from support.drivers import connect, done
from support.writes import Writes

AppFactory = Callable[..., App]
AT = datetime(2021, 2, 3, 4, 5, 6, tzinfo=UTC)
DATE_AS_TEXT = "SELECT CAST(CAST('03/02/2021' AS date) AS text) AS probe"
PROBES = {
    "ANSI": ("""SELECT "a" || 'c' AS probe FROM (SELECT 'b' AS a) t""", "bc"),
    "ANSI_QUOTES": ("""SELECT "a" AS probe FROM (SELECT 'b' AS a) t""", "b"),
    "German": (DATE_AS_TEXT, "2021-02-03"),
}
"""For each setting, a statement of the application that depends on it, and its result."""
MODES = [("mariadb", "ANSI"), ("mariadb", "ANSI_QUOTES"), ("mysql", "ANSI")]
EACH_MODE = pytest.mark.parametrize(("dialect", "setting"), MODES)
EACH_SETTING = pytest.mark.parametrize(("dialect", "setting"), [("postgresql", "German"), *MODES])


def with_setting(url: sa.URL, setting: str) -> sa.URL:
    if url.get_backend_name() != "postgresql":
        return url.update_query_dict({"init_command": f"SET sql_mode = '{setting},STRICT_ALL_TABLES'"})
    options = [f"-cDateStyle={setting}", "-cIntervalStyle=iso_8601", "-cTimeZone=Asia/Shanghai"]
    given = str(url.query.get("options", "")).split()
    return url.update_query_dict({"options": "\t".join(given + options)})  # libpq doesn't read + as a space


@pytest.mark.rest
@pytest.mark.sql
@EACH_SETTING
@pytest.mark.parametrize("given", ["engine", "url"])
def test_a_worker_runs_every_kind_of_handler(
    app_factory: AppFactory, engine: sa.Engine, setting: str, given: str
) -> None:
    # contract: C8
    url = with_setting(engine.url, setting)
    app = app_factory(url=sa.create_engine(url) if given == "engine" else url, max_attempts=1, timeout=60)
    probe, expected = PROBES[setting]
    seen = []

    @app.job(transactional=True)
    def query(ctx: Context) -> None:
        seen.append(ctx.connection.scalar(sa.text(probe)))

    @app.job(transactional=True)
    async def aquery(ctx: Context) -> None:
        await query.using(key="b").aenqueue()
        seen.append(await ctx.aconnection.scalar(sa.text(probe)))

    @app.job
    def workflow(ctx: Context) -> None:
        ctx.transaction("query", query.handler, ctx)

    def consume(body: str, ctx: Context) -> None:
        query.handler(ctx)

    for name, claim in {"order": RowLock(), "group": Lease(), "check": AdvisoryLock("row-{id}")}.items():
        times = [sa.Column(each, sa.DateTime(timezone=True)) for each in ("from", "to")]  # these names need quotes
        table = sa.Table(
            name, sa.MetaData(), sa.Column("id", sa.Integer, primary_key=True), sa.Column("key", sa.Text), *times
        )
        with engine.begin() as conn:
            table.create(conn)
            conn.execute(table.insert(), {"key": "row", "from": AT})
        lease = "to" if isinstance(claim, Lease) else None
        queue = QueueTable(table, id="id", payload="key", run_at="from", lease=lease, claim=claim)
        app.subscribe(queue, transactional=True)(consume)

    first = aquery.using(key="a").enqueue().id
    workflow.enqueue()
    app.run_burst()
    assert seen == [expected] * 6
    assert [each.state for each in app.jobs.list().items] == ["succeeded"] * 3
    assert app.jobs.get(first).key == "a"
    assert [each.kind for each in app.status().problems] == ["no_workers"]


@pytest.mark.rest
@EACH_MODE
@pytest.mark.parametrize("kind", ["sync", "async", "plain"])
async def test_every_write_joins_the_callers_session(
    app_factory: AppFactory, engine: sa.Engine, setting: str, kind: str
) -> None:
    # contract: C8, E2
    writes = Writes(app_factory())
    writes.prepare()
    url = with_setting(engine.url, setting)
    probe, expected = PROBES[setting]
    names = set(writes.names(is_async=kind == "async"))

    async def write_all(conn: Any) -> None:
        for name in filter(names.__contains__, writes.rows):
            await done(writes.call(name, is_async=kind == "async", connection=conn))

    if kind == "plain":
        names.remove("batch")
        async with connect(engine.driver, url) as caller:
            before = await caller.sql(probe), await caller.habits()
            await write_all(caller.raw)
            assert (await caller.sql(probe), await caller.habits()) == before
            await caller.end("commit")
    else:
        if kind == "async":
            url = url.set(drivername=url.drivername.replace("pymysql", "asyncmy"))
        create = create_async_engine if kind == "async" else sa.create_engine
        conn = await done(create(url, poolclass=sa.NullPool).connect())
        await write_all(conn)
        assert await done(conn.scalar(sa.text(probe))) == expected
        await done(conn.commit())
        await done(conn.close())
    await writes.app.aclose()
    assert writes.committed() == names


@pytest.mark.parametrize("dialect", ["postgresql"])
@pytest.mark.parametrize("style", ["German", "SQL,DMY", "SQL,MDY", "Postgres,DMY"])
def test_another_date_style_misreads_no_time(app_factory: AppFactory, engine: sa.Engine, style: str) -> None:
    # contract: C8
    url = with_setting(engine.url, style)
    app = app_factory(url=url)
    at = AT.replace(year=datetime.now(UTC).year + 1)

    @app.job(max_attempts=1, timeout=60)
    def report() -> None: ...

    with sa.create_engine(url, poolclass=sa.NullPool).connect() as conn:
        enqueued = report.using(conn, run_at=at).enqueue()
        conn.commit()
        with pytest.raises(NotImplementedError, match="DateStyle"):  # psycopg's, as for the caller's own times
            app.jobs.run_now(enqueued.id, connection=conn)
    assert app.jobs.get(enqueued.id).run_at == at


@EACH_MODE
def test_the_kit_runs_on_the_tests_connection(app_factory: AppFactory, engine: sa.Engine, setting: str) -> None:
    # contract: C8
    app = app_factory()

    @app.job(max_attempts=1, timeout=60, transactional=True)
    def report() -> None: ...

    own = sa.create_engine(with_setting(engine.url, setting), poolclass=sa.NullPool)
    with own.begin() as conn, TestApp(app, connection=conn) as case:
        enqueued = report.enqueue()
        case.drain()
        assert app.jobs.get(enqueued.id).state == "succeeded"


@pytest.mark.rest
@EACH_SETTING
def test_djangos_tasks_run(database: Database, setting: str, tmp_path: Path) -> None:  # contract: C8, G2
    options = dict(with_setting(database.parsed, setting).query)
    probe, expected = PROBES[setting]
    driver = "psycopg2" if setting == "German" else ""  # with psycopg, Django itself can read no time in that style
    Site(tmp_path, database.url, driver, settings=f"DB['OPTIONS'] = {options}").run(f"""
        from django.utils import timezone

        def probe():
            with connection.cursor() as cursor:
                cursor.execute({probe!r})
                return cursor.fetchone()[0]

        seen = []

        @app.job(max_attempts=1, timeout=60, transactional=True, name="query")
        def query() -> None:
            seen.append(probe())

        app.database.install(allow_breaking=False)
        with transaction.atomic():
            result = tasks.echo.enqueue(7)
            id = query.using(key="a", delay="1h").enqueue().id
            app.jobs.run_now(id)
            seen.append(probe())
        app.run_burst()
        result.refresh()
        assert result.return_value == 7
        assert abs(timezone.now() - result.finished_at).total_seconds() < 300
        assert app.jobs.get(id).state == "succeeded"
        assert seen == [{expected!r}] * 2, seen
    """)
