"""A process loads only the parts of Rowlock that it uses, and loading them late does no harm (K12)."""

import os
import shutil
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

import rowlock
from support.databases import Database
from support.django_site import Site
from support.kill import Worker
from support.waiting import wait_until

PRINT_MODULES = "\nimport sys; print('modules:', *sys.modules)"
PRODUCER = """
import os
from rowlock import App, Context

app = App(os.environ.get("URL", "sqlite:///jobs.db"), max_attempts=1, timeout=30)

@app.job(name="send")
def send(to: str = "ann") -> None: ...
"""
SUPERVISOR = f"""
from rowlock.cli import main

try:
    main(["run", "shop:app", "--processes", "1", "--burst"])
finally:
    {PRINT_MODULES.strip()}
"""
DJANGO = """
import django
from django.conf import settings

contrib = [f"django.contrib.{name}" for name in ("admin", "auth", "contenttypes", "messages", "sessions")]
settings.configure(
    SECRET_KEY="test",
    INSTALLED_APPS=[*contrib, "rowlock.django"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db", "OPTIONS": {"timeout": 60}}},
    TASKS={"default": {"BACKEND": "rowlock.django.Backend"}},
)
django.setup()

from django.core.management import call_command
from django.tasks import task

@task(max_attempts=5, key="{order}")
def ping(order: int) -> None: ...
"""
MIGRATE = "call_command('migrate', 'rowlock', verbosity=0, skip_checks=True)"
RUNS_JOBS = ("rowlock.worker.worker", "rowlock.worker.claim", "rowlock.worker.maintenance", "rowlock.worker.process")


