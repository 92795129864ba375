"""`TestApp` tells real jobs from those that tests have left, also if no worker runs (X1)."""

import signal
import subprocess
import sys
import textwrap
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
import time_machine

from rowlock import App, Lease, QueueTable
from rowlock.errors import KitError
from rowlock.store import schema, workers
from rowlock.testing import TestApp, leftovers, run_end
from support.databases import Database
from support.tenants import Shop

LAST_WEEK = datetime.now(UTC) - timedelta(days=7, seconds=4321)
"""The time of real jobs. No test may set a clock to it, because they would then count as this process's."""
REFUSAL = "jobs or schedules from before this test run.*Create an empty database"
ON_POSTGRESQL = pytest.mark.databases("postgresql", reason="X1: only PostgreSQL can be told to refuse a commit")


def backdate(app: App, column: sa.Column[Any], name: str = "default") -> None:
    app.databases[name].run(lambda conn, _: conn.execute(column.table.update().values({column: LAST_WEEK})))


def count_rows(engine: sa.Engine, table: sa.Table) -> int:
    with engine.connect() as conn:
        return conn.execute(sa.select(sa.func.count()).select_from(table)).scalar_one()


@contextmanager
def in_transaction(app: App, engine: sa.Engine) -> Iterator[tuple[TestApp, sa.Connection]]:
    with engine.connect() as connection, TestApp(app, connection=connection) as t:
        yield t, connection


@pytest.fixture
def real_id(app: App, ping: Any) -> int:
    """The id of a job that has waited for a week."""
    job = ping.enqueue()
    backdate(app, schema.job.c.created_at)
    return job.id


@pytest.mark.sql
@pytest.mark.parametrize("given", ["engine", "url", "dict", "async"])
async def test_a_database_with_an_older_job_is_refused(
    app: App, database: Database, engine: sa.Engine, async_engine: Any, real_id: int, given: str
) -> None:  # contract: X1
    async with async_engine() as for_coroutines:
        target = {"engine": engine, "url": database.url, "dict": {"default": engine}, "async": for_coroutines}[given]
        for _ in range(2):
            with pytest.raises(KitError, match=REFUSAL), TestApp(app, engine=target):
                pass
    assert app.jobs.get(real_id).attempt == 0


@pytest.mark.parametrize("column", [schema.schedule.c.updated_at, schema.debounce.c.created_at], ids=str)
def test_a_row_that_becomes_a_job_counts(app: App, engine: sa.Engine, column: sa.Column[Any]) -> None:
    # contract: X1
    @app.job(max_attempts=1, timeout=30)
    def report() -> None: ...

    app.schedules.put("nightly", report.prepare(), "0 3 * * *")
    report.using(key="report", debounce="1h").enqueue()
    backdate(app, column)
    with pytest.raises(KitError, match=REFUSAL), TestApp(app, engine=engine):
        pass
    assert count_rows(engine, column.table) == 1


@pytest.mark.usefixtures("real_id")
def test_a_real_database_is_refused_before_it_is_migrated(app: App, engine: sa.Engine) -> None:  # contract: X1
    with engine.begin() as conn:
        conn.execute(schema.meta.delete().where(schema.meta.c.name != "installation"))
        schema.worker.drop(conn)
    with pytest.raises(KitError, match=REFUSAL), TestApp(app, engine=engine):
        pass
    assert count_rows(engine, schema.meta) == 1


@pytest.mark.sql
@pytest.mark.databases("sqlite", "mariadb", "mysql", reason="X1: PostgreSQL refuses the commit instead")
def test_a_connection_with_an_older_job_is_refused(app: App, engine: sa.Engine, real_id: int) -> None:
    # contract: X1
    with engine.connect() as connection:
        with pytest.raises(KitError, match=REFUSAL), TestApp(app, connection=connection):
            pass
        connection.connection.commit()
    assert app.jobs.get(real_id).attempt == 0


@ON_POSTGRESQL
def test_postgresql_hides_an_older_job_and_refuses_the_commit(
    app: App, ping: Any, engine: sa.Engine, real_id: int
) -> None:  # contract: X1
    with in_transaction(app, engine) as (t, connection):
        ping.enqueue()
        with TestApp(app, connection=connection):  # sees no real job, and must not take the database for a test's
            ping.enqueue()
        assert t.drain() == 1
        with pytest.raises(KitError, match=REFUSAL):
            connection.commit()
    with pytest.raises(KitError, match=REFUSAL), TestApp(app, engine=engine):
        pass
    assert app.jobs.get(real_id).attempt == 0


