"""Rowlock in a Django project. Most assertions are in the project's own tests, in support/django_project/shop."""

import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest

import rowlock
from rowlock.store.migrations import MIGRATIONS
from support.browser import browser
from support.databases import Database, new_name
from support.django_site import PYTHON, Site, all_drivers
from support.installed import skip_or_fail
from support.own import free_port, is_listening
from support.secured import secured
from support.waiting import wait_until

pytestmark = pytest.mark.timeout(300)  # most tests start several Django processes


@all_drivers
@pytest.mark.rest
@pytest.mark.main("sqlite")
def test_test_runner(database: Database, dialect: str, driver: str, tmp_path: Path) -> None:
    # contract: G1, G2, G3, G4, G5, G6
    site = Site(tmp_path, database.url, driver)
    if dialect == "sqlite":
        site.configure("INSTALLED_APPS += WEB_APPS")
        site.manage("test", "--buffer", "shop.cases", "shop.web_cases")
        assert not (tmp_path / "test.db").exists()
    else:
        site.configure(f"DB['TEST'] = {{'NAME': {new_name()!r}}}; DB['OPTIONS'].pop('options', None); USE_TZ = False")
        site.manage("test", "--buffer", "shop.cases")


@pytest.mark.rest
@pytest.mark.parametrize(
    "command", ["manage.py test shop.cases --parallel 2", "-m pytest shop/cases.py --no-migrations"]
)
def test_other_test_runners(command: str, tmp_path: Path) -> None:  # contract: G4
    real = f"sqlite:///{tmp_path}/real.db"
    Site(tmp_path, real, settings=f"OPTIONS['URL'] = {real!r}; USE_TZ = False").python(*command.split())
    assert not (tmp_path / "real.db").exists()
    assert not list(tmp_path.rglob("*-rowlock-*"))  # no lock file is left in the project


@pytest.mark.rest
def test_tests_on_the_real_database_spare_its_jobs(database: Database, tmp_path: Path) -> None:  # contract: G4, X1
    site = Site(tmp_path, database.url)
    site.run("tasks.echo.enqueue('real'); Note.objects.create()", migrate=True)
    site.run(
        """
        import pytest
        from django.core.management import call_command
        from django.test.utils import setup_test_environment
        from rowlock.django.testing import advance, drain
        from rowlock.errors import KitError

        setup_test_environment()
        for call in drain, lambda: advance(hours=1), lambda: call_command("flush", interactive=False):
            with pytest.raises(Exception) as raised:
                call()
            assert isinstance(raised.value.__cause__ or raised.value, KitError), raised.value
        assert [job.attempt for job in app.jobs.list().items] == [0]
        assert Note.objects.count() == 1
        """
    )


@pytest.mark.rest
@pytest.mark.parametrize(("name", "is_real"), [("other.db", True), ("kept.db", False), ("kept_2.db", False)])
def test_only_djangos_own_test_database_may_have_older_jobs(tmp_path: Path, name: str, is_real: bool) -> None:
    # contract: G4, X1
    site = Site(tmp_path, f"sqlite:///{tmp_path}/real.db", settings=f"DB['TEST'] = {{'NAME': '{tmp_path}/kept.db'}}")
    switch = f"from django.db import connection; connection.settings_dict['NAME'] = '{tmp_path}/{name}'\n"
    site.run(switch + "from django.core.management import call_command as c; c('migrate'); tasks.echo.enqueue('old')")
    outcome = "pytest.raises(KitError, drain).match('before this test run')" if is_real else "assert drain() == 1"
    site.run(
        f"""
        import pytest
        from django.test.utils import setup_test_environment
        from rowlock.django.testing import drain
        from rowlock.errors import KitError

        setup_test_environment()
        {switch}
        {outcome}
        """
    )


@pytest.mark.rest
def test_a_test_that_changes_the_installed_apps_keeps_the_test_database(tmp_path: Path) -> None:  # contract: G4, X1
    site = Site(tmp_path, f"sqlite:///{tmp_path}/real.db", settings=f"DB['TEST'] = {{'NAME': '{tmp_path}/kept.db'}}")
    prelude = "from django.test import utils; utils.setup_test_environment(); utils.setup_databases(0, 0, keepdb=True)"
    site.run(f"{prelude}; tasks.echo.enqueue('left by an earlier run')")
    site.run(
        f"""
        {prelude}
        from django.apps import apps
        from django.db import connection
        from rowlock.django.testing import drain

        with utils.modify_settings(INSTALLED_APPS={{"append": "django.contrib.humanize"}}):
            assert drain() == 1
        apps.set_available_apps(["shop"])
        connection.ops.execute_sql_flush([])
        assert not app.jobs.list().items
        """
    )