def python(folder: Path, *arguments: str, **env: str) -> str:
    command = [sys.executable, *arguments]
    done = subprocess.run(command, cwd=folder, env=os.environ | env, capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def run(folder: Path, *parts: str, **env: str) -> str:
    return python(folder, "-c", "\n".join(map(textwrap.dedent, parts)), **env)


def imported(output: str, *prefixes: str) -> set[str]:
    return {name for name in output.split("modules:")[1].splitlines()[0].split() if name.startswith(prefixes)}


def not_for_producers(output: str) -> set[str]:
    return imported(output, *RUNS_JOBS, "rowlock.web.dashboard", "rowlock.cli", "rowlock.testing", "starlette")


# --- what a process loads -------------------------------------------------------------------------------------


@pytest.mark.sql
def test_a_process_that_enqueues_loads_at_most_210_modules(tmp_path: Path, migrated_database: Database) -> None:
    output = run(tmp_path, PRODUCER, "send.enqueue()", PRINT_MODULES, URL=migrated_database.url)
    assert len(imported(output, "rowlock")) <= 210
    assert not_for_producers(output) == set()


def test_flask_and_a_schedule_load_neither_the_worker_nor_the_dashboard(tmp_path: Path) -> None:
    more = "import rowlock.flask; app.schedule('daily', send.prepare(), '@daily'); app.migrate(); send.enqueue()"
    assert not_for_producers(run(tmp_path, PRODUCER, more, PRINT_MODULES)) == set()


def test_django_starts_with_at_most_50_modules_and_without_sqlalchemy(tmp_path: Path) -> None:
    output = run(tmp_path, DJANGO, PRINT_MODULES)
    assert len(imported(output, "rowlock")) <= 50
    assert imported(output, "sqlalchemy", "msgspec") == set()


@pytest.mark.rest
def test_djangos_checks_and_an_enqueue_load_no_orm(tmp_path: Path) -> None:
    run(tmp_path, DJANGO, MIGRATE)
    output = run(tmp_path, DJANGO, "call_command('check', 'rowlock', tags=['rowlock']); ping.enqueue(1)", PRINT_MODULES)
    assert len(imported(output, "rowlock")) <= 260
    assert imported(output, "sqlalchemy.orm") | not_for_producers(output) == set()


@pytest.mark.rest
def test_the_supervisor_imports_no_sqlalchemy(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(PRODUCER + "app.migrate()")
    assert imported(run(tmp_path, SUPERVISOR), "sqlalchemy") == set()


@pytest.mark.rest
def test_the_pytest_plugin_imports_nothing_without_its_fixture(tmp_path: Path) -> None:
    (tmp_path / "test_other.py").write_text(f"def test_one(): pass\ndef test_two(): {PRINT_MODULES.strip()}")
    output = python(tmp_path, "-m", "pytest", "-s", "-p", "no:cacheprovider")
    assert imported(output, "rowlock", "sqlalchemy") == {"rowlock", "rowlock.testing", "rowlock.testing.plugin"}


# --- a process's first calls ----------------------------------------------------------------------------------

COMMIT_THEN_ENQUEUE = """
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session
from rowlock.errors import TransactionMisuse

try:
    with Session(create_engine(URL)) as session:
        session.execute(text("SELECT 1"))
        session.commit()
        send.using(connection=session).enqueue()
except TransactionMisuse as error:
    print(error)
"""


def test_the_first_lost_enqueue_of_a_process_is_reported(tmp_path: Path) -> None:  # contract: E2
    assert "was lost" in run(tmp_path, PRODUCER, "app.migrate(); URL = 'sqlite:///jobs.db'", COMMIT_THEN_ENQUEUE)


@pytest.mark.rest
def test_the_first_lost_enqueue_of_a_django_process_is_reported(tmp_path: Path) -> None:  # contract: E2
    typed_job = """
        from rowlock.django import app
        URL = "sqlite:///site.db"
        @app.job(name="send", max_attempts=1, timeout=30)
        def send() -> None: ...
    """
    assert "was lost" in run(tmp_path, DJANGO, MIGRATE, typed_job, COMMIT_THEN_ENQUEUE)


@pytest.mark.rest
def test_threads_can_make_their_first_calls_at_once(tmp_path: Path) -> None:
    run(tmp_path, DJANGO, MIGRATE)
    calls = """
        import importlib, sys, threading
        from concurrent.futures import ThreadPoolExecutor
        import rowlock.django

        sys.setswitchinterval(1e-5)
        start = threading.Barrier(16)

        def first_call(n):
            start.wait()
            match n % 4:
                case 0: rowlock.django.app.jobs.list()
                case 1: importlib.import_module("rowlock.types")
                case 2: rowlock.django.app.status()
            ping.enqueue(n)

        list(ThreadPoolExecutor(16).map(first_call, range(16)))
        print(len(rowlock.django.app.jobs.list().items), "jobs")
    """
    assert "16 jobs" in run(tmp_path, DJANGO, calls)


@pytest.mark.rest
def test_modules_that_load_under_frozen_time_work_afterwards(tmp_path: Path) -> None:
    program = """
        from datetime import UTC, datetime, timedelta
        from freezegun import freeze_time
        from rowlock import Cron

        def use_features(name):
            @app.job(name=name, keep_result="1h")
            def flow(ctx: Context, at: datetime) -> datetime:
                return ctx.step("echo", lambda: [at])[0]

            at = datetime.now(UTC) - timedelta(hours=1)
            id = flow.using(run_at=at).enqueue(at).id
            app.schedules.put(name, send.prepare(), Cron("0 9 * * *"), start_at=at)
            return flow, id, at

        app.migrate()
        with freeze_time(datetime.now(UTC), tick=True):
            frozen = use_features("frozen")
            app.status()
        thawed = use_features("thawed")
        app.run_burst()
        for flow, id, at in frozen, thawed:
            print(flow.result(id) == at, app.jobs.get(id).state, app.schedules.get(flow.name).name)
    """
    assert run(tmp_path, PRODUCER, program).splitlines() == ["True succeeded frozen", "True succeeded thawed"]


@pytest.mark.rest
@pytest.mark.parametrize("program", [PRODUCER, DJANGO], ids=["plain", "django"])
def test_frozen_time_loads_no_optional_library(tmp_path: Path, program: str) -> None:
    """freezegun resolves every lazy import. psycopg and pydantic would then keep its class for `datetime`."""
    freeze = """
        from freezegun import freeze_time
        from rowlock.worker.runtime.modules import load_all

        load_all()
        for _ in range(3):  # each freeze reads the modules that the one before has loaded
            with freeze_time("2020-01-01"):
                pass
    """
    optional = ("psycopg", "asyncpg", "pydantic", "starlette", "flask", "redis", "uv", "filelock")
    assert imported(run(tmp_path, program, freeze, PRINT_MODULES), *optional) == set()


@pytest.mark.rest
def test_a_patch_of_one_test_stays_in_no_module(tmp_path: Path) -> None:
    tests = """
        import sys
        from unittest.mock import Mock, patch

        def test_first_use():
            with patch("time.monotonic", return_value=1.0):
                app.migrate()
                app.status()

        def test_later():
            modules = [module for name, module in sys.modules.items() if name.startswith("rowlock")]
            assert [each for each in modules if isinstance(vars(each).get("monotonic"), Mock)] == []
    """
    (tmp_path / "test_shop.py").write_text(PRODUCER + textwrap.dedent(tests))
    python(tmp_path, "-m", "pytest", "-p", "no:cacheprovider")


@pytest.mark.rest
def test_each_lazy_import_and_annotation_can_be_read_at_any_time(tmp_path: Path) -> None:
    """Tools such as freezegun and `create_autospec` read them all, also in a program that has no Django settings."""
    program = """
        import importlib, inspect, sys, typing
        import rowlock.celery, rowlock.cli.root, rowlock.django, rowlock.flask, rowlock.otel, rowlock.sentry

        def read(value):
            value = getattr(value, "fget", value)
            if isinstance(value, typing.TypeAliasType):
                value.__value__
            elif inspect.isfunction(value) or inspect.isclass(value):
                inspect.get_annotations(value)

        def main():
            seen = {"rowlock.testing.plugin"}
            while names := {name for name in sys.modules if name.startswith("rowlock")} - seen:
                seen |= names
                for name in names:
                    for _, value in inspect.getmembers(sys.modules[name]):
                        if getattr(value, "__module__", None) == name:
                            for each in (value, *(vars(value).values() if inspect.isclass(value) else ())):
                                read(each)
            print(len(seen))

        main()
    """
    assert int(run(tmp_path, program)) > 600


def test_a_task_takes_the_options_of_a_job_and_of_an_enqueue(tmp_path: Path) -> None:  # contract: G1
    comparison = """
        from rowlock.django.task import ENQUEUE_OPTIONS, JOB_OPTIONS
        from rowlock.types import EnqueueOptions, JobOptions

        print(*sorted(JOB_OPTIONS ^ JobOptions.__annotations__.keys()))
        print(*sorted(ENQUEUE_OPTIONS ^ EnqueueOptions.__annotations__.keys()))
    """
    assert run(tmp_path, DJANGO, comparison).splitlines() == [
        "database name priority queue signature typed",
        "detached priority queue run_at schema",
    ]


# --- an upgrade in place --------------------------------------------------------------------------------------

FEATURES = """
import sys
from pathlib import Path
from rowlock import Context

@app.job(name="child", max_attempts=1, timeout=60, executor=EXECUTOR)
def child(ctx: Context) -> None:
    ctx.step("first", int)
    ctx.progress(1, 1)

@app.job(name="transactional", max_attempts=1, timeout=60, transactional=True)
def transactional() -> None: ...

@app.job(name="parent", max_attempts=1, timeout=60)
def parent(ctx: Context) -> None:
    ctx.child("child", child.prepare())
    ctx.child("transactional", transactional.prepare())
    ctx.step("others", use_others)
    ctx.sleep("pause", 0.01)
    Path("done").write_text(sys.modules["rowlock"].__file__)

def use_others() -> None:
    app.jobs.cancel(child.using(key="later", debounce="1h").enqueue().id)
    app.schedules.put("daily", child.prepare(), "@daily")
    with app.batch(child.prepare()) as batch:
        child.using(batch=batch).enqueue()
    app.status()
"""


@pytest.fixture
def installed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A copy of the package, which new processes import."""
    copy = shutil.copytree(Path(rowlock.__file__).parent, tmp_path / "installed/rowlock")
    monkeypatch.setenv("PYTHONPATH", str(copy.parent))
    return copy


def upgrade_and_finish(worker: Worker, installed: Path, enqueue: object, done: Path) -> None:
    """Replace every module with one that can't be loaded. Then run a workflow, and stop the worker."""
    try:
        worker.ready(60)
        # The guard is a program of its own, which imports nothing from Rowlock.
        for file in {*installed.rglob("*.py")} - {installed / "worker/handler_processes/guard.py"}:
            file.write_text("raise SystemExit(f'{__name__} was loaded after the upgrade')")
        enqueue()
        wait_until(lambda: done.exists() or "after the upgrade" in worker.stderr or not worker.running, 60)
        worker.term()
        assert worker.wait() == 0
    finally:
        worker.reap()
        print(worker.stderr)
    assert done.read_text() == str(installed / "__init__.py")
    assert "after the upgrade" not in worker.stderr


@pytest.mark.rest
@pytest.mark.skipif(sys.platform != "linux", reason="--preload needs Linux")
@pytest.mark.parametrize("options", [[], ["--preload"], ["--processes", "1"]], ids=["plain", "preload", "supervised"])
def test_a_worker_survives_an_upgrade_of_its_files(tmp_path: Path, installed: Path, options: list[str]) -> None:
    executor = "process" if "--preload" in options else "thread"
    (tmp_path / "shop.py").write_text(f"{PRODUCER}\nEXECUTOR = {executor!r}\n{FEATURES}")
    run(tmp_path, "from shop import app; app.migrate()")
    worker = Worker([sys.executable, "-m", "rowlock", "run", "shop:app", *options], tmp_path, "", 0)

    def enqueue() -> None:
        run(tmp_path, "from shop import parent; parent.enqueue()", PYTHONPATH=str(Path(rowlock.__file__).parents[1]))

    upgrade_and_finish(worker, installed, enqueue, tmp_path / "done")


@pytest.mark.rest
def test_a_django_worker_survives_an_upgrade_of_its_files(tmp_path: Path, installed: Path) -> None:
    with Site(tmp_path, "sqlite:///site.db") as site:
        with (site.folder / "shop/tasks.py").open("a") as tasks:
            tasks.write(f"\nfrom rowlock.django import app\nEXECUTOR = 'thread'\n{FEATURES}")
        site.run("", migrate=True)
        worker = site.start("manage.py", "rowlock", "run")
        upgrade_and_finish(
            worker,
            installed,
            lambda: site.run("finished(tasks.echo.enqueue()); tasks.parent.enqueue()"),
            site.folder / "done",
        )
