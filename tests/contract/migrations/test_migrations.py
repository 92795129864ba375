"""Named migrations of tables that are in use, and the DDL as a script (S1)."""

import re
import shutil
import subprocess
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import App
from rowlock.errors import NotMigrated, TablesTooNew
from rowlock.store import migrations, schema
from rowlock.store.connections.database import Database as Store
from rowlock.store.dialects.ddl import Index
from rowlock.store.migrations.migration import AddColumn, Backfill, CreateIndex, DropIndex, Migration
from rowlock.worker.process import startup
from support.cli import commands
from support.databases import Database
from support.forks import KILLED, die_after, ended, forked
from support.ids import FIRST_JOB_ID
from support.installed import skip_or_fail
from support.waiting import BOUND, in_threads, wait_until
from upgrade.drop_steps import DropColumn, DropTable

pytestmark = [pytest.mark.sql("postgresql"), pytest.mark.rest, pytest.mark.core, pytest.mark.new_database]
JOB = "rowlock_job"
STEPS = (
    AddColumn(JOB, sa.Column("weight", sa.BigInteger)),
    Backfill(JOB, "weight = legacy + id", "weight IS NULL", batch_size=3),
    CreateIndex(Index(JOB, "weight", "weight")),
    DropIndex(JOB, "rowlock_job_legacy"),
    DropColumn(JOB, "legacy"),
    DropTable("rowlock_legacy"),
)


def run(engine: sa.Engine, *statements: str) -> list[Any]:
    with engine.begin() as conn:
        results = [conn.execute(sa.text(statement.replace(":", r"\:"))) for statement in statements]
        return [tuple(row) for row in results[-1]] if results[-1].returns_rows else []


def migrate(database: Database, prepare: Callable[[sa.Engine], object] = id) -> list[str]:
    with closing(Store("default", database.url, wait_ms=20_000)) as store:
        prepare(store.engine())
        return store.run(migrations.migrate)