@pytest.mark.rest
@pytest.mark.parametrize("name", ["kept.db", "real.db"])
def test_a_job_from_a_frozen_past_is_not_real(tmp_path: Path, name: str) -> None:  # contract: G4, X1
    script = """
        import time_machine
        from django.test.utils import setup_databases, setup_test_environment
        from rowlock.django.testing import drain

        setup_test_environment()
        setup_databases(0, interactive=False, keepdb=True)
        with time_machine.travel("2020-01-01"):
            tasks.echo.enqueue("a test")
            assert drain() == 1
        """
    settings = f"DB['TEST'] = {{'NAME': '{tmp_path}/{name}'}}"
    Site(tmp_path, f"sqlite:///{tmp_path}/real.db", settings=settings).run(script)


@pytest.mark.rest
def test_tasks_are_found_in_nested_packages(tmp_path: Path) -> None:  # contract: G2
    site = Site(tmp_path, f"sqlite:///{tmp_path}/real.db")
    folder = site.folder / "shop/tasks"
    folder.mkdir()
    folder.with_suffix(".py").rename(folder / "__init__.py")
    task = "from shop.tasks import task\n@task\ndef run(): pass"
    files = {
        "billing/__init__.py": "",
        "billing/eu/__init__.py": "",
        "billing/eu/vat.py": task,
        "no_init/mail.py": task,
    }
    files |= dict.fromkeys(("billing/tests/__init__.py", "billing/test_vat.py", "no-name/a.py"), "raise SystemExit(9)")
    for name, source in files.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(source)
    site.run(
        """
        from rowlock.django import registry
        registry.discover()
        for name in ("shop.tasks.billing.eu.vat.run", "shop.tasks.no_init.mail.run"):
            assert registry.is_discoverable(registry.tasks[name])
        """
    )


def test_each_migration_has_a_django_migration() -> None:  # contract: G3
    assert len(list(Path(rowlock.__file__).parent.glob("django/migrations/0*.py"))) == len(MIGRATIONS)


NEXT_RELEASE = """
        import pytest
        from django.core.management import CommandError
        from upgrade import next_release
        call_command("migrate", "rowlock", "zero", verbosity=0)  # so one of Rowlock's Django migrations is pending
"""


@pytest.mark.rest
@pytest.mark.new_database
def test_migrate_refuses_a_breaking_migration(database: Database, tmp_path: Path) -> None:  # contract: S1, G3
    script = """
        next_release.install(breaking=True)
        with pytest.raises(CommandError, match="manage.py rowlock migrate --allow-breaking"):
            call_command("migrate")
        assert "rowlock_approval" not in connection.introspection.table_names()
        call_command("rowlock", "migrate", "--allow-breaking")
        call_command("migrate")
        tasks.echo.enqueue("accepted")
        """
    Site(tmp_path, database.url).run(NEXT_RELEASE + script, migrate=True)


@pytest.mark.rest
def test_a_kept_test_database_gets_a_breaking_migration(tmp_path: Path) -> None:  # contract: S1, G4
    script = """
        from django.test.utils import setup_databases, setup_test_environment
        from upgrade import next_release
        setup_test_environment()
        setup_databases(0, interactive=False, keepdb=True)
        next_release.install(breaking=True)
        setup_databases(0, interactive=False, keepdb=True)
        connection.cursor().execute("SELECT approver FROM rowlock_job")
        """
    Site(tmp_path, f"sqlite:///{tmp_path}/real.db", settings="DB['TEST'] = {'NAME': 'kept.db'}").run(script)


