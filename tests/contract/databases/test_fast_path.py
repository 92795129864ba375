"""The frequent statements run on the driver's cursor, and fail as they do through SQLAlchemy (K2, C7)."""

from collections.abc import Callable
from contextlib import asynccontextmanager, closing
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from chaos.aims import cut_statements
from rowlock import App
from rowlock.errors import DatabaseUnavailable, NotMigrated
from rowlock.model.attempts.settlement import success_settlement
from rowlock.model.attempts.suspects import SuspectPolicy
from rowlock.store.connections.database import Database as Store
from rowlock.store.driver import fast_path
from rowlock.store.jobs.claim import peek_queue, settle_and_claim
from rowlock.store.jobs.renew import renew
from rowlock.store.jobs.settle import settle
from support.databases import Database
from support.installed import require_module
from support.jobtable import JobTable, statements
from support.proxy import Proxy

pytestmark = pytest.mark.core
MYSQL = pytest.mark.databases("mariadb", "mysql", reason="L6: other databases send one statement at a time")
SERVERS = pytest.mark.databases("postgresql", "mariadb", "mysql", reason="K2: SQLite has no connection to lose")
ONE = sa.text("SELECT 1 AS one")


@pytest.fixture
def executed(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The statements that SQLAlchemy executes. A listener would turn the fast path off."""
    seen: list[str] = []
    original = sa.Connection._execute_context

    def note(conn: sa.Connection, dialect: Any, constructor: Any, statement: Any, *args: Any, **kwargs: Any) -> Any:
        seen.append(str(statement))
        return original(conn, dialect, constructor, statement, *args, **kwargs)

    monkeypatch.setattr(sa.Connection, "_execute_context", note)
    return seen


@asynccontextmanager
async def opened(target: Any, **options: Any) -> Any:
    db = Store("default", target, **options)
    try:
        yield db
    finally:
        await db.aclose()


async def test_the_frequent_statements_skip_sqlalchemys_execution(
    app: App, ping: Any, table: JobTable, executed: list[str], citus_mode: str | None
) -> None:
    # contract: C7
    if citus_mode:
        pytest.skip("Citus has statements of its own, which go through SQLAlchemy")
    db, scope, (first, second, third) = table.db, table.scope(), table.running(3)
    pending = table.add(2)
    await db.aread(peek_queue, scope)
    ping.enqueue()
    executed.clear()
    assert ping.enqueue().created
    assert (await db.aread(peek_queue, scope)).due
    claimed, settled = await db.arun(settle_and_claim, scope, 2, SuspectPolicy.ALL, [success_settlement(*first[:2])])
    assert ([record.id for record in claimed], settled) == (pending, {first.id})
    assert await db.arun(settle, [success_settlement(*second[:2])]) == ["settled"]
    assert db.run(renew, [third]).renewed == {third.id}
    await db.aclose()
    once = "SET SESSION wait_timeout"  # MySQL gets this before a connection's first transaction
    assert [each for each in executed if not each.startswith(once)] == []


def test_a_callers_connection_and_a_listener_get_sqlalchemy(
    table: JobTable, engine: sa.Engine, executed: list[str]
) -> None:
    # contract: C7
    with engine.connect() as conn:
        assert fast_path.fetch(conn, ONE, {})[0].one == 1
    assert executed[-1] == ONE.text
    with statements(table.db.engine()) as sent:
        assert table.db.run(lambda conn, _: fast_path.execute(conn, "SELECT 2 AS two", ())).rows[0].two == 2
    assert sent == ["SELECT 2 AS two"]


async def test_errors_are_translated_and_hide_their_parameters(database: Database) -> None:
    # contract: K2, S6
    async with opened(database.url) as db:
        with pytest.raises(NotMigrated):
            await db.aread(lambda conn, _: fast_path.fetch(conn, sa.text("SELECT id FROM rowlock_nothing"), {}))
        with pytest.raises(sa.exc.DBAPIError) as raised:
            db.run(lambda conn, _: fast_path.fetch(conn, sa.text("SELECT no_such_column, :value"), {"value": "S3CR3T"}))
        assert "S3CR3T" not in str(raised.value)


@SERVERS
async def test_a_lost_connection_ends_its_transaction(proxy: Proxy) -> None:
    # contract: K2
    def go_on_regardless(conn: sa.Connection, db: Store) -> None:
        with db.transaction(conn):
            proxy.mode("reset")
            proxy.mode("pass")
            with pytest.raises((sa.exc.DBAPIError, OSError)):
                fast_path.fetch(conn, ONE, {})
            assert conn.invalidated
            fast_path.fetch(conn, ONE, {})  # a new connection would be outside the transaction

    async with opened(proxy.url) as db:
        with pytest.raises(DatabaseUnavailable):
            db.run(go_on_regardless)
        assert db.run(lambda conn, _: fast_path.fetch(conn, ONE, {})) == [(1,)]


@pytest.mark.databases("postgresql", reason="K2: only there, a prepared statement depends on the columns' types")
@pytest.mark.new_database
async def test_a_changed_column_type_fails_a_statement_only_once(database: Database, engine: sa.Engine) -> None:
    # contract: K2
    read = sa.text("SELECT n FROM probe")
    with engine.begin() as conn:
        conn.exec_driver_sql("CREATE TABLE probe AS SELECT 1 AS n")
    async with opened(database.url) as db:
        await db.aread(lambda conn, _: fast_path.fetch(conn, read, {}))
        with engine.begin() as conn:
            conn.exec_driver_sql("ALTER TABLE probe ALTER n TYPE bigint")
        with pytest.raises(sa.exc.NotSupportedError):
            await db.aread(lambda conn, _: fast_path.fetch(conn, read, {}))
        assert await db.aread(lambda conn, _: fast_path.fetch(conn, read, {})) == [(1,)]


@MYSQL
@pytest.mark.parametrize("given", ["URL", "URL for PyMySQL", "mysqldb", "asyncmy"])
async def test_a_claim_takes_two_round_trips(
    proxy: Proxy, table: JobTable, given: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: L6
    monkeypatch.setattr("rowlock.store.connections.pool.IDLE_BEFORE_CHECK", 3600)  # a check is a round trip, too
    scope = table.scope()
    target: Any = proxy.url
    if given == "URL for PyMySQL":
        target += ("&" if "?" in target else "?") + "read_timeout=30"
    url = sa.make_url(proxy.url).set(drivername=f"mysql+{given}", query={"charset": "utf8mb4"})
    if given == "mysqldb":
        require_module("MySQLdb")
        target = sa.create_engine(url, connect_args={"ssl_mode": "DISABLED"})
    elif given == "asyncmy":
        target = create_async_engine(url)

    async def round_trips(function: Callable[..., Any], *args: Any) -> tuple[int, Any]:
        before = proxy.requests
        result = await db.arun(function, scope, *args)
        return proxy.requests - before, result

    async with opened(target, clock=table.db.clock) as db:
        await db.arun(settle_and_claim, scope, 4, SuspectPolicy.ONE, [])  # connects, and stores the version set
        table.add(1)
        assert (await round_trips(peek_queue))[0] == 1
        trips, (claimed, _) = await round_trips(settle_and_claim, 4, SuspectPolicy.ONE, [])
        assert (trips, len(claimed)) == (2, 1)

        table.add(1, key="a key")
        table.add(17)
        for expected in (4, 4, 4, 4, 2, 0):
            successes = [success_settlement(record.id, record.token) for record in claimed]
            trips, (claimed, settled) = await round_trips(settle_and_claim, 4, SuspectPolicy.ONE, successes)
            assert (trips, len(claimed), settled) == (2, expected, {each.id for each in successes})
    assert table.states() == ["succeeded"] * 19


@MYSQL
async def test_a_listener_sees_a_script_and_a_failure_undoes_it(table: JobTable) -> None:
    # contract: L6
    [id_], db = table.add(), table.db

    def fail_halfway(conn: sa.Connection, _: Store) -> None:
        with db.transaction(conn, scripted=True):
            change = "UPDATE rowlock_job SET priority = %(priority)s"
            fast_path.execute_all(conn, ["BEGIN", change, "SELECT no_such_column", "COMMIT"], {"priority": 7})

    with pytest.raises(sa.exc.DBAPIError, match="no_such_column"):
        await db.arun(fail_halfway)
    with statements(db.async_engine().sync_engine) as sent:
        with pytest.raises(sa.exc.DBAPIError, match="no_such_column"):
            await db.arun(fail_halfway)
        claimed, _ = await db.arun(settle_and_claim, table.scope(), 1, SuspectPolicy.ONE, [])
    await db.aclose()
    assert [(record.id, record.priority) for record in claimed] == [(id_, 100)]
    assert sent[-1].startswith("UPDATE")
    assert sent[-1].endswith("COMMIT")


@MYSQL
async def test_user_code_never_gets_a_connection_for_several_statements(database: Database) -> None:
    # contract: L6
    url = database.parsed.set(drivername=f"{database.dialect}+pymysql")  # asyncmy always allows several
    async with opened(url.update_query_dict({"read_timeout": "30"}).render_as_string(hide_password=False)) as db:
        await db.aread(lambda conn, _: conn.exec_driver_sql("DO 1; DO 2").close())
        with pytest.raises(sa.exc.ProgrammingError), db.begin() as conn:
            conn.exec_driver_sql("DO 1; DO 2")
        with pytest.raises(sa.exc.ProgrammingError):
            async with db.abegin() as aconn:
                await aconn.exec_driver_sql("DO 1; DO 2")


@MYSQL
async def test_a_claim_works_where_several_statements_are_refused(table: JobTable, engine: sa.Engine) -> None:
    # contract: L6
    [held], pending = table.running(), table.add(2)
    with closing(engine.raw_connection()) as raw, pytest.raises(Exception, match=r"(?i)syntax"):
        raw.cursor().execute("DO 1; DO 2")
    async with opened(engine, clock=table.db.clock) as db:
        claimed, settled = await db.arun(
            settle_and_claim, table.scope(), 2, SuspectPolicy.ONE, [success_settlement(*held[:2])]
        )
    assert ([record.id for record in claimed], settled) == (pending, {held.id})
    assert table.states() == ["succeeded", "running", "running"]


async def test_a_chaos_run_cuts_statements_on_the_fast_path(migrated_database: Database, executed: list[str]) -> None:
    async with opened(migrated_database.url) as db:
        await db.arun(lambda conn, _: fast_path.fetch(conn, ONE, {}))
        executed.clear()
        with (
            cut_statements(str(migrated_database.url), lambda sql: sql == ONE.text),
            pytest.raises(DatabaseUnavailable),
        ):
            await db.arun(lambda conn, _: fast_path.fetch(conn, ONE, {}))
    assert ONE.text not in executed
