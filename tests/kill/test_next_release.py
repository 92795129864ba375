"""A dress rehearsal of the next upgrade, with real processes under load (S1). See tests/upgrade/next_release.py."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import rowlock
from support.databases import Database
from support.django_site import Site
from support.kill import KillKit, Worker, only_in_workers
from support.waiting import BOUND, wait_until
from upgrade import next_release

pytestmark = [pytest.mark.sql("postgresql", "mariadb", "mysql"), pytest.mark.new_database]

OLD, NEW, BREAKING = "old", "new", "breaking"
INSTALL = """
import os
from upgrade import next_release

IS_NEW = os.environ["RELEASE"] != "old"
if IS_NEW:
    next_release.install(breaking=os.environ["RELEASE"] == "breaking")
"""
PROGRAM = f"""{INSTALL}
{only_in_workers("from rowlock.worker.maintenance import heartbeat; heartbeat.PAUSE_S = 0.3")}
@jobs.job(name="work", max_attempts=3, timeout=30, dedupe_for="1h")
async def work(ctx: Context) -> None:
    note("ran", ctx)
    await app.jobs.aget(ctx.id)
    await asyncio.sleep(0.02)
"""
BUSY_PROGRAM = f"""{INSTALL}
import time

@jobs.job(name="work", max_attempts=1, timeout=30, transactional=True)
def work(ctx: Context) -> None:
    work.enqueue()
    note("ran", ctx)
    time.sleep(1.5 + ctx.id % 4 / 4)
"""
ENQUEUER = """
import importlib, itertools, os, signal, sys, time
from types import SimpleNamespace
import sqlalchemy as sa
from support.effects import note
from upgrade import next_release

program, stopped = importlib.import_module(sys.argv[1]), []
signal.signal(signal.SIGTERM, lambda *_: stopped.append(True))
engine = sa.create_engine(sys.argv[2])
for n in itertools.takewhile(lambda _: not stopped, itertools.count()):
    key, what = f"{os.getpid()} {n}" if n % 2 else None, "enqueued"
    if n % 3:
        job = program.work.using(key=key).enqueue()
    else:
        with engine.begin() as conn:
            job = program.work.using(conn, key=key).enqueue()
            time.sleep(0.01)  # the rest of a request, for which the migration has to wait
            if program.IS_NEW:
                next_release.hold(conn, job.id)
                what = "held"
    note(what, SimpleNamespace(id=job.id))
    time.sleep(0.005)
program.app.close()
"""
DJANGO_MIGRATIONS = sorted(each.stem for each in Path(rowlock.__file__).parent.glob("django/migrations/0*.py"))
DJANGO_MIGRATION = f"""
from django.db import migrations
from rowlock.django.tables import install

class Migration(migrations.Migration):
    dependencies = [("rowlock", "{DJANGO_MIGRATIONS[-1]}")]
    atomic = False
    operations = [migrations.RunPython(install, migrations.RunPython.noop, hints={{"model_name": "job"}})]
"""
DJANGO_SETTINGS = f"""{INSTALL}
    MIGRATION_MODULES = {{"rowlock": "next_migrations"}}
