"""An upgrade beside open transactions, older processes, and tables of an unknown version (S1)."""

import os
import re
import signal
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
import sqlalchemy as sa

from rowlock import App
from rowlock.errors import DatabaseError, DatabaseUnavailable, NotMigrated, TablesTooNew
from rowlock.store import migrations, schema
from rowlock.store.connections.database import Database as Store
from rowlock.store.dialects import online_ddl
from rowlock.store.dialects.ddl import Index
from rowlock.store.migrations import meta, migration
from rowlock.store.migrations.migration import AddColumn, Backfill, CreateIndex, Migration, SchemaChange
from rowlock.store.sql_context import database_now
from rowlock.testing import TestApp
from support.cli import Result, commands
from support.databases import Database
from support.forks import KILLED, die_after, ended, forked
from support.statements import all_statements
from support.waiting import BOUND, wait_until

pytestmark = [pytest.mark.rest, pytest.mark.new_database, pytest.mark.citus]
SERVERS = pytest.mark.databases("postgresql", "mariadb", "mysql", reason="S1: SQLite has no table locks")
ON_CITUS = "config.getoption('citus') == 'cluster'"
Cli = Callable[..., Result]
JOB = "rowlock_job"
ADD = AddColumn(JOB, sa.Column("extra", sa.Integer))
TYPO = Backfill(JOB, "typo = 1", "priority > 0")


@contextmanager
def next_release(*steps: SchemaChange, breaking: bool = False) -> Iterator[None]:
    """Be a version with one more migration during the block. It tries each lock only once."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(migrations, "MIGRATIONS", (*migrations.MIGRATIONS, Migration("next", steps, breaking)))
        patch.setattr(migration, "MAX_WAIT_S", 0)
        yield


@pytest.fixture
def db(app: App, ping: Any) -> Store:
    """The older version's database, with one job."""
    ping.enqueue()
    return app.databases["default"]


