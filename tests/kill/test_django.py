"""Django's transactional tasks write exactly once, although workers are killed and the database restarts."""

import signal
import time
from pathlib import Path

import pytest
import sqlalchemy as sa

from support.databases import Database
from support.django_site import DRIVERS, Site, all_drivers
from support.kill import Worker
from support.own import OwnServer
from support.waiting import wait_until

pytestmark = pytest.mark.timeout(300)  # each test starts several Django processes

ENQUEUE = """
with transaction.atomic():
    for number in range(200):
        tasks.count.enqueue(number)
"""
ONE_ATTEMPT = """
from django.db import connection
from rowlock.worker.runtime import threads
from support.waiting import wait_until

threads.IDLE_S = 600  # so the connection is kept for longer than a restart takes

@task(max_attempts=1, timeout=120, lease=120)
def query(how="django"):
    if how == "after the restart":
        Path("started").touch()
        wait_until(Path("restarted").exists, 100)
    if how == "driver":
        connection.ensure_connection()
    with (connection.connection if how == "driver" else connection).cursor() as cursor:
        cursor.execute("SELECT 1")

@task(max_attempts=1, transactional=True)
def query_in_transaction():
    query.func()
"""
WORKFLOW = """
import time

@task(max_attempts=1, count_interruptions=False)
def book_once():
    def write():
        Note.objects.create(text="booked")
        Path("written").touch()
        while not Path("restarted").exists():
            time.sleep(0.05)

    rowlock.current_context().transaction("book", write)
"""


def column(database: Database, query: str) -> list[str]:
    with sa.create_engine(database.sync_url, poolclass=sa.NullPool).connect() as conn:
        return list(conn.exec_driver_sql(query).scalars())


def wait_for_rows(database: Database, count: int) -> None:
    wait_until(lambda: time.sleep(0.03) or len(column(database, "SELECT id FROM shop_note")) >= count, 60)


def assert_exactly_once(database: Database) -> None:
    active = "SELECT id FROM rowlock_job WHERE state IN ('pending', 'running')"
    wait_until(lambda: time.sleep(0.2) or not column(database, active), 60)
    assert sorted(map(int, column(database, "SELECT text FROM shop_note"))) == list(range(200))
    assert column(database, "SELECT state FROM rowlock_job") == ["succeeded"] * 200


@all_drivers
def test_killed_workers(database: Database, driver: str, tmp_path: Path) -> None:  # contract: G2
    with Site(tmp_path, database.url, driver) as site:
        site.run(ENQUEUE, migrate=True)
        for number in (10, 70, 130):  # each of these tasks kills its worker once, after it has written its row
            (site.folder / f"kill-{number}").touch()
        while any(site.folder.glob("kill-*")):
            assert site.start("manage.py", "rowlock", "run").wait(100) == -signal.SIGKILL
        site.worker()
        assert_exactly_once(database)
        assert "failed" not in column(database, "SELECT outcome FROM rowlock_attempt")


@pytest.mark.parametrize(("dialect", "driver"), DRIVERS[1:])
def test_database_restart(own_server: OwnServer, own_database: Database, driver: str, tmp_path: Path) -> None:
    # contract: G2, K2
    settings = """
        DB["CONN_MAX_AGE"] = None
        OPTIONS["TASKS"]["shop.tasks.count"] = {"timeout": 30, "lease": 20}
    """
    with Site(tmp_path, own_database.url, driver, settings) as site:
        site.run(ENQUEUE, migrate=True)
        site.worker()
        wait_for_rows(own_database, 10)
        own_server.kill()
        own_server.start()
        assert_exactly_once(own_database)
        own_server.restart()  # now the slots' connections are idle
        site.run('assert finished(tasks.write.enqueue("after")).status == "SUCCESSFUL"')
        assert "failed" not in column(own_database, "SELECT outcome FROM rowlock_attempt")