@pytest.mark.rest
@pytest.mark.new_database
@pytest.mark.databases("postgresql", "mariadb", "mysql", reason="G3: on SQLite, an upgrade changes no setting")
def test_an_upgrade_leaves_the_connection_as_it_was(database: Database, tmp_path: Path) -> None:  # contract: S1, G3
    script = """
        if connection.vendor == "postgresql":
            connection.cursor().execute("SET lock_timeout = '7s'; SET statement_timeout = '77s'")
            locks = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()"
            state = f"SELECT current_setting('lock_timeout'), current_setting('statement_timeout'), ({locks})"
            expected = ("7s", "77s", 0)
            if connection.pg_version >= 170_000:
                connection.cursor().execute("SET transaction_timeout = '88s'")
                state, expected = f"{state}, current_setting('transaction_timeout')", (*expected, "88s")
        else:
            connection.cursor().execute("SET lock_wait_timeout = 7, wait_timeout = 77")
            is_mariadb = connection.mysql_is_mariadb
            limit, usual = ("max_statement_time", 77.5) if is_mariadb else ("max_execution_time", 77_500)
            connection.cursor().execute(f"SET {limit} = {usual}")
            state = f"SELECT @@lock_wait_timeout, @@wait_timeout, @@{limit}, RELEASE_ALL_LOCKS()"
            expected = (7, 77, usual, 0)
        next_release.install(breaking=False)
        call_command("migrate")
        with connection.cursor() as cursor:
            cursor.execute("SELECT approver FROM rowlock_job")
            cursor.execute(state)
            assert (found := cursor.fetchone()) == expected, found
        """
    Site(tmp_path, database.url).run(NEXT_RELEASE + script, migrate=True)


@pytest.mark.rest
def test_a_schedule_without_catch_up_runs_whenever_a_test_begins(tmp_path: Path) -> None:  # contract: G4
    script = """
        from datetime import UTC, datetime
        from django.test.utils import setup_databases, setup_test_environment
        from rowlock.django.testing import advance, drain
        setup_test_environment()
        setup_databases(0, interactive=False)
        minute = (datetime.now(UTC).minute + 15) % 60  # so the run is late, also in a zone with half hours
        app.schedules.put("hourly", tasks.echo.prepare(), f"{minute} * * * *", catch_up="none")
        advance(hours=1)
        assert drain(task=tasks.echo) == 1
        """
    Site(tmp_path, f"sqlite:///{tmp_path}/real.db").run(script)


@pytest.mark.rest
def test_tables_that_do_not_fit_are_refused(tmp_path: Path) -> None:  # contract: S1, G3
    Site(tmp_path, f"sqlite:///{tmp_path}/real.db").run(
        """
        import pytest
        from django.db import connection
        from rowlock.errors import NotMigrated, TablesTooNew
        connection.cursor().execute("INSERT INTO rowlock_meta VALUES ('breaking:next', 'done')")
        pytest.raises(TablesTooNew, tasks.echo.enqueue, "refused")
        pytest.raises(TablesTooNew, app.queues.pause, "default")
        connection.cursor().execute("DELETE FROM rowlock_meta WHERE name = 'breaking:next'")
        connection.cursor().execute("DROP TABLE rowlock_result")
        with pytest.raises(NotMigrated, match="rowlock_result"), app.worker_thread():
            pass
        """,
        migrate=True,
    )


