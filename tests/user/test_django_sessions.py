"""What a Django task does to its session, and what the session's settings do to the task."""

from pathlib import Path

import pytest

from support import pooler
from support.databases import Database
from support.django_site import DRIVERS, Site

pytestmark = [pytest.mark.rest, pytest.mark.timeout(300)]

ONE_CONNECTION = "OPTIONS['SETTINGS'] = {'job': {'workers': 1}}; DB['CONN_MAX_AGE'] = None\n"
TASKS = """
from django.db import connection
from django.utils import timezone, translation

def execute(*statements):
    with connection.cursor() as cursor:
        for statement in statements:
            cursor.execute(statement)
        return cursor.description and list(cursor.fetchone())

@task(max_attempts=1)
def plain(*statements):
    return execute(*statements)

@task(max_attempts=1, transactional=True)
def atomic(*statements):
    return execute(*statements)

@task(max_attempts=1, executor="process")
def process(*statements):
    return execute(*statements)

@task(max_attempts=1, executor="process")
def localize():
    before = [translation.get_language(), timezone.get_current_timezone_name()]
    translation.activate("de"), timezone.activate("Europe/Berlin")
    return before

@task
def switch_tenant():
    before, connection.schema_name = connection.schema_name, "acme"
    return before

@task(max_attempts=1, transactional=True)
def text(how):
    if how == "raise":
        raise ValueError("no 🎉")
    return rowlock.Dead("no 🎉") if how == "dead" else how

@task(max_attempts=2, transactional=True, backoff=0.01)
def disconnect(how):
    with Path(how).open("a") as starts:
        starts.write("x")
    if how == "close":
        connection.close()
    elif connection.vendor == "mysql":
        with suppress(Exception):  # MySQL answers with "interrupted"
            execute("KILL CONNECTION_ID()")
    else:
        execute("SELECT pg_terminate_backend(pg_backend_pid())")
    execute("SELECT 1")
"""
SESSIONS = {
    "postgresql": (
        "SELECT current_setting('search_path'), current_user, coalesce(current_setting('shop.tenant', true), '')",
        ["SET search_path = tenant", "SET ROLE pg_monitor", "SELECT set_config('shop.tenant', '7', false)"],
    ),
    "mysql": (
        "SELECT DATABASE(), @tenant, @@character_set_client",
        ["USE mysql", "SELECT @tenant := 7", "/* a comment */ SET NAMES latin1"],
    ),
    "sqlite": ("SELECT * FROM pragma_recursive_triggers", ["PRAGMA recursive_triggers = ON"]),
}


def site_with_tasks(folder: Path, url: str, driver: str = "", settings: str = "") -> Site:
    site = Site(folder, url, driver, ONE_CONNECTION + settings)
    with (site.folder / "shop/tasks.py").open("a", encoding="utf-8") as file:
        file.write(TASKS)
    return site


@pytest.mark.parametrize(("dialect", "driver"), DRIVERS[:2] + DRIVERS[3:])
def test_the_next_task_gets_a_clean_session(database: Database, dialect: str, driver: str, tmp_path: Path) -> None:
    # contract: E3, G2
    look, changes = SESSIONS.get(dialect, SESSIONS["mysql"])
    site_with_tasks(tmp_path, database.url, driver).run(
        f"""
        from django.db.backends.signals import connection_created

        def set_up(connection, **_):
            tasks.execute("CREATE TEMPORARY TABLE from_receiver (n int)")
            opened.append(connection)

        opened, clean = [], tasks.execute({look!r})
        connection_created.connect(set_up)
        with app.worker_thread():
            for task in (tasks.plain, tasks.atomic):
                for change in {changes!r}:
                    assert finished(task.enqueue(change)).errors == [], change
                    assert finished(task.enqueue({look!r})).return_value == clean, change
            count = len(opened)
            for task in (tasks.plain, tasks.atomic, tasks.plain):
                assert finished(task.enqueue("SELECT count(*) FROM from_receiver")).return_value == [0]
            assert len(opened) == count  # an unchanged connection stays
        """,
        migrate=True,
    )


@pytest.mark.databases("postgresql", reason="E3: only it has transaction poolers")
def test_a_pooler_gets_a_clean_session(database: Database, tmp_path: Path) -> None:  # contract: E3
    pooler.require()
    with pooler.pooled(database) as url:
        site_with_tasks(tmp_path, url).run(
            """
            clean = tasks.execute("SHOW search_path")
            with app.worker_thread():
                for _ in range(3):
                    assert finished(tasks.atomic.enqueue("SET search_path = tenant")).errors == []
                    assert finished(tasks.atomic.enqueue("SHOW search_path")).return_value == clean
            """,
            migrate=True,
        )


@pytest.mark.databases("postgresql", reason="E3: the statements are counted in psycopg")
def test_an_enqueue_is_one_statement_beside_a_second_url(database: Database, tmp_path: Path) -> None:  # contract: E3
    site_with_tasks(tmp_path, database.url, settings=f"OPTIONS['URL'] = {database.url!r}\n").run(
        """
        from unittest import TestCase, mock
        from django.db import transaction
        from psycopg import Cursor
        from rowlock.errors import WrongDatabase

        tasks.plain.enqueue("SELECT 1")
        with transaction.atomic():
            with mock.patch.object(Cursor, "execute", autospec=True, side_effect=Cursor.execute) as execute:
                tasks.plain.enqueue("SELECT 1")
            assert execute.call_count == 1, execute.call_args_list
            tasks.execute("SET LOCAL search_path TO nowhere")
            with TestCase().assertRaises(WrongDatabase):
                tasks.plain.enqueue("SELECT 1")
            assert tasks.execute("SELECT count(*) FROM public.rowlock_job") == [2]
        """,
        migrate=True,
    )