@pytest.mark.databases("postgresql", reason="X1: elsewhere, a tenant's schema is a temporary file")
def test_a_tenants_older_job_counts(database: Database, engine: sa.Engine) -> None:  # contract: X1
    shop = Shop(["acme"], database.url)
    with closing(shop.app) as app:
        app.migrate()
        shop.charge.using(schema="acme").enqueue(7)
        [tenant] = [name for name in app.databases if name != "default"]
        backdate(app, schema.job.c.created_at, tenant)
        with pytest.raises(KitError, match=f"schema acme.*{REFUSAL}"), TestApp(app, engine=engine):
            pass
        with in_transaction(app, engine) as (t, connection):
            shop.charge.using(schema="acme").enqueue(8)
            t.drain()
            with pytest.raises(KitError, match=REFUSAL):
                connection.commit()
        assert shop.charged == [("acme", 8)]
        assert len(app.jobs.list(database=tenant).items) == 1


def test_a_tests_clock_makes_no_job_real(app: App, ping: Any, engine: sa.Engine) -> None:  # contract: X1
    for _ in range(2):
        with TestApp(app, engine=engine, now=datetime(2020, 1, 1, tzinfo=UTC)) as t:
            t.advance(days=1)
            ping.enqueue()
            assert t.drain() == 1


@pytest.mark.parametrize("tick", [False, True])
def test_a_fixture_can_enqueue_in_the_past(app: App, engine: sa.Engine, tick: bool) -> None:  # contract: X1
    @app.job(max_attempts=1, timeout=30)
    def report() -> None: ...

    with time_machine.travel("2021-02-03", tick=tick):
        report.enqueue()
        report.using(key="report", debounce="1h").enqueue()
        app.schedules.put("nightly", report.prepare(), "0 3 * * *")
    with TestApp(app, engine=engine) as t:
        assert t.drain() == 0


def test_a_job_that_a_test_committed_in_the_past_is_not_real(app: App, ping: Any, engine: sa.Engine) -> None:
    # contract: X1
    with engine.connect() as connection, TestApp(app, connection=connection, now=datetime(2021, 4, 5, tzinfo=UTC)):
        ping.enqueue()
        connection.commit()
    with TestApp(app, engine=engine) as t:
        assert t.drain() == 0


def test_jobs_from_a_frozen_past_hide_no_real_job(
    app: App, ping: Any, engine: sa.Engine, real_id: int, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: X1
    monkeypatch.setattr("rowlock.testing.real_jobs.PAGE_SIZE", 2)
    for day in 1, 2, 3:
        with time_machine.travel(datetime(2021, 6, day, tzinfo=UTC)):
            ping.enqueue()
    with pytest.raises(KitError, match=REFUSAL), TestApp(app, engine=engine):
        pass
    assert app.jobs.get(real_id).attempt == 0


# --- queue tables -----------------------------------------------------------------------------------------


@dataclass
class Request:
    order: int = 7


@pytest.fixture
def requests(app: App, engine: sa.Engine) -> sa.Table:
    """A queue table with a waiting row."""
    table = sa.Table(
        "requests",
        sa.MetaData(),
        sa.Column("id", sa.Integer, primary_key=True),
        sa.Column("body", sa.Text, default="{}"),
        sa.Column("locked_until", sa.DateTime(timezone=True)),
        sqlite_autoincrement=True,
    )
    with engine.begin() as conn:
        table.create(conn)
        conn.execute(table.insert())

    @app.subscribe(QueueTable(table, id="id", payload="body", lease="locked_until", claim=Lease()), timeout=10)
    def forward(request: Request) -> None: ...

    return table


def write_stopped_worker(app: App, queue: str) -> None:
    db = app.databases["default"]
    db.run(workers.write_alive, "elsewhere:1-a", "0.1", {queue: 1})
    db.run(workers.write_end, ["elsewhere:1-a"])
    backdate(app, schema.worker.c.started_at)


def test_a_queue_table_that_had_a_worker_is_refused(app: App, engine: sa.Engine, requests: sa.Table) -> None:
    # contract: X1
    write_stopped_worker(app, "requests")
    with pytest.raises(KitError, match="had a worker for 'requests'"), TestApp(app, engine=engine) as t:
        t.drain()
    assert count_rows(engine, requests) == 1


@pytest.mark.usefixtures("requests")
def test_a_fixtures_rows_run(app: App, engine: sa.Engine) -> None:  # contract: X1
    write_stopped_worker(app, "default")
    with TestApp(app, engine=engine) as t:
        assert t.drain() == 1


@ON_POSTGRESQL
def test_a_drain_in_a_real_database_runs_only_the_tests_rows(app: App, engine: sa.Engine, requests: sa.Table) -> None:
    # contract: X1
    write_stopped_worker(app, "requests")
    with in_transaction(app, engine) as (t, connection):
        with pytest.raises(KitError, match="would run rows of requests"):
            t.drain()
        connection.execute(requests.delete())
        with connection.begin_nested():
            connection.execute(requests.insert())
        assert t.drain() == 1
    assert count_rows(engine, requests) == 1


# --- several runs on one database -------------------------------------------------------------------------

PROGRAM = """
import os, signal, subprocess, sys
from datetime import UTC, datetime
from sqlalchemy import create_engine
from rowlock import App
from rowlock.testing import TestApp

engine = create_engine(sys.argv[1])
app = App(engine, max_attempts=1, timeout=30)

@app.job(name="remind")
def remind() -> None: ...
"""
WITH_ENGINE = """
with TestApp(app, engine=engine) as t:
    remind.enqueue()
    assert t.drain() == 1
"""
WITH_CONNECTION = """
with engine.connect() as connection, TestApp(app, connection=connection) as t:
    remind.enqueue()
    assert t.drain() == 1
"""
WITHOUT_KIT = "remind.enqueue()\n"
ADVISED = "with TestApp(app, engine=engine): pass\n"
Run = Callable[..., str]


@pytest.fixture
def run(app: App, engine: sa.Engine, tmp_path: Path) -> Run:
    """Run source code in a new process on the migrated database, and return its error output."""

    def run(source: str, code: int = 0) -> str:
        (tmp_path / "program.py").write_text(PROGRAM + textwrap.dedent(source))
        command = [sys.executable, "program.py", engine.url.render_as_string(hide_password=False)]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120)
        assert done.returncode == code, done.stderr
        return done.stderr

    return run