@pytest.fixture
def cli(
    database: Database, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> Iterator[Cli]:
    """Run a command, each time with a new application."""
    (tmp_path / "upgraded.py").write_text(f"from rowlock import App\ndef create(): return App({database.url!r})\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("ROWLOCK_APP", "upgraded:create()")
    with commands(capsys, tmp_path) as run:
        yield run


def execute(db: Store, statement: str) -> None:
    db.run(lambda conn, _: conn.exec_driver_sql(statement).close())


def has_column(db: Store) -> bool:
    return "extra" in db.run(migration.table_parts, JOB)


@contextmanager
def open_transaction(database: Database) -> Iterator[sa.Connection]:
    with database.connect() as conn:
        conn.exec_driver_sql("UPDATE rowlock_job SET priority = 5")
        yield conn


# --- busy tables ---


@SERVERS
def test_a_longer_lock_wait_outlasts_a_transaction(db: Store, database: Database, cli: Cli) -> None:
    # contract: S1
    sleep = "SELECT pg_sleep(0.3)" if database.dialect == "postgresql" else "DO SLEEP(1.3)"

    def commit_after_the_default_wait(conn: sa.Connection) -> None:
        wait_until(database.waiting)
        conn.exec_driver_sql(sleep)
        conn.commit()

    with next_release(ADD), open_transaction(database) as conn, ThreadPoolExecutor() as threads:
        advice = cli("migrate").sentence
        assert "rowlock migrate --lock-wait" in advice
        assert "rowlock queues pause" in advice
        committing = threads.submit(commit_after_the_default_wait, conn)
        with all_statements(database) as sent:
            assert cli("migrate", "--lock-wait", "1m").code == 0
        committing.result(BOUND)
    assert sum("ADD COLUMN" in each for each in sent) == 1  # it has kept its place in the lock's queue
    assert has_column(db)


@SERVERS
def test_writers_get_as_much_time_as_a_failed_try_has_blocked_them(db: Store, database: Database) -> None:
    # contract: S1
    with next_release(ADD), pytest.MonkeyPatch.context() as patch, all_statements(database) as sent:
        patch.setattr(migration, "MAX_WAIT_S", BOUND)
        with ThreadPoolExecutor() as threads, open_transaction(database):
            migrating = threads.submit(db.run, migrations.migrate, lock_wait_s=1.1)
            pauses = wait_until(lambda: re.findall(r"(?i)sleep\((.*?)\)", " ".join(sent)))
        assert migrating.result() == ["migration next"]
    assert float(pauses[0]) == 1.1


@SERVERS
@pytest.mark.parametrize(("left_s", "shortest_s", "longest_s"), [(600, 200, 300), (-5, 900, 900), (9_000, 900, 900)])
def test_a_lock_wait_ends_before_a_running_jobs_lease(
    db: Store, database: Database, ping: Any, left_s: int, shortest_s: int, longest_s: int
) -> None:  # contract: S1
    expiry = db.run(database_now) + timedelta(seconds=left_s)
    claim = schema.job.update().values(state="running", attempt=1, token="0" * 32, lease_expires_at=expiry)
    db.run(lambda conn, _: conn.execute(claim).close())
    longer = claim.where(schema.job.c.id == ping.enqueue().id).values(lease_expires_at=expiry + timedelta(days=1))
    db.run(lambda conn, _: conn.execute(longer).close())
    with next_release(ADD), all_statements(database) as sent:
        db.run(migrations.migrate, lock_wait_s=900)
    before_the_step = " ".join(sent).partition("ADD COLUMN")[0]
    number, unit = re.findall(r"lock_(?:wait_)?timeout = '?(\d+)(ms)?", before_the_step)[-1]
    assert shortest_s <= int(number) / (1000 if unit else 1) <= longest_s


@pytest.mark.databases("postgresql", reason="S1: the other servers notice a lost client by themselves")
def test_a_killed_upgrade_stops_waiting_for_its_lock(app: App, db: Store, database: Database) -> None:
    # contract: S1
    app.close()
    with next_release(ADD), open_transaction(database):
        pid = forked(lambda: db.run(migrations.migrate, lock_wait_s=3_600))
        try:
            wait_until(database.waiting)
        finally:
            os.kill(pid, signal.SIGKILL)
            ended(pid)
        wait_until(lambda: not database.waiting())


def test_the_lock_wait_is_checked_and_printed(db: Store, dialect: str, cli: Cli) -> None:
    # contract: S1
    setting = {"sqlite": ".timeout 90000", "postgresql": "lock_timeout = '90000ms'"}.get(dialect, "wait_timeout = 90")
    with next_release(ADD):
        for bad in ("0", "soon", "2h"):  # PostgreSQL takes 0 for no limit
            assert "--lock-wait" in cli("migrate", "--lock-wait", bad).sentence
        assert setting in cli("migrate", "--sql", "--lock-wait", "90s").out.partition("ADD COLUMN")[0]
    assert not has_column(db)


@pytest.mark.databases("sqlite", reason="S1: the servers add a column without a constraint anyway")
@pytest.mark.parametrize("kind", [schema.job.c.run_at.type, sa.Integer, sa.Text], ids=["time", "integer", "text"])
def test_a_new_column_reads_no_row(db: Store, ping: Any, kind: Any) -> None:
    # contract: S1
    def instructions_to_add(conn: sa.Connection, db: Store, name: str) -> int:
        raw, ticks = conn.connection.driver_connection, list[None]()
        raw.set_progress_handler(lambda: ticks.append(None), 1)
        AddColumn(JOB, sa.Column(name, kind)).run(conn, db, 0, 0)
        raw.set_progress_handler(None, 1)
        return len(ticks)

    with_one_job = db.run(instructions_to_add, "first")
    ping.enqueue_many([None] * 500)
    assert db.run(instructions_to_add, "second") < with_one_job + 500


# --- long reports, and limits for statements ---

INDEXES_WAIT = pytest.mark.databases("postgresql", reason="S1: elsewhere, an index waits only for its own table")
INDEX = CreateIndex(Index(JOB, "extra", "priority, id"))


@contextmanager
def long_report(database: Database) -> Iterator[sa.Connection]:
    """Keep a snapshot that has read none of Rowlock's tables. An index waits for it only briefly by default."""
    with pytest.MonkeyPatch.context() as patch, database.connect() as conn:
        patch.setattr(online_ddl, "MAX_WAIT_S", 0.05)
        conn.exec_driver_sql("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        conn.exec_driver_sql("SELECT set_config('application_name', 'reports', true)")
        yield conn


def pid_of(conn: sa.Connection) -> int:
    return conn.exec_driver_sql("SELECT pg_backend_pid()").scalar_one()


@INDEXES_WAIT
def test_an_index_names_the_transaction_that_it_waits_for(db: Store, database: Database, cli: Cli) -> None:
    # contract: S1
    with next_release(INDEX):
        with database.connect() as harmless:
            harmless.exec_driver_sql("SELECT pg_current_xact_id()")  # older, but it has no snapshot and no lock
            with long_report(database) as report, long_report(database):
                advice = cli("migrate").sentence
                assert f"pid {pid_of(report)}, " in advice
        assert "'reports'" in advice
        assert "rowlock migrate --lock-wait" in advice
        assert "pause" not in advice
        assert cli("migrate").code == 0


@INDEXES_WAIT
@pytest.mark.skipif(ON_CITUS, reason="only the node knows the age of a writer, so the report is named")
@pytest.mark.alone  # an older writer in any database of the server would make the report the oldest
def test_an_index_names_a_writer_without_a_snapshot(db: Store, database: Database, cli: Cli) -> None:
    # contract: S1
    with next_release(INDEX), open_transaction(database) as writer, long_report(database):
        assert f"pid {pid_of(writer)}, " in cli("migrate").sentence


@INDEXES_WAIT
def test_an_index_waits_for_the_whole_lock_wait_beside_a_running_job(db: Store, database: Database, cli: Cli) -> None:
    # contract: S1
    def commit_after_the_default_wait(conn: sa.Connection) -> None:
        wait_until(database.waiting)
        conn.exec_driver_sql("SELECT pg_sleep(0.3)")
        conn.commit()

    expiry = db.run(database_now) + timedelta(seconds=60)
    claim = schema.job.update().values(state="running", attempt=1, token="0" * 32, lease_expires_at=expiry)
    db.run(lambda conn, _: conn.execute(claim).close())
    with next_release(INDEX), long_report(database) as report, ThreadPoolExecutor() as threads:
        script = cli("migrate", "--sql", "--lock-wait", "10m").out
        committing = threads.submit(commit_after_the_default_wait, report)
        with all_statements(database) as sent:
            assert cli("migrate", "--lock-wait", "10m").code == 0
        committing.result(BOUND)
    for statements in script, " ".join(sent):
        before, _ = statements.split("CREATE INDEX")  # it is built only once
        assert re.findall(r"lock_timeout = '(\d+)ms", before)[-1] == "600000"


class Slow(SchemaChange):
    """A step that takes longer than `limited_url` allows."""

    def statements(self, conn: sa.Connection, *_: Any) -> list[str]:
        return [f"SELECT {'pg_sleep' if conn.dialect.name == 'postgresql' else 'SLEEP'}(3.2) FROM {JOB}"]


@pytest.fixture
def limited_url(database: Database, db: Store) -> Iterator[sa.URL]:
    """A URL whose sessions may take 3 s for a statement or a transaction."""
    url = sa.make_url(database.url)
    if database.dialect == "postgresql":
        limits = "SELECT name FROM pg_settings WHERE name IN ('statement_timeout', 'transaction_timeout')"
        for name in db.run(lambda conn, _: conn.exec_driver_sql(limits).scalars().all()):
            execute(db, f"ALTER DATABASE {url.database} SET {name} = '3s'")
        yield url
        execute(db, f"ALTER DATABASE {url.database} RESET ALL")
    elif database.dialect == "mysql":
        yield url.update_query_dict({"init_command": "SET max_execution_time = 3000"})
    else:
        user = f"limited_{uuid4().hex[:8]}"
        execute(db, f"CREATE USER {user} WITH MAX_STATEMENT_TIME 3")
        execute(db, f"GRANT ALL ON {url.database}.* TO {user}")
        yield url.set(username=user)
        execute(db, f"DROP USER {user}")


@SERVERS
@pytest.mark.skipif(ON_CITUS, reason="the settings of a session don't reach the nodes")
def test_an_upgrade_outlasts_the_limit_for_statements(limited_url: sa.URL) -> None:
    # contract: S1
    with next_release(Slow(JOB)), closing(App(limited_url)) as limited:
        assert limited.migrate() == {"default": ["migration next"]}


# --- breaking migrations ---


def test_a_breaking_migration_needs_its_flag(db: Store, cli: Cli) -> None:
    # contract: S1
    command = "rowlock migrate --allow-breaking"
    with next_release(ADD, breaking=True):
        for options in ((), ("--accept-schedules",), ("--sql",)):
            assert command in cli("migrate", *options).sentence
        assert command in cli("migrate", "--check").out
        assert command in cli("status").out
    db.run(migrations.verify)
    assert not has_column(db)
    with next_release(ADD, breaking=True):
        assert cli("migrate", "--allow-breaking").code == 0
        assert cli("migrate").code == 0
    assert has_column(db)


def test_a_new_database_needs_no_flag(cli: Cli) -> None:
    # contract: S1
    with next_release(breaking=True):
        assert [cli("migrate", *options).code for options in (["--sql"], [], ["--check"])] == [0, 0, 0]


def test_the_kit_needs_no_flag(app: App, ping: Any, engine: sa.Engine) -> None:
    # contract: S1
    with next_release(ADD, breaking=True), TestApp(app, engine=engine):
        assert ping.enqueue().created


@pytest.mark.databases("sqlite", reason="S1: a server's tables can't be upgraded inside a transaction")
def test_the_kit_needs_no_flag_in_a_tests_transaction(app: App, ping: Any, engine: sa.Engine) -> None:
    # contract: S1
    with next_release(ADD, breaking=True), engine.connect() as conn, TestApp(app, connection=conn):
        assert ping.enqueue().created


@pytest.mark.sql
def test_the_older_version_starts_again_if_the_first_step_gets_no_lock(db: Store, database: Database) -> None:
    # contract: S1
    with (
        next_release(ADD, breaking=True),
        closing(Store("default", database.url, wait_ms=50)) as newer,
        open_transaction(database),
        pytest.raises(DatabaseUnavailable, match="--allow-breaking --lock-wait"),
    ):
        newer.run(migrations.migrate, allow_breaking=True)
    db.run(migrations.verify_for_worker, thorough=True)


def test_the_older_version_starts_again_if_the_first_step_is_wrong(db: Store) -> None:
    # contract: S1
    with next_release(TYPO, breaking=True), pytest.raises(DatabaseError, match="typo") as raised:
        db.run(migrations.migrate, allow_breaking=True)
    assert not isinstance(raised.value, NotMigrated)  # that would advise the command that has just failed
    db.run(migrations.verify)


class HalfDone(SchemaChange):
    """A step whose second statement fails."""

    def statements(self, *given: Any) -> list[str]:
        return ADD.statements(*given) + TYPO.statements(*given)


@SERVERS
@pytest.mark.parametrize("steps", [[HalfDone(JOB)], [ADD, TYPO]], ids=["first step", "second step"])
def test_the_older_version_stays_refused_after_a_change(db: Store, steps: list[SchemaChange]) -> None:
    # contract: S1
    for _ in range(2):  # the second run changes nothing
        with next_release(*steps, breaking=True), pytest.raises(DatabaseError, match="typo"):
            db.run(migrations.migrate, allow_breaking=True)
        with pytest.raises(TablesTooNew):
            db.run(migrations.verify)


@SERVERS
@pytest.mark.skipif(ON_CITUS, reason="the lock timeout of a backfill doesn't reach the node")
def test_the_mark_of_a_killed_run_stays(app: App, db: Store, database: Database) -> None:
    # contract: S1
    def migrate_and_die() -> None:
        die_after(db.engine(), "^UPDATE rowlock_job")
        db.run(migrations.migrate, allow_breaking=True)

    app.close()
    with next_release(Backfill(JOB, "priority = 7", "priority > 0"), breaking=True):
        assert ended(forked(migrate_and_die)) == KILLED
        with open_transaction(database), pytest.raises(DatabaseUnavailable, match="Both versions are refused"):
            db.run(migrations.migrate, allow_breaking=True)
    with pytest.raises(TablesTooNew):
        db.run(migrations.verify)


def test_a_printed_breaking_upgrade_says_how_to_remove_its_mark(db: Store, cli: Cli) -> None:
    # contract: S1
    with next_release(ADD, breaking=True):
        script = cli("migrate", "--sql", "--allow-breaking").out
    mark, way_back = re.findall(r"(?:^INSERT|(?<=^-- )DELETE).*", script, re.MULTILINE)
    execute(db, mark)
    with pytest.raises(TablesTooNew):
        db.run(migrations.verify)
    execute(db, way_back)
    db.run(migrations.verify)


# --- before the migration ---


def test_status_reports_tables_of_another_version(app: App, cli: Cli) -> None:
    # contract: S1 O8
    with next_release(ADD, breaking=True):
        [problem] = app.status().problems
        assert (problem.kind, problem.needs_attention, cli("status").code) == ("unreadable", True, 1)
        assert "'next'" in problem.advice
        cli("migrate", "--allow-breaking")
        assert not app.status().needs_attention
    assert app.status().needs_attention


def test_status_accepts_the_tables_after_a_roll_back(app: App) -> None:
    # contract: S1 O8
    with next_release(ADD):
        assert app.status().needs_attention
        app.migrate()
    assert not app.status().needs_attention


@pytest.mark.sql
async def test_reads_name_the_migration_that_they_lack(app: App, db: Store, cli: Cli) -> None:
    # contract: S1
    execute(db, "ALTER TABLE rowlock_job DROP COLUMN claimed_by")
    execute(db, "DROP TABLE rowlock_audit")
    with pytest.raises(sa.exc.DBAPIError):  # no migration is pending, so none would help
        app.jobs.list()
    with next_release(AddColumn(JOB, sa.Column("claimed_by", sa.String(255)))):
        for command in ("jobs list", "jobs show 1", "jobs explain 1", "audit", "queues pause default"):
            assert "migration 'next'" in cli(*command.split()).sentence, command
        with pytest.raises(NotMigrated):
            await app.jobs.aget(1)
    db.run(meta.write, "breaking:later", meta.DONE)
    with pytest.raises(TablesTooNew):
        app.jobs.list()
    await app.aclose()


# --- an empty version table ---


@pytest.mark.sql
def test_current_tables_without_a_version_are_accepted(app: App, db: Store) -> None:
    # contract: S1
    execute(db, "DELETE FROM rowlock_meta")
    execute(db, "DROP TABLE rowlock_pause")  # an installation that was cut off
    with next_release(breaking=True):
        assert app.migrate() == {"default": ["rowlock_pause"]}
        assert db.run(migrations.check) == []


@pytest.mark.parametrize("change", ["DROP COLUMN claimed_by", "ADD COLUMN legacy integer"])
def test_other_tables_without_a_version_are_refused(app: App, db: Store, cli: Cli, change: str) -> None:
    # contract: S1
    column = f"{JOB}.{change.split()[2]}"
    execute(db, "DELETE FROM rowlock_meta")
    execute(db, f"ALTER TABLE {JOB} {change}")
    with pytest.raises(NotMigrated, match=column):
        app.migrate()
    for option in ("--sql", "--allow-breaking"):
        assert column in cli("migrate", option).sentence
    assert db.run(meta.read) == {}