def test_language_time_zone_and_tenant_do_not_reach_the_next_task(tmp_path: Path) -> None:  # contract: G2, R3
    look, [change] = SESSIONS["sqlite"]
    site_with_tasks(tmp_path, "sqlite:///site.db").run(
        f"""
        from django.db.backends.sqlite3.base import DatabaseWrapper

        # The interface of django-tenants' database backend.
        DatabaseWrapper.schema_name = "public"
        DatabaseWrapper.set_schema_to_public = lambda self: setattr(self, "schema_name", "public")
        with app.worker_thread():
            for _ in range(2):
                assert finished(tasks.localize.enqueue()).return_value == ["en-us", "Asia/Tokyo"]
                assert finished(tasks.switch_tenant.enqueue()).return_value == "public"
                assert finished(tasks.process.enqueue({look!r})).return_value == [0]
                finished(tasks.process.enqueue({change!r}))
        """,
        migrate=True,
    )


def test_the_database_of_jobs_does_not_follow_the_request(tmp_path: Path) -> None:  # contract: G1
    settings = """
        DATABASES["acme"] = {**DB, "NAME": "acme.db"}
        class Router:
            tenant = None
            def db_for_write(self, model, **hints):
                return self.tenant
        DATABASE_ROUTERS = [Router()]
    """
    Site(tmp_path, "sqlite:///main.db", settings=settings).run(
        """
        django.db.router.routers[0].tenant = "acme"
        django.core.management.call_command("migrate", database="acme", verbosity=0)
        result = tasks.echo.enqueue()
        django.db.router.routers[0].tenant = None
        assert [result_id(job.id) for job in app.jobs.list().items] == [result.id]
        """,
        migrate=True,
    )


@pytest.mark.parametrize(("dialect", "driver"), DRIVERS[1:])
def test_own_disconnects_are_no_outage(database: Database, dialect: str, driver: str, tmp_path: Path) -> None:
    # contract: G2, V2
    limit, look, expected = {
        "postgresql": (
            {"options": "-c idle_in_transaction_session_timeout=60s"},
            "SELECT current_setting('idle_in_transaction_session_timeout'), current_setting('timezone')",
            ["3615s", "America/New_York"],
        )
    }.get(
        dialect,
        ({"init_command": "SET wait_timeout = 60"}, "SELECT @@net_write_timeout, @@wait_timeout > 60", [3615, 1]),
    )
    settings = f"DB['OPTIONS'] |= {limit}; DB['TIME_ZONE'] = 'America/New_York'; DB['CONN_MAX_AGE'] = None"
    site_with_tasks(tmp_path, database.url, driver, settings).run(
        f"""
        with app.worker_thread():
            assert finished(tasks.atomic.enqueue({look!r})).return_value == {expected}
            assert finished(tasks.plain.enqueue({look!r})).return_value == tasks.execute({look!r})
            for how in ("kill", "close"):
                assert finished(tasks.disconnect.enqueue(how)).status == "FAILED"
                assert Path(how).read_text() == "xx", how
        """,
        migrate=True,
    )


@pytest.mark.databases("mariadb", "mysql", reason="G2: Django always uses UTF-8 on the others")
@pytest.mark.parametrize("charset", ["utf8", pytest.param("latin1", marks=pytest.mark.slow)])
def test_settlements_keep_all_characters(database: Database, charset: str, tmp_path: Path) -> None:  # contract: G2
    settings = f"DB['OPTIONS']['charset'] = {charset!r}; OPTIONS['ERRORS'] = 'full'"
    site_with_tasks(tmp_path, database.url, settings=settings).run(
        """
        look = "SELECT @@character_set_client, @@character_set_results, @@collation_connection"
        before = tasks.execute(look)
        with app.worker_thread():
            result = finished(tasks.text.using(key="ä 🎉", debounce=0.01).enqueue("ä 🎉"))
            assert [result.return_value, *result.args, app.jobs.get(result.id).key] == ["ä 🎉"] * 3
            assert "no 🎉" in finished(tasks.text.enqueue("raise")).errors[0].traceback
            assert app.jobs.get(finished(tasks.text.enqueue("dead")).id).error_summary == "no 🎉"
            assert finished(tasks.plain.enqueue(look)).return_value == tasks.execute(look) == before
        """,
        migrate=True,
    )


@pytest.mark.databases("postgresql", reason="S5: only its sessions keep plans")
def test_a_settlement_scans_no_job_and_a_deferred_trigger_keeps_its_plans(database: Database, tmp_path: Path) -> None:
    # contract: S5, C7
    site_with_tasks(tmp_path, database.url).run(
        """
        tasks.execute(
            "VACUUM ANALYZE rowlock_job",
            "CREATE TABLE seen (seqscan text, scanned bigint)",
            "CREATE FUNCTION look() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN UPDATE seen SET"
            " seqscan = current_setting('enable_seqscan'),"
            " scanned = pg_stat_get_xact_tuples_returned('rowlock_job'::regclass); RETURN NULL; END $$",
            "CREATE CONSTRAINT TRIGGER look AFTER INSERT ON seen INITIALLY DEFERRED"
            " FOR EACH ROW EXECUTE FUNCTION look()",
        )
        with app.worker_thread():
            assert finished(tasks.atomic.enqueue("INSERT INTO seen DEFAULT VALUES")).errors == []
        assert tasks.execute("SELECT * FROM seen") == ["on", 0]
        """,
        migrate=True,
    )
