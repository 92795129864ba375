"""`TestApp` spares a database that a live worker serves, and guards a transaction on PostgreSQL (X1)."""

import signal
from collections.abc import Callable
from contextlib import closing, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
import time_machine
from sqlalchemy.orm import Session

from rowlock import App
from rowlock.errors import KitError, WrongDatabase
from rowlock.store import schema, workers
from rowlock.testing import TestApp
from rowlock.worker.runtime import this_process
from support.databases import Database
from support.kill import KillKit
from support.waiting import wait_until
from support.zones import EAST, set_zone

REMIND = """
@jobs.job(name="remind", max_attempts=1, timeout=30)
def remind() -> None: ...
"""


ON_POSTGRESQL = pytest.mark.databases("postgresql", reason="X1: only PostgreSQL can be told to refuse a commit")


def write_heartbeat(app: App, worker: str, *, age: timedelta = timedelta(0)) -> None:
    db = app.databases["default"]
    db.run(workers.write_alive, worker, "0.1", {"default": 1})
    db.run(lambda conn, _: conn.execute(schema.worker.update().values(seen_at=datetime.now(UTC) - age)))


def stored_ids(app: App) -> list[int]:
    return [job.id for job in app.jobs.list().items]


@pytest.mark.rest
@pytest.mark.parametrize("end", [signal.SIGKILL, signal.SIGTERM], ids=["killed", "stopped"])
def test_a_database_is_refused_until_its_worker_ends(
    kill_kit: Callable[..., KillKit], database: Database, end: signal.Signals
) -> None:
    # contract: X1
    kit = kill_kit(REMIND, database, beside=True)
    app = kit.module.app
    real = kit.module.remind.using(delay="1d").enqueue()
    worker = kit.start()
    wait_until(app.workers.list)
    with pytest.raises(KitError, match=f":{worker.pid}-"), TestApp(app, engine=kit.url):
        pass
    assert stored_ids(app) == [real.id]

    worker.signal(end)
    worker.wait()
    with TestApp(app, engine=kit.url):
        assert stored_ids(app) == []


@pytest.mark.sql
@pytest.mark.parametrize("today", ["2099-01-01", "1999-01-01"])
def test_the_tests_clock_neither_hides_nor_revives_a_worker(app: App, ping: Any, engine: sa.Engine, today: str) -> None:
    # contract: X1
    real = ping.enqueue()
    write_heartbeat(app, "elsewhere:1-a", age=timedelta(seconds=90))
    with time_machine.travel(today), pytest.raises(KitError, match="elsewhere:1-a"), TestApp(app, engine=engine):
        pass
    assert stored_ids(app) == [real.id]

    write_heartbeat(app, "elsewhere:1-a", age=timedelta(seconds=155))
    with time_machine.travel(today), TestApp(app, engine=engine):
        assert stored_ids(app) == []


@pytest.mark.sql
@pytest.mark.databases("postgresql", "mariadb", "mysql", reason="X1: SQLite has no time zones")
def test_a_sessions_time_zone_hides_no_worker(app: App, engine: sa.Engine) -> None:  # contract: X1
    write_heartbeat(app, "elsewhere:1-a")
    sa.event.listen(engine, "checkout", lambda raw, *_: raw.cursor().execute(set_zone(engine.name, EAST)))
    with pytest.raises(KitError, match="elsewhere:1-a"), TestApp(app, engine=engine):
        pass


@pytest.fixture
def real_id(app: App, ping: Any) -> int:
    """The id of a waiting job, in a database that another process's worker serves."""
    write_heartbeat(app, "elsewhere:1-a")
    return ping.enqueue().id


@pytest.mark.sql
@pytest.mark.databases("sqlite", "mariadb", "mysql", reason="X1: PostgreSQL refuses the commit instead")
def test_a_connection_is_refused_beside_a_live_worker(app: App, engine: sa.Engine, real_id: int) -> None:
    # contract: X1
    with engine.connect() as connection:
        with pytest.raises(KitError, match=r"elsewhere:1-a.*Create an empty"), TestApp(app, connection=connection):
            pass
        connection.commit()
    assert stored_ids(app) == [real_id]


@pytest.mark.sql
@ON_POSTGRESQL
def test_a_test_that_rolls_back_is_never_refused(app: App, ping: Any, engine: sa.Engine, real_id: int) -> None:
    # contract: X1
    with engine.connect() as connection:
        with TestApp(app, connection=connection) as t, Session(connection) as session:
            ping.using(session).enqueue()
            session.execute(sa.text("/* COMMIT */ CREATE TEMPORARY TABLE scratch (id integer)"))
            session.commit()  # only ends a savepoint
            assert t.drain() == 1
        connection.commit()
    assert stored_ids(app) == [real_id]


COMMITS: dict[str, Callable[[Session], object]] = {
    "session": Session.commit,
    "connection": lambda session: session.connection().commit(),
}


@pytest.mark.sql
@ON_POSTGRESQL
@pytest.mark.parametrize("way", COMMITS)
def test_a_commit_is_refused_beside_a_live_worker(app: App, engine: sa.Engine, real_id: int, way: str) -> None:
    # contract: X1
    refused = pytest.raises(KitError, match="elsewhere:1-a")
    with Session(engine) as session, refused, TestApp(app, connection=session.connection()):
        COMMITS[way](session)
    with engine.begin() as connection:  # would commit what the pooled connection has left open
        connection.execute(sa.select(1))
    assert stored_ids(app) == [real_id]


@pytest.mark.parametrize("way", COMMITS)
def test_a_commit_is_allowed_without_a_worker(app: App, ping: Any, engine: sa.Engine, way: str) -> None:
    # contract: X1
    with Session(engine) as session, TestApp(app, connection=session.connection()):
        job = ping.enqueue()
        COMMITS[way](session)
    assert stored_ids(app) == [job.id]