@pytest.mark.rest
@pytest.mark.sql
@pytest.mark.parametrize("with_kit", [WITH_ENGINE, ADVISED + WITH_CONNECTION], ids=["engine", "connection"])
def test_a_suite_runs_twice_with_tests_that_do_not_use_the_kit(run: Run, with_kit: str) -> None:  # contract: X1
    for _ in range(2):
        assert run(WITHOUT_KIT + with_kit + WITHOUT_KIT) == ""


@pytest.mark.rest
def test_jobs_that_arrive_between_two_runs_are_real(run: Run, engine: sa.Engine) -> None:  # contract: X1
    run("""
        with TestApp(app, engine=engine) as t:
            t.advance(days=14)
            remind.enqueue()
        """)
    run(WITHOUT_KIT)
    for _ in range(2):
        assert "from before this test run" in run(WITH_ENGINE, code=1)
    assert count_rows(engine, schema.job) == 2


@pytest.mark.rest
def test_the_next_run_knows_a_job_that_was_ahead_of_the_real_time(
    app: App, ping: Any, run: Run
) -> None:  # contract: X1
    ping.enqueue()
    app.databases["default"].run(leftovers.note_end, LAST_WEEK)
    run(WITH_ENGINE)


@pytest.mark.rest
def test_a_run_with_a_connection_accepts_no_job_for_later_runs(run: Run, engine: sa.Engine) -> None:  # contract: X1
    server = PROGRAM + WITHOUT_KIT
    run(WITH_CONNECTION + f"subprocess.run([sys.executable, '-c', {server!r}, sys.argv[1]], check=True)")
    assert "from before this test run" in run(WITH_ENGINE, code=1)
    assert count_rows(engine, schema.job) == 1


@pytest.mark.rest
@pytest.mark.parametrize("end", [signal.SIGKILL, signal.SIGTERM], ids=["killed", "terminated"])
def test_a_killed_run_leaves_a_test_database(run: Run, end: signal.Signals) -> None:  # contract: X1
    killed = f"""
        with TestApp(app, engine=engine, now=lambda: datetime.now(UTC)) as t:
            remind.enqueue()
            t.advance(seconds=0.01)
            remind.enqueue()
        remind.enqueue()
        os.kill(os.getpid(), {end.value})
        """
    run(killed, code=-end)
    run(WITH_ENGINE)
    run(WITHOUT_KIT)
    assert "from before this test run" in run(WITH_ENGINE, code=1)