@pytest.mark.rest
@all_drivers
def test_real_worker(database: Database, driver: str, tmp_path: Path) -> None:  # contract: G1, G2, G3
    with Site(
        tmp_path, database.url, driver, "DB['OPTIONS'].update({'timeout': 60} if 'sqlite' in DB['ENGINE'] else {})"
    ) as site:
        site.run(
            """
            from datetime import date
            kept = tasks.echo.enqueue("signal")
            with transaction.atomic():
                Note.objects.create(text="rolled back")
                tasks.write.enqueue("rolled back").refresh()
                assert tasks.index.enqueue(1).id == tasks.index.enqueue(1).id
                tasks.typed.enqueue_many([date(1999, 1, 1)] * 2)
                with app.batch(then=tasks.write.prepare("rolled back")) as batch:
                    tasks.write.using(batch=batch).enqueue("rolled back")
                tasks.write.using(key="k", debounce=0.1).enqueue("rolled back")
                app.schedules.put("rolled back", tasks.write.prepare("rolled back"), "@daily")
                app.jobs.cancel(kept.id)
                transaction.set_rollback(True)
            assert [(result_id(job.id), job.state) for job in app.jobs.list().items] == [(kept.id, "pending")]
            assert not app.schedules.delete("rolled back")
            tasks.write.using(key="k", debounce=0.1).enqueue("replaced")
            with transaction.atomic():
                tasks.write.using(key="k", debounce=0.1).enqueue("debounced")
            tasks.typed.enqueue(date(2030, 1, 1))
            assert tasks.index.enqueue(1).id == tasks.index.enqueue(1).id
            """,
            migrate=True,
        )
        worker = site.worker(*(["--max-jobs", "1000"] if driver == "psycopg" else []))  # once under a supervisor
        site.run(f"""
            assert finished(tasks.book.enqueue("a")).return_value == {{"a": [1]}}
            assert finished(tasks.book.enqueue("b", "bad callback")).status == "SUCCESSFUL"
            assert finished(tasks.book.enqueue("c", "raise")).errors[0].exception_class is ValueError
            assert finished(tasks.book.enqueue("d", "swallow")).status == "FAILED"
            assert finished(tasks.awrite.using(queue_name="mail").enqueue("async")).return_value == "async"
            concurrent = [tasks.meet.enqueue(), tasks.meet.enqueue()]
            assert [finished(each).status for each in concurrent] == ["SUCCESSFUL"] * 2
            assert finished(tasks.in_process.enqueue()).return_value != {worker.pid}
            expected = [prefix + text for prefix in ("", "child of ", "callback of ") for text in "ab"]
            expected += ["async", "debounced", "finished with signal", "year 2030"]
            wait_until(lambda: sorted(texts()) == sorted(expected), 60, what=lambda: str(texts()))
        """)
        worker.term()
        assert worker.wait(60) == 0
        assert "an on_commit callback failed" in worker.stderr
        assert "attempt 1 succeeded" in worker.stderr
        assert "state=RUNNING" not in worker.stderr  # Django's line about the same attempt


@pytest.mark.databases("postgresql", "mariadb", "mysql", reason="L8: on SQLite nobody else can write meanwhile")
def test_expired_lease_rolls_back_orm_writes(database: Database, dialect: str, tmp_path: Path) -> None:
    # contract: G2
    with Site(tmp_path, database.url) as site:
        if dialect != "postgresql":  # by the connection's local time, the lease would still be valid
            site.configure("""DB['OPTIONS']['init_command'] = "SET time_zone = '-08:00'" """)
        site.run(
            """
            lost = []
            app.on("lost")(lost.append)
            tasks.book.enqueue("a", "wait")
            with app.worker_thread():
                wait_until(Path("started").exists, 60)
                connection.cursor().execute("UPDATE rowlock_job SET lease_expires_at = created_at WHERE id = 1")
                Path("proceed").touch()
                wait_until(lambda: lost or texts(), 60)
            assert texts() == []
            """,
            migrate=True,
        )


@pytest.mark.rest
def test_changed_schedule_is_followed(tmp_path: Path) -> None:  # contract: G1
    site = Site(tmp_path, "sqlite:///site.db")
    stored = "connection.cursor().execute('SELECT 1 FROM rowlock_schedule').fetchall()"
    site.run(f"with app.worker_thread(): wait_until(lambda: {stored}, 60)", migrate=True)
    site.configure("from rowlock import Every; OPTIONS['TASKS']['shop.tasks.leap_day'] = {'schedule': Every('1s')}")
    site.run("with app.worker_thread(): wait_until(texts, 60)")


@pytest.mark.rest
def test_router_places_the_tables(tmp_path: Path) -> None:  # contract: G3, G5
    settings = """
        DATABASES["jobs"] = {**DB, "NAME": "jobs.db"}
        class Router:
            def db_for_write(self, model, **hints):
                return "jobs" if model._meta.app_label == "rowlock" else None
        DATABASE_ROUTERS = [Router()]
    """
    output = Site(tmp_path, "sqlite:///main.db", settings=settings).run(
        """
        import pytest
        from rowlock.django.testing import drain
        assert "rowlock_job" not in connection.introspection.table_names()
        for call in (tasks.echo.enqueue, app.jobs.list):
            with pytest.raises(Exception, match="manage.py migrate --database jobs"):
                call()
        call_command("migrate", database="jobs")
        result = tasks.echo.enqueue()
        call_command("flush", database="jobs", interactive=False)
        result.refresh()
        with pytest.raises(OSError), transaction.atomic(using="jobs"), transaction.atomic():  # as the check advises
            Note.objects.create(text="rolled back")
            tasks.echo.enqueue()
            raise OSError
        assert (texts(), len(app.jobs.list().items)) == ([], 1)
        with pytest.raises(Exception, match="real jobs"):
            drain()
        call_command("check", deploy=True, tags=["rowlock"])
        """,
        migrate=True,
    )
    assert "rowlock.W001" in output
    assert "Put atomic(using='jobs') around it" in output
    assert "IMMEDIATE" in output


