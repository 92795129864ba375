"""Django's transactional tasks write exactly once, although workers are killed and the database restarts."""

from __future__ import annotations

import signal
import time
from pathlib import Path

import pytest
import sqlalchemy as sa

from support.databases import Database
from support.django_site import DRIVERS, Site, all_drivers
from support.own import OwnServer
from support.waiting import wait_until

pytestmark = pytest.mark.timeout(300)  # each test starts several Django processes

ENQUEUE = """
with transaction.atomic():
    for number in range(200):
        tasks.count.enqueue(number)
"""
WORKFLOW = """
import time

@task(max_attempts=1)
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
