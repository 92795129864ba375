"""Django's tasks on Rowlock, django-tasks-db and django-ox: the same project, database and concurrency."""

import json
import math
import os
import subprocess
import sys
import time
from contextlib import ExitStack
from datetime import datetime
from typing import NamedTuple

import sqlalchemy as sa

from bench.drain import cpu_s
from bench.places import Place, place, settle_down

PYTHON = os.environ.get("ROWLOCK_TEST_DJANGO_PYTHON", sys.executable)
CONCURRENCY = 4
TASKS = ("noop", "query")


class Library(NamedTuple):
    app: str
    backend: str
    worker: str
    processes: int
    succeeded: str


LIBRARIES = {
    "rowlock": Library(
        "rowlock.django",
        "rowlock.django.Backend",
        f"rowlock run --concurrency {CONCURRENCY}",
        1,
        "rowlock_job WHERE state = 'succeeded'",
    ),
    # Its worker runs one task at a time.
    "django_tasks_db": Library(
        "django_tasks_db",
        "django_tasks_db.DatabaseBackend",
        "db_worker --no-startup-delay",
        CONCURRENCY,
        "django_tasks_database_dbtaskresult WHERE status = 'SUCCESSFUL'",
    ),
    "django_ox": Library(
        "django_ox",
        "django_ox.backend.OxBackend",
        f"ox_worker --concurrency {CONCURRENCY}",
        1,
        "django_ox_oxtask WHERE status = 'SUCCESSFUL'",
    ),
}


def available(here: Place) -> list[str]:
    """Return the installed libraries, or none if there is nothing to compare with."""
    source = f"import importlib.util as u; print(*filter(u.find_spec, {list(LIBRARIES)}))"
    found = subprocess.check_output([PYTHON, "-c", source], text=True).split()
    if missing := sorted(LIBRARIES.keys() - found):
        print(f"{here.kind}: {' and '.join(missing)} not installed; see contributing/performance.md", file=sys.stderr)
    return found if len(found) > 1 else []


def measure(kind: str, name: str, task: str, jobs: int) -> dict[str, float]:
    """Enqueue `jobs` tasks one by one, and then run them. The first fifth is the workers' warm-up."""
    library = LIBRARIES[name]
    with place(kind, "_django") as here, ExitStack() as stack:
        config = json.dumps({"app": library.app, "backend": library.backend, "database": database_settings(here)})
        env = {**os.environ, "DJANGO_SETTINGS_MODULE": "bench.django_project.settings", "BENCH_DJANGO": config}
        figures = json.loads(subprocess.check_output([PYTHON, "-m", "bench.django_project", task, str(jobs)], env=env))
        settle_down(here)
        command = [PYTHON, "-m", "django", *library.worker.split()]
        workers: list[subprocess.Popen[bytes]] = []
        for _ in range(library.processes):
            worker = stack.enter_context(
                subprocess.Popen(command, env=env, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
            )
            stack.callback(worker.kill)
            workers.append(worker)
        engine = here.engine()
        stack.callback(engine.dispose)
        conn = stack.enter_context(engine.connect())
        deadline = time.monotonic() + 60 + jobs / 10
        done = warm = 0
        cpu = warm_cpu = 0.0
        while done < jobs:
            if time.monotonic() > deadline or any(worker.poll() is not None for worker in workers):
                raise RuntimeError(f"{name} didn't finish its tasks with all its workers")
            if warm < jobs // 5:
                warm, warm_cpu = done, cpu
            time.sleep(0.2)
            done = conn.exec_driver_sql(f"SELECT count(*) FROM {library.succeeded}").scalar_one()
            cpu = sum(cpu_s(worker.pid) or math.nan for worker in workers)
        figures["cpu_us"] = (cpu - warm_cpu) / (jobs - warm) * 1e6
        finished = conn.exec_driver_sql(f"SELECT finished_at FROM {library.succeeded}").scalars()
        times = sorted(datetime.fromisoformat(str(each)) for each in finished)[jobs // 5 :]
    return {"rate": (len(times) - 1) / (times[-1] - times[0]).total_seconds(), **figures}


def database_settings(here: Place) -> dict[str, object]:
    """Return the entry of Django's `DATABASES`."""
    url = sa.make_url(here.url)
    sqlite = {"transaction_mode": "IMMEDIATE", "init_command": "PRAGMA journal_mode = WAL", "timeout": 60}
    return {
        "ENGINE": "django.db.backends." + {"sqlite": "sqlite3", "mariadb": "mysql"}.get(here.kind, here.kind),
        "NAME": url.database,
        "USER": url.username or "",
        "PASSWORD": url.password or "",
        "HOST": url.host or "",
        "PORT": url.port or "",
        "OPTIONS": sqlite if here.kind == "sqlite" else dict(url.query),
        "CONN_MAX_AGE": 600,  # without it, other backends would mostly measure connecting
    }