@pytest.fixture
def release(app: App, ping: Any, engine: sa.Engine, monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """Five jobs in an older version's tables. `release(migration)` makes this a version with one more migration."""
    run(
        engine,
        "ALTER TABLE rowlock_job ADD COLUMN legacy integer DEFAULT 100",
        "CREATE INDEX rowlock_job_legacy ON rowlock_job (legacy)",
        "CREATE TABLE rowlock_legacy (id integer)",
    )
    ping.enqueue_many([None] * 5)
    return lambda migration: monkeypatch.setattr(migrations, "MIGRATIONS", (*migrations.MIGRATIONS, migration))


def assert_migrated(engine: sa.Engine) -> None:
    inspector = sa.inspect(engine)
    names = {each["name"] for each in (*inspector.get_columns(JOB), *inspector.get_indexes(JOB))}
    assert "rowlock_job_weight" in names
    assert not [name for name in (*names, *inspector.get_table_names()) if "legacy" in str(name)]
    assert run(engine, "SELECT weight - id FROM rowlock_job ORDER BY id LIMIT 5") == [(100,)] * 5
    if engine.name == "postgresql":
        assert run(engine, "SELECT 1 FROM pg_index WHERE NOT indisvalid") == []


@pytest.mark.foundation("The tables are private and versioned")
@pytest.mark.main("sqlite")
def test_a_migration_runs_once(app: App, database: Database, engine: sa.Engine, release: Any) -> None:
    # contract: S1
    db = app.databases["default"]
    release(Migration("weights", STEPS))
    with pytest.raises(NotMigrated, match="'weights'"):
        db.run(migrations.verify)
    assert "migration weights is missing" in db.run(migrations.check)[0]
    assert sorted(in_threads(*[lambda: migrate(database)] * 3)) == [[], [], ["migration weights"]]
    assert_migrated(engine)
    assert db.run(migrations.check) == []


def test_an_upgrade_can_skip_the_version_that_added_a_table(app: App, engine: sa.Engine, release: Any) -> None:
    # contract: S1
    table = "rowlock_history"
    run(engine, f"DROP TABLE {table}")
    steps = [AddColumn(table, sa.Column("failed", sa.BigInteger)), Backfill(table, "failed = 0", "failed IS NULL")]
    release(Migration("failures", steps))
    assert app.migrate()["default"][:2] == ["migration failures", table]
    assert app.databases["default"].run(migrations.check) == []


@pytest.mark.parametrize("is_printed", [False, True])
def test_a_backfill_can_use_a_new_table_and_its_dialect(
    app: App, database: Database, engine: sa.Engine, release: Any, is_printed: bool
) -> None:
    # contract: S1
    run(engine, "DROP TABLE rowlock_audit")
    steps = [
        Backfill("rowlock_audit", "actor = 'nobody'", "actor IS NULL"),
        Backfill(JOB, "legacy = (SELECT count(*) FROM rowlock_audit)", lambda sql: f"{sql.quoted('legacy')} = 100"),
    ]
    release(Migration("audits", steps))
    db = app.databases["default"]
    if is_printed:
        done = client(database, "\n".join(db.run(migrations.upgrade_script)))
        assert done.returncode == 0, done.stderr
    else:
        app.migrate()
    assert run(engine, "SELECT legacy FROM rowlock_job") == [(0,)] * 5
    assert db.run(migrations.check) == []


def test_a_migration_survives_a_kill_after_each_statement(
    app: App, database: Database, engine: sa.Engine, release: Any
) -> None:
    # contract: S1
    release(Migration("weights", STEPS))
    app.close()
    engine.dispose()
    for statement in (
        "ADD COLUMN",
        f"BETWEEN {FIRST_JOB_ID} ",
        f"BETWEEN {FIRST_JOB_ID + 3} ",
        "CREATE INDEX",
        "DROP.*job_legacy",
        "DROP COL",
        "DROP TAB",
    ):
        assert ended(forked(lambda at=statement: migrate(database, lambda own: die_after(own, at)))) == KILLED
    assert migrate(database) == ["migration weights"]
    assert_migrated(engine)


@pytest.mark.databases("postgresql", "mariadb", "mysql", reason="S1: on SQLite, an open transaction blocks enqueues")
def test_enqueues_pass_a_step_that_waits_for_an_open_transaction(
    ping: Any, database: Database, engine: sa.Engine, release: Any
) -> None:
    # contract: S1
    waiting = "SELECT 1 FROM information_schema.processlist WHERE db = DATABASE() AND state LIKE '%metadata lock'"
    is_waiting = database.waiting if engine.name == "postgresql" else lambda: run(engine, waiting)
    for number, step in enumerate(STEPS):
        with ThreadPoolExecutor() as threads, engine.begin() as slow:
            ping.using(slow).enqueue()
            release(Migration(f"step {number}", [step]))
            migrating = threads.submit(migrate, database)
            if not isinstance(step, Backfill | DropTable):
                wait_until(is_waiting)
                assert threads.submit(ping.enqueue).result(BOUND).created
                assert not migrating.done()
        assert migrating.result() == [f"migration step {number}"]
    assert_migrated(engine)


def test_enqueues_continue_during_a_backfill(ping: Any, database: Database, engine: sa.Engine, release: Any) -> None:
    # contract: S1
    release(Migration("weights", STEPS))
    updated, filled = threading.Event(), list[Any]()

    def between_batches(conn: sa.Connection, _cursor: object, statement: str, *_: object) -> None:
        if updated.is_set() and not filled and not conn.info.get("rowlock_transaction"):
            assert ping.enqueue().created
            filled.extend(run(engine, "SELECT count(weight) FROM rowlock_job"))
        if statement.startswith("UPDATE rowlock_job"):
            updated.set()

    migrate(database, lambda own: sa.event.listen(own, "before_cursor_execute", between_batches))
    assert filled == [(3,)]
    assert run(engine, "SELECT count(weight) FROM rowlock_job") == [(6,)]


@pytest.mark.foundation("The tables are private and versioned")
async def test_an_older_version_continues_unless_a_migration_breaks_it(
    app: App, release: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: S1
    db, older = app.databases["default"], migrations.MIGRATIONS
    release(Migration("weights", STEPS[:3]))
    assert await app.amigrate() == {"default": ["migration weights"]}
    await app.aclose()
    monkeypatch.setattr(migrations, "MIGRATIONS", older)
    db.run(migrations.verify)
    assert db.run(migrations.migrate) == []
    release(Migration("cleanup", STEPS[3:], breaking=True))
    db.run(migrations.migrate, allow_breaking=True)
    monkeypatch.setattr(migrations, "MIGRATIONS", older)
    for function in (migrations.verify, migrations.migrate):
        with pytest.raises(TablesTooNew, match=r"'cleanup'.*Upgrade the rowlock package"):
            db.run(function)


@pytest.mark.databases("postgresql", "mariadb", "mysql", reason="S1: on SQLite a start has no time limit")
async def test_a_migration_may_outlast_the_time_limit_of_a_start(
    app_factory: Callable[..., App], jobs: Any, ping: Any, engine: sa.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: S1
    def slowly(conn: sa.Connection, db: Store, **options: bool) -> list[str]:
        sleep = "pg_sleep" if engine.name == "postgresql" else "SLEEP"
        conn.exec_driver_sql(f"SELECT {sleep}({startup.FAIL_FAST_S})")
        return migrations.migrate(conn, db, **options)

    monkeypatch.setattr(startup, "migrate", slowly)
    app = app_factory(jobs, migrate=False)
    async with app.worker():
        assert ping.enqueue().created
    await app.aclose()


def test_the_printed_ddl_yields_a_working_database(
    app_factory: Callable[..., App],
    database: Database,
    engine: sa.Engine,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # contract: S1
    tenant = {"schema": "Jobs"} if engine.name == "postgresql" else {}
    settings = {"database": {"default": {"url": database.url, "auto_migrate": False, **tenant}}}
    (tmp_path / "printed.py").write_text(f"from rowlock import App\napp = App(settings={settings!r})\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(migrations, "MIGRATIONS", (*migrations.MIGRATIONS, Migration("not for new ones", STEPS)))
    with commands(capsys, tmp_path) as cli:
        assert "--sql" in cli("migrate", "printed:app", "--sql", "--check").sentence
        run(engine, *re.findall(r"([^;]+);", cli("migrate", "printed:app", "--sql").out))
        assert cli("migrate", "printed:app", "--check").code == 0
    app, ran = app_factory(migrate=False, settings=settings), threading.Event()

    @app.job(max_attempts=1, timeout=30, name="j")
    def job() -> None:
        ran.set()

    job.enqueue()
    with app.worker_thread():
        assert ran.wait(BOUND)
    assert app.migrate() == {"default": []}


def client(database: Database, script: str) -> subprocess.CompletedProcess[str]:
    """Pipe a script into the database's own client, with its default options."""
    url = database.parsed
    if database.dialect == "sqlite":
        command = ["sqlite3", str(url.database)]
    elif database.dialect == "postgresql":
        command = ["psql", "--no-psqlrc", database.url]
    else:
        options = {"user": url.username, "password": url.password, "host": url.host, "port": url.port}
        options["socket"] = str(url.query.get("unix_socket", ""))
        command = ["mysql", *(f"--{name}={value}" for name, value in options.items() if value), str(url.database)]
    if not shutil.which(command[0]):
        skip_or_fail(f"{command[0]} isn't installed")
    return subprocess.run(command, input=script, capture_output=True, text=True, timeout=BOUND, check=False)


@pytest.mark.sql("postgresql", "mariadb", "mysql")
def test_a_printed_upgrade_leaves_the_tables_as_migrate_does(
    app_factory: Callable[..., App],
    jobs: Any,
    ping: Any,
    database: Database,
    engine: sa.Engine,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # contract: S1
    tenant = "Jobs" if engine.name == "postgresql" else None
    settings = {"database": {"default": {"url": database.url, **({"schema": tenant} if tenant else {})}}}
    (tmp_path / "printed.py").write_text(f"from rowlock import App\napp = App(settings={settings!r})\n")
    monkeypatch.chdir(tmp_path)
    app, at = app_factory(jobs, migrate=False, settings=settings), f'"{tenant}".' if tenant else ""
    released = migrations.MIGRATIONS
    later = (
        Migration("weights", [*STEPS[:3], AddColumn("rowlock_form", sa.Column("sent_at", sa.Integer))]),
        Migration("cleanup", [Backfill(JOB, "priority = 7", "priority <> 7 AND job LIKE '%'"), *STEPS[3:]], True),
    )

    def install_old_tables() -> None:
        monkeypatch.setattr(migrations, "MIGRATIONS", released)
        run(engine, *(f"DROP TABLE IF EXISTS {at}{name}" for name in schema.metadata.tables))
        app.migrate()
        ping.enqueue_many([None] * 5)
        run(
            engine,
            f"ALTER TABLE {at}rowlock_job ADD COLUMN legacy integer DEFAULT 100",
            f"CREATE INDEX rowlock_job_legacy ON {at}rowlock_job (legacy)",
            f"DROP TABLE {at}rowlock_form",
            f"CREATE TABLE {at}rowlock_legacy (id integer)",
        )
        monkeypatch.setattr(migrations, "MIGRATIONS", (*released, *later))

    def contents() -> list[object]:
        found = sa.inspect(engine)
        kinds = found.get_multi_columns, found.get_multi_indexes, found.get_multi_check_constraints
        return [
            *(re.sub(r" at 0x\w+", "", repr(sorted(kind(tenant).items()))) for kind in kinds),
            run(engine, f"SELECT name, value FROM {at}rowlock_meta WHERE name <> 'installation' ORDER BY name"),
            run(engine, f"SELECT id, priority FROM {at}rowlock_job ORDER BY id"),
        ]

    install_old_tables()
    ping.enqueue()
    app.databases["default"].run(migrations.migrate, allow_breaking=True)
    migrated = contents()

    install_old_tables()
    with commands(capsys, tmp_path) as cli:
        before, script = contents(), cli("migrate", "printed:app", "--sql", "--allow-breaking").out
        assert contents() == before
        ping.enqueue()  # the script doesn't know this job
        assert client(database, script.replace("priority = 7", "typo = 7")).returncode
        assert run(engine, f"SELECT weight + legacy - id FROM {at}rowlock_job") == [(200,)] * 6  # it has stopped there
        rest = client(database, cli("migrate", "printed:app", "--sql", "--allow-breaking").out)
        assert rest.returncode == 0, rest.stderr
        assert contents() == migrated
        assert client(database, script).returncode
        assert contents() == migrated
        assert app.databases["default"].run(migrations.check) == []
        assert ";" not in cli("migrate", "printed:app", "--sql").out


def test_the_ddl_is_printed_without_a_database(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: S1
    monkeypatch.chdir(tmp_path)
    with commands(capsys, tmp_path) as cli:
        for name, url in {"away": "postgresql://127.0.0.1:1/shop", "unborn": f"sqlite:///{tmp_path}/shop.db"}.items():
            (tmp_path / f"{name}.py").write_text(f"from rowlock import App\napp = App({url!r})\n")
            printed = cli("migrate", f"{name}:app", "--sql")
            assert (printed.code, printed.out.count("CREATE TABLE")) == (0, len(schema.metadata.tables))
            assert printed.err or name == "unborn"
