"""The foundations' examples and a `kill -9`, on servers that imitate the settings and privileges of hosted databases.

A profile also has settings that operators often add, so it is harsher than the service that it is named after.
"""

import json
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any

import pytest
import sqlalchemy as sa

from support.databases import Database
from support.kill import TESTS, KillKit
from support.kill_tables import TABLES, Rows
from support.own import OwnServer
from support.servers import Server
from support.waiting import wait_until


@dataclass(frozen=True)
class Profile:
    """A server's command-line options, and the statements with which its administrator sets up the user `app`."""

    dialect: str
    options: tuple[str, ...]
    setup: tuple[str, ...]
    schema: str | None = None


MYSQL_USER = (
    "CREATE DATABASE Shop",
    "CREATE USER app@'127.0.0.1' WITH MAX_USER_CONNECTIONS 30",
    "GRANT SELECT, INSERT, UPDATE, DELETE, CREATE, ALTER, INDEX ON Shop.* TO app@'127.0.0.1'",
)
GTID = ("log-bin=binlog", "gtid-mode=ON", "enforce-gtid-consistency=ON")
MIXED = ("log-bin=binlog", "binlog-format=MIXED")
LEGACY = ("character-set-server=latin1", "explicit-defaults-for-timestamp=OFF", "default-time-zone=-08:00")
PROFILES = {
    "digitalocean": Profile("mysql", (*GTID, "sql-mode=ANSI,TRADITIONAL", "sql-require-primary-key=ON"), MYSQL_USER),
    "azure": Profile(
        "mysql",
        ("lower-case-table-names=1", "sql-generate-invisible-primary-key=ON", "log-bin", "binlog-row-image=MINIMAL"),
        MYSQL_USER,
    ),
    "cloud-sql": Profile(
        "mysql", (*GTID, "auto-increment-increment=7", "max-execution-time=8000", "wait-timeout=10"), MYSQL_USER
    ),
    "rds-mysql": Profile("mysql", (*MIXED, *LEGACY, "sql-mode="), MYSQL_USER),
    "rds-mariadb": Profile("mariadb", (*MIXED, *LEGACY, "sql-mode=", "max-statement-time=8"), MYSQL_USER),
    "supabase": Profile(
        "postgresql",
        ("wal_level=logical", "statement_timeout=8s", "extra_float_digits=0", "search_path=$user,public,extensions"),
        (
            "CREATE USER app",
            "CREATE ROLE anon",
            "GRANT CREATE ON SCHEMA public TO app",
            "GRANT CREATE ON DATABASE postgres TO app",
            "ALTER DEFAULT PRIVILEGES FOR ROLE app IN SCHEMA public GRANT ALL ON TABLES TO anon",
            "CREATE PUBLICATION everything FOR ALL TABLES",
        ),
        schema="jobs",
    ),
    "heroku": Profile(
        "postgresql",
        ("idle_in_transaction_session_timeout=10s", "idle_session_timeout=10s", "timezone=America/Los_Angeles"),
        (
            "CREATE USER app CONNECTION LIMIT 20",
            "REVOKE CREATE ON SCHEMA public FROM PUBLIC",
            "REVOKE TEMPORARY ON DATABASE postgres FROM PUBLIC",
            "CREATE SCHEMA AUTHORIZATION app",
        ),
    ),
}
EXAMPLES = {
    "articles/articles.py": "All articles are published.",
    "digests.py": "Finished jobs are kept for 7 days.",
    "reports.py": "All reports are ready.",
}
PROGRAM = """
@jobs.job(name="work", max_attempts=3, timeout=300, transactional=True)
async def work(ctx: Context, text: str) -> None:
    await ahold("running", ctx)
    note(text, ctx)

def consume(ctx: Context) -> None:
    hold("running", ctx)

jobs.subscribe(queue("Locked", RowLock()))(consume)
jobs.subscribe(queue("Leased", Lease(10), Column("lease", sa.TIMESTAMP)))(consume)
jobs.subscribe(queue("Advised", AdvisoryLock("row-{id}")))(consume)
"""
QUEUES = ("Locked", "Leased", "Advised")
TEXTS = ["Zoë's \\ 雪", "🦊"]


