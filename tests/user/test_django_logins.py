"""With Django's default `CONN_MAX_AGE = 0`, a worker's thread keeps its connection only while it is busy."""

from pathlib import Path

import pytest

from support import pooler
from support.databases import Database
from support.django_site import DRIVERS, Site

pytestmark = [pytest.mark.rest, pytest.mark.timeout(300)]

TASKS = """
from django.db import connection
from django.db.backends.signals import connection_created

logins = []

def note_login(connection, **_):
    import threading
    if threading.current_thread() is not threading.main_thread():
        logins.append(connection)

connection_created.connect(note_login)

def execute(statement="SELECT 1"):
    with connection.cursor() as cursor:
        cursor.execute(statement)
        return cursor.description and cursor.fetchone()[0]

def open_connections():
    return sum(each.connection is not None for each in set(logins))

@task(max_attempts=1)
def plain(*statement):
    return execute(*statement)

@task(max_attempts=1, transactional=True)
def atomic(*statement):
    return execute(*statement)

@task(max_attempts=1)
def no_query(): ...
"""
NEVER_IDLE = "from rowlock.worker.runtime import threads; threads.IDLE_S = 600\n"
some_drivers = pytest.mark.parametrize(("dialect", "driver"), DRIVERS[1:])


def site_with_tasks(folder: Path, url: str, driver: str = "", settings: str = "") -> Site:
    site = Site(folder, url, driver, f"OPTIONS['SETTINGS'] = {{'job': {{'workers': 1}}}}\n{settings}")
    with (site.folder / "shop/tasks.py").open("a") as file:
        file.write(TASKS)
    return site


@some_drivers
def test_a_busy_thread_logs_in_once(database: Database, driver: str, tmp_path: Path) -> None:  # contract: G2
    site_with_tasks(tmp_path, database.url, driver, NEVER_IDLE).run(
        """
        from django.db import close_old_connections

        with app.worker_thread():
            results = [task.enqueue() for task in [tasks.plain, tasks.atomic, tasks.no_query] * 5]
            assert [finished(each).errors for each in results] == [[]] * 15
            assert len(tasks.logins) == 1, len(tasks.logins)

            connection.close()
            tasks.execute()
            close_old_connections()  # as at the end of a request
            assert connection.connection is None
        wait_until(lambda: not tasks.open_connections(), 60)
        """,
        migrate=True,
    )


@pytest.mark.databases("postgresql", reason="G2: the statements are its own")
def test_a_session_that_may_have_changed_is_not_kept(database: Database, tmp_path: Path) -> None:  # contract: G2
    site_with_tasks(tmp_path, database.url, settings=NEVER_IDLE).run(
        """
        @app.job(max_attempts=1, timeout=60)
        def indirectly(how: str) -> None:
            def with_timeout(execute, sql, *rest):
                return execute(f"SET statement_timeout = 200; {sql}", *rest)

            if how == "wrapper":
                with connection.execute_wrapper(with_timeout):
                    Note.objects.update(text="")
            else:
                entry, connection.settings_dict = connection.settings_dict, {**connection.settings_dict}
                connection.close()
                connection.settings_dict["OPTIONS"] = {"options": "-c statement_timeout=200"}
                tasks.execute()
                connection.settings_dict = entry

        def logins_of_tasks():  # a listener's thread logs in, too, some time after a job has died
            return tasks.logins.count(tasks.logins[0])

        def assert_new_session(why):
            before = logins_of_tasks()
            assert finished(tasks.plain.enqueue("SHOW statement_timeout")).return_value == "0", why
            assert logins_of_tasks() == before + 1, why

        with app.worker_thread():
            for task in (tasks.plain, tasks.atomic):
                for statement in ("SET statement_timeout = 200", "SELECT * FROM no_such_table"):
                    finished(task.enqueue(statement))
                    assert_new_session(statement)
            for how in ("wrapper", "settings"):
                id = indirectly.enqueue(how).id
                wait_until(lambda: app.jobs.get(id).state == "succeeded", 60)
                assert_new_session(how)
        """,
        migrate=True,
    )


def test_sqlites_connection_is_not_kept(tmp_path: Path) -> None:  # contract: G2
    """It costs no login, and a half-read cursor would give later tasks an old snapshot."""
    site_with_tasks(tmp_path, "sqlite:///site.db", settings=NEVER_IDLE).run(
        """
        with app.worker_thread():
            finished(tasks.plain.enqueue())
            assert (len(tasks.logins), tasks.open_connections()) == (1, 0)
        """,
        migrate=True,
    )


@pytest.mark.databases("postgresql", reason="G2: on SQLite, the open transaction would block the worker")
def test_without_autocommit_no_task_commits_the_writes_of_another(database: Database, tmp_path: Path) -> None:
    # contract: G2
    site_with_tasks(
        tmp_path, database.url, settings=NEVER_IDLE + "DATABASES['other'] = DB | {'AUTOCOMMIT': False}"
    ).run(
        """
        @app.job(max_attempts=1, timeout=60)
        def write(text: str) -> None:
            Note.objects.using("other").create(text=text)
            if text == "committed":
                transaction.commit("other")

        write.enqueue_many(["forgotten", "committed"])
        with app.worker_thread():
            wait_until(texts, 60)
        assert texts() == ["committed"]
        """,
        migrate=True,
    )


@pytest.mark.databases("postgresql", reason="G2: any server will do")
def test_tasks_without_queries_keep_no_connection(database: Database, tmp_path: Path) -> None:  # contract: G2
    site_with_tasks(tmp_path, database.url).run(
        """
        with app.worker_thread():
            finished(tasks.plain.enqueue())
            wait_until(lambda: finished(tasks.no_query.enqueue()) and not tasks.open_connections(), 60)
        """,
        migrate=True,
    )


@pytest.mark.databases("postgresql", reason="G2: only it has PgBouncer")
@pytest.mark.parametrize(("max_age", "kept"), [(0, 0), (None, 1)])
def test_an_idle_worker_holds_what_the_setting_says(
    database: Database, tmp_path: Path, max_age: int | None, kept: int
) -> None:
    # contract: G2
    pooler.require()
    with pooler.pooled(database, admin_users="postgres") as url:
        site_with_tasks(tmp_path, url, settings=f"DB['CONN_MAX_AGE'] = {max_age}").run(
            f"""
            import psycopg
            from rowlock.worker.runtime import threads

            def clients():
                entry = connection.settings_dict
                address = dict(host=entry["HOST"], port=entry["PORT"], user="postgres", dbname="pgbouncer")
                with psycopg.connect(**address, autocommit=True, cursor_factory=psycopg.ClientCursor) as console:
                    return sum("of a task" in row for row in console.execute("SHOW CLIENTS"))

            with app.worker_thread():
                finished(tasks.no_query.enqueue())  # Rowlock's own connections have their options by now
                connection.settings_dict["OPTIONS"]["application_name"] = "of a task"
                threads.IDLE_S = 600
                finished(tasks.plain.enqueue())
                assert clients() == 1
                threads.IDLE_S = 2.0  # with 0, Django would close it at the task's end
                finished(tasks.atomic.enqueue())
                wait_until(lambda: clients() == {kept}, 60, what=lambda: str(clients()))
            assert tasks.open_connections() == {kept}
            """,
            migrate=True,
        )