@ON_POSTGRESQL
async def test_an_async_commit_is_refused(app: App, async_engine: Any, real_id: int) -> None:
    # contract: X1
    async with async_engine() as engine, engine.connect() as connection:
        t = await connection.run_sync(lambda sync: TestApp(app, connection=sync).__enter__())
        try:
            with pytest.raises(KitError):
                await connection.commit()
        finally:
            await connection.run_sync(lambda _: t.__exit__(None, None, None))
    assert stored_ids(app) == [real_id]


@ON_POSTGRESQL
@pytest.mark.filterwarnings("ignore:nested transaction already deassociated")
def test_the_release_of_an_older_savepoint_keeps_the_guard(app: App, engine: sa.Engine, real_id: int) -> None:
    # contract: X1
    with engine.connect() as connection:
        connection.begin()
        session = Session(connection, join_transaction_mode="create_savepoint")
        with suppress(sa.exc.DBAPIError), TestApp(app, connection=session.connection()):
            session.commit()  # releases the kit's savepoint, too, so the kit can't roll back to it
        with pytest.raises(KitError, match="elsewhere:1-a"):
            connection.commit()
    assert stored_ids(app) == [real_id]


@ON_POSTGRESQL
def test_a_commit_after_the_test_is_refused_if_the_deletion_is_pending(
    app: App, engine: sa.Engine, real_id: int
) -> None:  # contract: X1
    with engine.connect() as connection:
        with TestApp(app, connection=connection), Session(connection, join_transaction_mode="control_fully") as session:
            session.connection()
            session.commit()  # releases the kit's savepoint
        with pytest.raises(KitError):
            connection.commit()
    assert stored_ids(app) == [real_id]


@ON_POSTGRESQL
@pytest.mark.parametrize("statement", ["-- done\n /* at last */ commit", "END", "SELECT 1; COMMIT AND CHAIN"])
def test_a_committing_statement_fails(app: App, engine: sa.Engine, real_id: int, statement: str) -> None:
    # contract: X1
    with engine.connect() as connection, TestApp(app, connection=connection):
        with pytest.raises(sa.exc.DBAPIError, match=r"This would commit .*elsewhere:1-a"):
            connection.exec_driver_sql(statement)
        connection.rollback()
    assert stored_ids(app) == [real_id]


@ON_POSTGRESQL
@pytest.mark.parametrize("by_driver", [False, True])
def test_a_drain_after_a_rollback_is_refused(app: App, engine: sa.Engine, real_id: int, by_driver: bool) -> None:
    # contract: X1
    with engine.connect() as connection, TestApp(app, connection=connection) as t:
        (connection.connection if by_driver else connection).rollback()
        t.advance(days=1)
        with pytest.raises(KitError, match="transaction has ended"):
            t.drain()
        connection.connection.commit()
        connection.rollback()
    assert app.jobs.get(real_id).attempt == 0


@pytest.mark.sql
@ON_POSTGRESQL
@pytest.mark.usefixtures("real_id")
def test_a_job_that_arrives_during_the_test_stays_hidden(app: App, ping: Any, engine: sa.Engine) -> None:
    # contract: X1
    with closing(App(engine, max_attempts=1, timeout=30)) as server:
        servers_ping = server.job(name=ping.name)(ping.handler)
        with engine.connect() as connection, TestApp(app, connection=connection) as t:
            own = ping.enqueue()
            real = servers_ping.enqueue()
            t.advance(days=1)
            assert t.drain() == 1
            assert stored_ids(app) == [own.id]
    assert app.jobs.get(real.id).attempt == 0


@pytest.mark.sql
@ON_POSTGRESQL
def test_a_commit_on_the_drivers_connection_fails(app: App, engine: sa.Engine, real_id: int) -> None:
    # contract: X1
    @app.job(max_attempts=1, timeout=30, transactional=True)
    def book() -> None: ...

    with engine.connect() as connection, TestApp(app, connection=connection) as t:
        book.enqueue()
        assert t.drain() == 1  # the end of a handler's transaction must leave the guard in place
        with pytest.raises(engine.dialect.loaded_dbapi.Error, match="elsewhere:1-a"):
            connection.connection.commit()
        connection.rollback()
    assert stored_ids(app) == [real_id]


def test_a_worker_in_the_tests_own_process_does_not_count(app: App, ping: Any, engine: sa.Engine) -> None:
    # contract: X1
    ping.enqueue()
    write_heartbeat(app, this_process.name())
    with TestApp(app, engine=engine):
        assert stored_ids(app) == []


def test_a_refusal_empties_no_other_database(app: App, ping: Any, engine: sa.Engine, tmp_path: Path) -> None:
    # contract: X1
    leftover = ping.enqueue()
    live_url = f"sqlite:///{tmp_path}/live.db"
    with closing(App(live_url)) as live:
        live.migrate()
        write_heartbeat(live, "elsewhere:1-a")
    both = App(engine, databases={"live": live_url})
    with pytest.raises(KitError, match=r"live\.db"), TestApp(both, engine={"default": engine, "live": live_url}):
        pass
    assert stored_ids(app) == [leftover.id]


def test_the_advice_for_the_real_engine_keeps_the_real_jobs(app: App, ping: Any, engine: sa.Engine) -> None:
    # contract: X1
    real = ping.enqueue()
    with TestApp(app) as t:
        advice = r"use t\.engine\(\) .* only for tests, .*engine="
        with Session(engine) as session, pytest.raises(WrongDatabase, match=advice):
            ping.using(session).enqueue()
        with Session(t.engine()) as session, session.begin():
            ping.using(session).enqueue()
        assert t.drain() == 1
    assert stored_ids(app) == [real.id]
