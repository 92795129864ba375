"""What a new process pays for Rowlock on PostgreSQL, and for Celery on Redis. Less is better in every row."""

import json
import os
import resource
import subprocess
import sys
import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from bench.django_backends import database_settings
from bench.everyday.scenarios import TIMEOUT_S
from bench.places import Place, place
from bench.preload import ready_worker

type Figures = dict[str, float]

ROWS = {
    "setup_modules": "django.setup(): the library's modules",
    "setup_sqlalchemy_modules": "django.setup(): SQLAlchemy's modules",
    "setup_cpu_ms": "django.setup(): added CPU ms",
    "check_cpu_ms": "manage.py check: added CPU ms",
    "first_enqueue_ms": "Django's first enqueue: ms",
    "first_enqueue_cpu_ms": "Django's first enqueue: CPU ms",
    "orm_modules": "SQLAlchemy, one enqueue: the library's modules",
    "orm_cpu_ms": "SQLAlchemy, one enqueue: added CPU ms",
    "worker_cpu_ms": "a worker until it is ready: CPU ms",
}
# The programs are text, so that they import nothing of the benchmark.
FILES = {
    "rowlock_app.py": """
import os
from rowlock import App
app = App(os.environ["BENCH_URL"], max_attempts=3, timeout="30s")
@app.job
def ping() -> None: ...
""",
    "celery_app.py": """
import os
from celery import Celery
app = Celery("celery_app", broker=os.environ["BENCH_URL"])
app.conf.update(task_acks_late=True)
@app.task
def ping() -> None: ...
""",
    "shop/__init__.py": "",
    "shop/tasks.py": """
from django.tasks import task
@task
def ping() -> None: ...
""",
    "plain_site.py": """
import json, os
SECRET_KEY = "bench"
INSTALLED_APPS = ["django.contrib.contenttypes", "django.contrib.auth", "shop"]
DATABASES = {"default": json.loads(os.environ["BENCH_DATABASE"])}
""",
    "rowlock_site.py": """
from plain_site import *
INSTALLED_APPS += ["rowlock.django"]
TASKS = {"default": {"BACKEND": "rowlock.django.Backend"}}
""",
    "celery_site.py": """
from plain_site import *
from celery_app import app
app.autodiscover_tasks()
""",
}
SETUP = "import django; django.setup(); import shop.tasks"
ORM = "import sqlalchemy.orm, sqlalchemy.dialects.postgresql, psycopg"
LIST_MODULES = "import sys; print(*(name.partition('.')[0] for name in list(sys.modules)))"
TIMED = """
import time
start, start_cpu = time.perf_counter(), time.process_time()
{}
print(time.perf_counter() - start, time.process_time() - start_cpu)
"""
ENQUEUES = {
    "plain": "pass",
    "rowlock": "import rowlock_app; rowlock_app.ping.enqueue()",
    "celery": "import celery_app; celery_app.ping.delay()",
}
DJANGO_ENQUEUES = ENQUEUES | {"rowlock": "shop.tasks.ping.enqueue()"}
WORKERS = {"rowlock": "rowlock run rowlock_app:app", "celery": "celery -A celery_app worker -c 4 --loglevel INFO"}


@dataclass(frozen=True)
class Contender:
    """A library with its database. The library `plain` stands for the same programs without any."""

    library: str
    folder: Path
    env: dict[str, str]

    def run(self, *arguments: str, is_django: bool = True) -> tuple[float, list[str]]:
        """Run Python. Return its CPU time in ms, from its start to its exit, and the words that it printed."""
        env = self.env | {"DJANGO_SETTINGS_MODULE": f"{self.library}_site"} if is_django else self.env
        command = [sys.executable, *arguments]
        before = _children_cpu_ms()
        output = subprocess.check_output(command, cwd=self.folder, env=env, text=True, timeout=TIMEOUT_S)
        return _children_cpu_ms() - before, output.split()