@pytest.mark.databases("postgresql", "mysql", reason="G1: each has its own TLS options")
def test_password_and_tls(dialect: str, tmp_path: Path) -> None:  # contract: G1
    server = secured(dialect)
    pem, url = server.client_pem, server.new_url("strict")
    options = {"host": "127.0.0.1", "ssl_mode": "VERIFY_CA", "ssl": {"ca": server.ca, "cert": pem, "key": pem}}
    if dialect == "postgresql":
        options = {"sslmode": "verify-full", "sslrootcert": server.ca, "sslcert": pem, "sslkey": pem}
    Site(tmp_path, url, settings=f"DB['OPTIONS'] = {options!r}").run(
        """
        with app.worker_thread():
            assert finished(tasks.book.enqueue("a")).status == "SUCCESSFUL"
        """,
        migrate=True,
    )


@pytest.mark.databases("postgresql", reason="G1: only it has these options")
def test_assume_role(database: Database, tmp_path: Path) -> None:  # contract: G1
    Site(tmp_path, database.url, settings="DB['OPTIONS']['assume_role'] = DB['USER']").run("""
        role = app.databases["default"].run(lambda conn, db: conn.exec_driver_sql("SHOW role").scalar())
        assert role == connection.settings_dict["USER"], role
    """)


SERVERS = {
    "wsgi": "manage.py runserver --noreload {port}",
    "asgi": "-m uvicorn --factory django.core.asgi:get_asgi_application --port {port}",
}


@pytest.mark.rest
@pytest.mark.parametrize("server", SERVERS)
def test_admin_and_dashboard_in_a_browser(server: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # contract: G3, G6
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "settings")
    settings = """
        DEBUG = True
        INSTALLED_APPS += WEB_APPS
        DB.update(ATOMIC_REQUESTS=True, OPTIONS={"transaction_mode": "IMMEDIATE"})
    """
    with ExitStack() as stack:
        try:
            page = stack.enter_context(browser()).new_page()
        except LookupError as missing:
            skip_or_fail(str(missing))
        page.set_default_timeout(90_000)
        site = stack.enter_context(Site(tmp_path, "sqlite:///site.db", settings=settings))
        site.run(
            """
            from django.contrib.auth.models import User
            User.objects.create_superuser("ann", password="password")
            tasks.echo.enqueue()
            connection.cursor().execute("UPDATE rowlock_job SET state = 'dead', finished_at = created_at")
            """,
            migrate=True,
        )
        port, failures = free_port(), []
        site.start(*SERVERS[server].format(port=port).split())
        wait_until(lambda: is_listening(port), 60)
        page.on("response", lambda each: each.status < 400 or "favicon" in each.url or failures.append(each.url))
        page.goto(f"http://127.0.0.1:{port}/ops/jobs/")
        page.get_by_label("Username").fill("ann")
        page.locator("[name=password]").fill("password")
        page.get_by_role("button", name="Log in").click()
        page.wait_for_url(f"http://127.0.0.1:{port}/ops/jobs/")

        page.goto(f"http://127.0.0.1:{port}/admin/")
        page.get_by_role("link", name="Jobs").click()
        page.get_by_label("Select job 1").check()
        page.get_by_role("button", name="Replay selected").click()
        page.get_by_text("1 job replayed").wait_for()
        page.get_by_role("link", name="1", exact=True).click()
        page.wait_for_url("**/ops/jobs/jobs/1")
        page.goto(f"http://127.0.0.1:{port}/ops/jobs/queues")
        page.get_by_role("button", name="Pause").first.click()
        page.get_by_role("button", name="Resume").wait_for()
        page.goto(f"http://127.0.0.1:{port}/ops/jobs/audit")
        assert page.get_by_role("cell", name="ann", exact=True).count() == 2
        assert failures == []


@pytest.mark.rest
def test_example_project() -> None:  # contract: G4
    subprocess.run([PYTHON, "manage.py", "test"], cwd=Path(__file__).parents[2] / "examples/django_shop", check=True)