@pytest.mark.parametrize(("dialect", "driver"), DRIVERS[1:])
def test_a_kept_connection_fails_no_task_after_a_restart(
    own_server: OwnServer, own_database: Database, driver: str, tmp_path: Path
) -> None:
    # contract: G2, K2
    def run(call: str, *, restarts_it: bool = False) -> None:
        known = len(column(own_database, "SELECT id FROM rowlock_job"))
        site.run(f"tasks.{call}")
        if restarts_it:
            wait_until((site.folder / "started").exists, 60)
            own_server.restart()
            (site.folder / "restarted").touch()
        ended = "SELECT state FROM rowlock_job WHERE state NOT IN ('pending', 'running')"
        wait_until(lambda: len(column(own_database, ended)) > known, 60)
        assert set(column(own_database, ended)) == {"succeeded"}, call

    with Site(tmp_path, own_database.url, driver, "OPTIONS['SETTINGS'] = {'job': {'workers': 1}}") as site:
        with (site.folder / "shop/tasks.py").open("a") as file:
            file.write(ONE_ATTEMPT)
        site.manage("migrate")
        site.worker()
        run("query.enqueue()")
        for call in ("query.enqueue()", "query.enqueue('driver')", "query_in_transaction.enqueue()"):
            own_server.restart()
            run(call)
        run("query.enqueue('after the restart')", restarts_it=True)


@pytest.mark.parametrize(("dialect", "driver"), DRIVERS[1:])
def test_a_restart_during_a_transaction_step_spends_no_attempt(
    own_server: OwnServer, own_database: Database, driver: str, tmp_path: Path
) -> None:  # contract: U4, G2
    with Site(tmp_path, own_database.url, driver) as site:
        with (site.folder / "shop/tasks.py").open("a", encoding="utf-8") as file:
            file.write(WORKFLOW)
        site.run("tasks.book_once.enqueue()", migrate=True)
        site.worker()
        wait_until((site.folder / "written").exists, 60)
        own_server.restart()
        (site.folder / "restarted").touch()
        wait_until(lambda: column(own_database, "SELECT state FROM rowlock_job")[0] in {"succeeded", "dead"}, 60)
        assert column(own_database, "SELECT text FROM shop_note") == ["booked"]


DRAINING = """
import time

def wait(name):
    Path(name).touch()
    while not Path("over").exists():
        time.sleep(0.05)

@task(max_attempts=1, count_interruptions=False, timeout=60, lease=600)
def export():
    wait("exporting")

@task(max_attempts=1, count_interruptions=False, timeout=60, lease=600, transactional=True)
def close_books():
    Note.objects.create(text="closed")
    wait("closing")
"""
MARKED = "SELECT job FROM rowlock_job WHERE in_shutdown = 1"


def begin_drain(site: Site) -> Worker:
    with (site.folder / "shop/tasks.py").open("a", encoding="utf-8") as file:
        file.write(DRAINING)
    site.run("tasks.export.enqueue(); tasks.close_books.enqueue()", migrate=True)
    worker = site.worker()
    wait_until(lambda: (site.folder / "exporting").exists() and (site.folder / "closing").exists(), 60)
    worker.term()
    return worker


def wait_for_renewal(database: Database, job: str) -> None:
    query = f"SELECT lease_expires_at FROM rowlock_job WHERE job = '{job}'"
    before = column(database, query)
    wait_until(lambda: time.sleep(0.03) or column(database, query) != before)


@pytest.mark.parametrize(("dialect", "driver"), DRIVERS[1:])
def test_a_kill_during_the_drain_uses_no_attempt(database: Database, driver: str, tmp_path: Path) -> None:
    # contract: M6, G2
    with Site(tmp_path, database.url, driver) as site:
        worker = begin_drain(site)
        wait_until(lambda: len(column(database, MARKED)) == 2)
        worker.kill()
        (site.folder / "over").touch()
        site.manage("rowlock", "run", "--burst")
        assert column(database, "SELECT state FROM rowlock_job") == ["succeeded"] * 2
        assert column(database, "SELECT text FROM shop_note") == ["closed"]


IMPORTING = """
import time

@task
def import_rows():
    Note.objects.create(text="began")
    while not Path("over").exists():
        rowlock.current_context().raise_if_stopping()
        time.sleep(0.05)
"""


@pytest.mark.databases("sqlite", reason="J1: the database has no part in it")
@pytest.mark.parametrize(
    ("settings", "state", "starts"),
    [("", "succeeded", 2), ("TASKS['default'].setdefault('OPTIONS', {})['MAX_ATTEMPTS'] = 1", "dead", 1)],
    ids=["the default", "one attempt"],
)
def test_a_deploy_restarts_a_task_unless_it_has_one_attempt(
    database: Database, tmp_path: Path, settings: str, state: str, starts: int
) -> None:  # contract: J1, G2
    with Site(tmp_path, database.url, settings=settings) as site:
        with (site.folder / "shop/tasks.py").open("a", encoding="utf-8") as file:
            file.write(IMPORTING)
        site.run("tasks.import_rows.enqueue()", migrate=True)
        worker = site.worker()
        wait_for_rows(database, 1)
        worker.term()
        assert worker.wait() == 0
        (site.folder / "over").touch()
        site.manage("rowlock", "run", "--burst")
        assert column(database, "SELECT state FROM rowlock_job") == [state]
        assert column(database, "SELECT text FROM shop_note") == ["began"] * starts