@pytest.fixture
def hosted(profile: Profile, own_server: OwnServer) -> Iterator[Database]:
    """Start a server with the profile, and return its database as the user `app` reaches it."""
    with ExitStack() as ending:
        server = type(own_server)()
        ending.callback(server.remove)
        server.options = tuple(f"--{option}" for option in profile.options)
        admin = Server(server.start().url, "a throw-away server", local=True)
        ending.callback(admin.close)
        for statement in profile.setup:
            admin.run(statement)
        name = server.database if profile.dialect == "postgresql" else "Shop"
        yield Database(server.url.set(username="app", database=name))


@pytest.mark.slow
@pytest.mark.parametrize(("dialect", "profile"), [(each.dialect, each) for each in PROFILES.values()], ids=PROFILES)
def test_the_foundations_hold(
    hosted: Database, profile: Profile, kill_kit: Callable[..., KillKit], monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: C8
    kit = kill_kit(TABLES + PROGRAM, database=hosted, schema=profile.schema, job={"lease_ms": 15_000})
    monkeypatch.setenv("DATABASE_URL", hosted.sync_url.render_as_string())
    engine = sa.create_engine(hosted.sync_url, poolclass=sa.NullPool)

    def run(*arguments: str) -> str:
        process = kit.fork(*arguments)
        assert process.wait(120) == 0, process.stderr
        return process.stderr

    def ask(*command: str) -> Any:
        return json.loads(run(*command, f"{kit.name}:app", "--json"))

    run("migrate", f"{kit.name}:app")
    rows = Rows(kit, engine)
    for queue in QUEUES:
        rows.add(queue, {"id": 1})
    with engine.begin() as conn:
        ids = [kit.module.work.using(conn, key=text).enqueue(text).id for text in TEXTS]
    in_flight = len(QUEUES) + len(TEXTS)

    first = kit.start()
    kit.wait_for("running", in_flight)
    first.kill()
    second = kit.start()  # it holds two rows while it waits for the leases, which outlast the idle timeouts
    again = kit.wait_for("running", 2 * in_flight, timeout=90)[in_flight:]
    assert sorted(each.attempt for each in again) == [1, 2, 2, 2, 2]  # a row lock spends no attempt
    kit.release("running")
    app = kit.module.app
    wait_until(lambda: all(app.jobs.get(each).state == "succeeded" for each in ids))
    wait_until(lambda: not any(rows.ids(queue) for queue in QUEUES))
    assert [each.record for text in TEXTS for each in kit.effects(text)] == ids
    assert ask("status")["problems"] == []
    assert {each["key"] for each in ask("jobs", "list")["items"]} == set(TEXTS)
    assert ask("jobs", "show", str(ids[0]))["key"] == TEXTS[0]
    second.term()
    assert second.wait() == 0
    complaints = [line for line in second.stderr.splitlines() if " WARNING " in line or " ERROR " in line]
    assert [line for line in complaints if "requeued" not in line] == []

    prefix = f"{profile.schema}." if profile.schema else ""
    with engine.begin() as conn:
        long_ago = "created_at = '2020-01-01', finished_at = '2020-01-01'"
        conn.exec_driver_sql(f"UPDATE {prefix}rowlock_job SET {long_ago} WHERE id = {ids[0]}")
        conn.exec_driver_sql(f"DELETE FROM {prefix}rowlock_sweep")  # the next sweep is due
    assert kit.start("--burst").wait() == 0
    assert [each.id for each in app.jobs.list().items] == ids[1:]

    for example, last_line in EXAMPLES.items():
        assert last_line in run(str(TESTS.parent / "examples" / example))

    if profile is PROFILES["supabase"]:  # the examples have installed a second set of tables, in `public`
        with engine.connect() as conn:
            for table in ("public.rowlock_job", "jobs.rowlock_job"):
                assert not conn.scalar(sa.select(sa.func.has_table_privilege("anon", table, "SELECT, INSERT")))