"""
DJANGO_PACKAGE = "import rowlock.django.migrations as released\n__path__ += released.__path__\n"


class Fleet:
    """Starts the processes of each release, and follows their work."""

    def __init__(self, kit: KillKit, patch: pytest.MonkeyPatch) -> None:
        self.kit, self._patch = kit, patch
        (kit.folder / "enqueuer.py").write_text(ENQUEUER)

    def deploy(self, release: str) -> None:
        """Let the processes that start from now on have this release."""
        self._patch.setenv("RELEASE", release)

    def migrate(self, *options: str) -> None:
        command = self.kit.fork("migrate", f"{self.kit.name}:app", *options)
        assert command.wait() == 0, command.stderr

    def worker(self) -> Worker:
        return self.kit.start().ready()

    def enqueuer(self) -> Worker:
        url = self.kit.database.sync_url.render_as_string(hide_password=False)
        return self.kit.fork(str(self.kit.folder / "enqueuer.py"), self.kit.name, url)

    def see_work(self, *processes: Worker) -> None:
        """Wait until each process has enqueued or run some more jobs."""

        def count(process: Worker) -> int:
            assert process.running, process.stderr
            return sum(each.pid == process.pid for each in self.kit.effects())

        goals = {each: count(each) + 6 for each in processes}
        wait_until(lambda: all(count(each) >= goal for each, goal in goals.items()), BOUND, self.kit.story)

    def stop(self, process: Worker) -> None:
        process.term()
        assert process.wait() == 0, process.stderr
        assert "Traceback" not in process.stderr

    def replace(self, processes: list[Worker]) -> None:
        """Replace two workers and then the enqueuer, one by one."""
        for n, start in enumerate([self.worker, self.worker, self.enqueuer]):
            self.stop(processes[n])
            processes[n] = start()
            self.see_work(*processes)

    def ids(self, *kinds: str) -> list[Any]:
        return sorted(each.record or 0 for each in self.kit.effects() if each.what in kinds)

    def rows(self, condition: str, columns: str = "id") -> list[Any]:
        with self.kit.database.connect() as conn:
            return list(conn.exec_driver_sql(f"SELECT {columns} FROM rowlock_job WHERE {condition} ORDER BY id"))

    def approve_and_finish(self) -> None:
        """Release the jobs that are on hold, and check that every job has then run exactly once."""
        assert self.ids("held")
        with self.kit.database.connect() as conn:
            next_release.approve_all(conn)
        wait_until(lambda: not self.rows("state <> 'succeeded'"), BOUND, self.kit.story)
        assert self.ids("ran") == self.ids("enqueued", "held") == [row.id for row in self.rows("attempt = 1")]


@pytest.fixture
def fleet(kill_kit: Callable[..., KillKit], database: Database, monkeypatch: pytest.MonkeyPatch) -> Fleet:
    made = Fleet(kill_kit(PROGRAM, database, job={"workers": 2, "poll_ms": 50}), monkeypatch)
    made.deploy(OLD)
    return made


def roll_out_and_back(fleet: Fleet, migrate: Callable[[], object]) -> None:
    migrate()
    processes = [fleet.worker(), fleet.worker(), fleet.enqueuer()]
    fleet.see_work(*processes)

    fleet.deploy(NEW)
    migrate()
    fleet.migrate("--check")
    fleet.see_work(*processes)
    fleet.replace(processes)

    fleet.deploy(OLD)
    migrate()
    fleet.replace(processes)
    held = fleet.rows("hold IS NOT NULL", "*")
    fleet.stop(processes.pop())
    wait_until(lambda: not fleet.rows("state <> 'succeeded' AND hold IS NULL"), BOUND, fleet.kit.story)
    assert fleet.rows("state <> 'succeeded'", "*") == held
    assert [row.id for row in held] == fleet.ids("held")
    fleet.approve_and_finish()


def test_a_release_is_rolled_out_and_back(fleet: Fleet) -> None:  # contract: S1
    roll_out_and_back(fleet, fleet.migrate)


def test_a_release_is_rolled_out_and_back_with_django(fleet: Fleet, database: Database, tmp_path: Path) -> None:
    # contract: S1, G3
    with Site(tmp_path, database.url, settings=DJANGO_SETTINGS) as site:
        (site.folder / "next_migrations").mkdir()
        (site.folder / "next_migrations/__init__.py").write_text(DJANGO_PACKAGE)
        (site.folder / "next_migrations/0999_approvals.py").write_text(DJANGO_MIGRATION)
        roll_out_and_back(fleet, lambda: site.manage("migrate"))
    with database.connect() as conn:
        applied = conn.exec_driver_sql("SELECT name FROM django_migrations WHERE app = 'rowlock' ORDER BY id").scalars()
        assert list(applied) == [*DJANGO_MIGRATIONS, "0999_approvals"]


def test_a_breaking_release_stops_the_old_workers(fleet: Fleet) -> None:  # contract: S1
    fleet.migrate()
    *workers, enqueuer = fleet.worker(), fleet.worker(), fleet.enqueuer()
    fleet.see_work(*workers, enqueuer)
    fleet.stop(enqueuer)

    fleet.deploy(BREAKING)
    fleet.migrate("--allow-breaking")
    enqueuer = fleet.enqueuer()
    fleet.deploy(OLD)
    for old in (*workers, fleet.kit.start(), fleet.enqueuer()):
        assert old.wait() != 0
        assert repr(next_release.NAME) in old.stderr
    assert not fleet.rows("state = 'running'")

    fleet.deploy(BREAKING)
    fleet.see_work(fleet.worker(), fleet.worker(), enqueuer)
    fleet.stop(enqueuer)
    fleet.approve_and_finish()


@pytest.mark.databases("postgresql", "mariadb", "mysql", reason="S1: SQLite's transactions don't overlap")
@pytest.mark.parametrize("remedy", ["lock wait", "pause"])
def test_an_upgrade_gets_past_overlapping_transactions(
    kill_kit: Callable[..., KillKit], database: Database, monkeypatch: pytest.MonkeyPatch, remedy: str
) -> None:
    # contract: S1
    fleet = Fleet(kit := kill_kit(BUSY_PROGRAM, database, job={"workers": 4, "poll_ms": 50}), monkeypatch)
    fleet.deploy(OLD)
    worker = fleet.worker()
    (kit.folder / "first.py").write_text(f"from {kit.name} import work\nwork.enqueue_many([None] * 8)")
    assert kit.fork(str(kit.folder / "first.py")).wait() == 0
    fleet.see_work(worker)

    if remedy == "pause":
        assert kit.fork("queues", "pause", "default", f"{kit.name}:app").wait() == 0
        wait_until(lambda: not fleet.rows("state = 'running'"))
        fleet.deploy(NEW)
        fleet.migrate()
        assert kit.fork("queues", "resume", "default", f"{kit.name}:app").wait() == 0
    else:
        fleet.deploy(NEW)
        fleet.migrate("--lock-wait", "10s")
    fleet.see_work(worker)
    assert not fleet.rows("state = 'dead'")