@pytest.mark.databases("postgresql", reason="G2: the other databases update a row that is newer than the snapshot")
@pytest.mark.parametrize(
    "option",
    [
        '"isolation_level": psycopg.IsolationLevel.REPEATABLE_READ',
        '"options": "-c default_transaction_isolation=serializable"',
    ],
    ids=["Django's option", "the session's default"],
)
def test_a_shutdown_lets_a_task_with_a_snapshot_commit(database: Database, option: str, tmp_path: Path) -> None:
    # contract: M6, G2
    with Site(tmp_path, database.url, "psycopg", f"import psycopg; DB['OPTIONS'] = {{{option}}}") as site:
        worker = begin_drain(site)
        wait_until(lambda: column(database, MARKED))
        worker.pause()  # after a stall, the worker renews early
        time.sleep(0.7)
        worker.resume()
        for _ in range(2):
            wait_for_renewal(database, "shop.tasks.export")
        assert column(database, MARKED) == ["shop.tasks.export"]
        (site.folder / "over").touch()
        assert worker.wait() == 0
        assert column(database, "SELECT state FROM rowlock_job") == ["succeeded"] * 2


HANGING = """
import time

@task(timeout=1)
def whole():
    time.sleep(1.5)
    return 42

@task(timeout=1, max_attempts=1)
def half():
    while True:
        rowlock.current_context().raise_if_stopping()
        time.sleep(0.1)

@task(timeout=1, overrun=1)
def ship():
    with transaction.atomic():
        Note.objects.create(id=7, text="shipped")
        if rowlock.current_context().attempt == 1:
            time.sleep(3600)
"""
MANAGE = """
import sys
import settings as own
from django.conf import settings
from django.core.management import execute_from_command_line

settings.configure(**{name: value for name, value in vars(own).items() if name.isupper()})
execute_from_command_line(sys.argv)
"""


@all_drivers
def test_late_and_hung_tasks_under_a_supervisor(database: Database, driver: str, tmp_path: Path) -> None:
    """Only this project's manage.py configures Django, so the supervised workers have to start through it."""
    # contract: R3, K1
    with Site(tmp_path, database.url, driver) as site:
        with (site.folder / "shop/tasks.py").open("a") as tasks:
            tasks.write(HANGING)
        (site.folder / "manage.py").write_text(MANAGE)
        site.run("", migrate=True)
        site.worker("--processes", "1")
        site.run("""
            whole, half = map(finished, [tasks.whole.enqueue(), tasks.half.enqueue()])
            ship = finished(tasks.ship.enqueue())
            assert [each.status for each in (whole, half, ship)] == ["SUCCESSFUL", "FAILED", "SUCCESSFUL"]
            assert (whole.return_value, whole.attempts, ship.attempts, texts()) == (42, 1, 2, ["shipped"])
        """)


LOG_IN_A_MODEL = """
import logging, time

class Handler(logging.Handler):
    def emit(self, record):
        Note.objects.create(text="logged")

logging.getLogger().addHandler(Handler("WARNING"))

@task(max_attempts=1)
async def fails_on_the_loop():
    raise ValueError

@task(timeout=1)
def ends_late():
    time.sleep(1.5)
"""


@all_drivers
def test_a_log_handler_that_uses_the_orm_stops_no_task(database: Database, driver: str, tmp_path: Path) -> None:
    """Django refuses the handler's query on the event loop."""
    # contract: R4
    with Site(tmp_path, database.url, driver) as site:
        site.run("", migrate=True)
        with (site.folder / "shop/tasks.py").open("a") as tasks:
            tasks.write(LOG_IN_A_MODEL)
        worker = site.worker()
        site.run("""
            results = [finished(each.enqueue()) for each in (tasks.fails_on_the_loop, tasks.ends_late)]
            assert [(each.status, each.attempts) for each in results] == [("FAILED", 1), ("SUCCESSFUL", 1)]
        """)
        assert "SynchronousOnlyOperation" in worker.stderr