@pytest.mark.rest
def test_a_run_that_leaves_nothing_accepts_no_later_job(run: Run) -> None:  # contract: X1
    run(ADVISED)
    run(WITHOUT_KIT)
    assert "from before this test run" in run(WITH_ENGINE, code=1)


@pytest.mark.rest
def test_a_run_that_ends_beside_a_live_worker_accepts_no_job(run: Run, app: App) -> None:  # contract: X1
    heartbeat = "app.databases['default'].run(workers.write_alive, 'elsewhere:1-a', '0.1', {'default': 1})\n"
    run("from rowlock.store import workers\n" + ADVISED + heartbeat + WITHOUT_KIT)
    app.databases["default"].run(workers.write_end, ["elsewhere:1-a"])
    assert "from before this test run" in run(WITH_ENGINE, code=1)


@pytest.mark.rest
def test_a_run_begins_with_pytest_and_not_with_the_first_import(tmp_path: Path) -> None:  # contract: X1
    url = f"sqlite:///{tmp_path}/late.db"
    server = PROGRAM + "app.migrate()\n" + WITHOUT_KIT
    (tmp_path / "test_late.py").write_text(f"""
import subprocess, sys

def test_late():
    subprocess.run([sys.executable, "-c", {server!r}, {url!r}], check=True)
    from rowlock import App
    from rowlock.testing import TestApp
    with TestApp(App({url!r}), engine={url!r}):
        pass
""")
    command = [sys.executable, "-m", "pytest", "-p", "no:django", "test_late.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stdout


@pytest.mark.rest
@pytest.mark.databases("sqlite", reason="X1: only SQLite creates a database by connecting")
def test_the_exit_does_not_create_a_deleted_file_again(run: Run, tmp_path: Path) -> None:  # contract: X1
    assert run("with TestApp(app, engine='sqlite:///gone.db'): pass\nos.remove('gone.db')") == ""
    assert not (tmp_path / "gone.db").exists()


def test_the_exit_visits_only_the_most_recent_databases(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:  # contract: X1
    monkeypatch.setattr(run_end, "MAX_DATABASES", 2)
    monkeypatch.setattr(run_end, "_noters", {})
    for name in "kept", "first", "kept", "second":
        with TestApp(App("sqlite:///unused.db"), engine=f"sqlite:///{tmp_path}/{name}"):
            pass
    assert [Path(str(url.database)).name for url in run_end._noters] == ["kept", "second"]


# --- correct programs -------------------------------------------------------------------------------------


@pytest.mark.databases("postgresql", "mariadb", "mysql", reason="X1: SQLite has one writer")
def test_two_transactions_share_a_database(app: App, ping: Any, engine: sa.Engine) -> None:  # contract: X1
    with in_transaction(app, engine) as (first, _), in_transaction(app, engine) as (second, _):
        ping.enqueue()
        assert (len(first.enqueued(ping)), second.drain()) == (0, 1)


def test_raw_sql_and_another_application_see_the_same_tables(app: App, ping: Any, engine: sa.Engine) -> None:
    # contract: X1
    with in_transaction(app, engine) as (_, connection):
        ping.enqueue()
        assert connection.scalar(sa.text("SELECT count(*) FROM rowlock_job")) == 1
    with TestApp(app, engine=engine) as t, closing(App(t.url(), max_attempts=1, timeout=30)) as other:
        other.job(name=ping.name)(ping.handler).enqueue()
        t.advance(hours=1)
        assert count_rows(engine, schema.job) == t.drain() == 1


@pytest.mark.new_database
@pytest.mark.databases("postgresql", reason="X1: the kit sends the same statements to each server")
def test_the_kit_needs_no_right_to_create_tables(app: App, ping: Any, engine: sa.Engine) -> None:  # contract: X1
    role = f"{engine.url.database}_tests"
    with engine.begin() as conn:
        conn.exec_driver_sql(f"CREATE ROLE {role} LOGIN PASSWORD 'test'; GRANT USAGE ON SCHEMA public TO {role}")
        conn.exec_driver_sql("REVOKE CREATE ON SCHEMA public FROM PUBLIC")
        conn.exec_driver_sql(f"GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO {role}")
    try:
        with TestApp(app, engine=engine.url.set(username=role, password="test")) as t:
            ping.enqueue()
            assert t.drain() == 1
    finally:
        with engine.begin() as conn:
            conn.exec_driver_sql(f"DROP OWNED BY {role}; DROP ROLE {role}")