def measure(here: Place, sources: list[Path], rounds: int, *, has_celery: bool) -> dict[str, Figures]:
    """Return the figures of `rowlock`, of `other` if there is a second source, and of `celery`."""
    with tempfile.TemporaryDirectory() as temporary, ExitStack() as stack:
        folder = Path(temporary)
        (folder / "shop").mkdir()
        for name, text in FILES.items():
            (folder / name).write_text(text)
        contenders = {"plain": _contender("plain", folder, here, here.url, sources[0])}
        for name, source in zip(("rowlock", "other"), sources, strict=False):
            own = stack.enter_context(place(here.kind, f"_startup_{name}"))
            contenders[name] = _contender("rowlock", folder, own, own.url, source)
            contenders[name].run("-m", "django", "migrate", "rowlock")
        if has_celery:
            redis = stack.enter_context(place("redis"))
            contenders["celery"] = _contender("celery", folder, here, redis.url, sources[0])
        libraries = {name: each for name, each in contenders.items() if name != "plain"}
        figures: dict[str, Figures] = {name: {} for name in libraries}
        for program in _worker, _first_enqueue:  # the workers run first, while the queues are empty
            for name, least in _least(program, libraries, rounds).items():
                figures[name] |= least
        for program in _setup, _check, _orm:
            totals = _least(program, contenders, rounds)
            for name in libraries:
                figures[name] |= {row: total - totals["plain"][row] for row, total in totals[name].items()}
    return figures


def line(row: str, values: Figures) -> str:
    """Format one row: Rowlock's value, and then each other one with Rowlock's ratio to it."""
    ours = values["rowlock"]
    text = f"{ROWS[row]:<47}{ours:>6,.0f}"
    for name in "celery", "other":
        if name in values:
            ratio = f"{ours / values[name]:.2f}" if values[name] > 0 else "-"
            text += f"   {name} {values[name]:>5,.0f}  ratio {ratio:>5}"
    return text


def _contender(library: str, folder: Path, database: Place, url: str, source: Path) -> Contender:
    env = os.environ | {
        "BENCH_URL": url,
        "BENCH_DATABASE": json.dumps(database_settings(database)),
        "DJANGO_SETTINGS_MODULE": "",  # with it, Celery sets up Django
        "PYTHONDONTWRITEBYTECODE": "",
        "PYTHONHASHSEED": "0",
        "PYTHONPATH": os.pathsep.join([str(folder), str(source)]),
    }
    return Contender(library, folder, env)


def _least(
    program: Callable[[Contender], Figures], contenders: dict[str, Contender], rounds: int
) -> dict[str, Figures]:
    """Run the contenders in turn. Return the least of each figure, because noise and compiling only add time."""
    runs: dict[str, list[Figures]] = {name: [] for name in contenders}
    turns = list(contenders)
    for _ in range(rounds):
        for name in turns:
            runs[name].append(program(contenders[name]))
        turns.reverse()
    return {name: {row: min(run[row] for run in done) for row in done[0]} for name, done in runs.items()}


def _worker(contender: Contender) -> Figures:
    with ready_worker(WORKERS[contender.library], contender.folder, contender.env) as worker:
        return {"worker_cpu_ms": worker.cpu_ms()}


def _first_enqueue(contender: Contender) -> Figures:
    _, (seconds, cpu_seconds) = contender.run("-c", SETUP + TIMED.format(DJANGO_ENQUEUES[contender.library]))
    return {"first_enqueue_ms": 1000 * float(seconds), "first_enqueue_cpu_ms": 1000 * float(cpu_seconds)}


def _setup(contender: Contender) -> Figures:
    cpu_ms, packages = contender.run("-c", f"{SETUP}; {LIST_MODULES}")
    return {
        "setup_cpu_ms": cpu_ms,
        "setup_modules": packages.count(contender.library),
        "setup_sqlalchemy_modules": packages.count("sqlalchemy"),
    }


def _check(contender: Contender) -> Figures:
    cpu_ms, _ = contender.run("-m", "django", "check")
    return {"check_cpu_ms": cpu_ms}


def _orm(contender: Contender) -> Figures:
    cpu_ms, packages = contender.run("-c", f"{ORM}; {ENQUEUES[contender.library]}; {LIST_MODULES}", is_django=False)
    return {"orm_cpu_ms": cpu_ms, "orm_modules": packages.count(contender.library)}


def _children_cpu_ms() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return 1000 * (usage.ru_utime + usage.ru_stime)
