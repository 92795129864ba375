"""Make each public call the first of a process without system checks, and compare it with a process that ran them."""

import asyncio
import gc
import inspect
import logging
import multiprocessing
import os
import re
import shutil
import sys
from concurrent.futures import ProcessPoolExecutor
from logging.handlers import BufferingHandler
from operator import attrgetter
from pathlib import Path

from asgiref.sync import async_to_sync
from django.core import checks
from django.core.management import call_command
from django.core.wsgi import get_wsgi_application
from django.db import connection, connections

import rowlock.django
from rowlock import Access, App
from rowlock.errors import RowlockError

get_wsgi_application()
app = rowlock.django.app
PENDING, DEAD, SUCCEEDED = 1, 2, 3


@app.job(max_attempts=1, timeout=60, name="local")
def local() -> None: ...


@app.job(max_attempts=1, timeout=60, name="limited", limit="bank")
def limited() -> None: ...


def fill(block):
    with block as batch:
        return limited.using(batch=batch).enqueue()


def enqueue_in(block):
    with block:
        return limited.enqueue()


def serve(block):
    with block:
        return sorted(app.declared_jobs)


async def aserve(block):
    async with block:
        return sorted(app.declared_jobs)


def bind(do):
    with app.databases["default"].begin() as conn:
        return enqueue_in(do(conn))


async def visit(dashboard):
    import httpx

    async with httpx.AsyncClient(transport=httpx.ASGITransport(dashboard), base_url="http://localhost") as client:
        page = (await client.get("/schedules")).raise_for_status().text
    return [word in page for word in ("yearly", "broken", "gone")]


def call(*args, **kwargs):
    return lambda do: do(*args, **kwargs)


CALLS = {
    **dict.fromkeys(["declared_jobs", "declared_queues", "databases", "schemas"], sorted),
    **dict.fromkeys(["check", "close", "health", "migrate", "run_burst", "status", "stop"], call()),
    **dict.fromkeys(["worker", "lifespan"], lambda do: aserve(do())),
    "worker_thread": lambda do: serve(do()),
    "batch": lambda do: fill(do(local)),
    "bind": bind,
    "dashboard": lambda do: visit(do(authorize=lambda _: Access("ann"))),
    "enqueue_many": lambda do: do([limited.prepare()]),
    "in_schema": lambda do: enqueue_in(do(None)),
    "load": lambda do: (do(), "billing.tasks" in sys.modules),
    "metrics": lambda do: type(do()),
    "settings": lambda settings: settings.job,
    "subscriptions": len,
    **{f"{part}.list": call() for part in ("audit", "limits", "queues", "schedules", "workers")},
    "batches.get": call(1),
    **{f"jobs.{name}": call(PENDING) for name in ("attempts", "explain", "get", "payload", "run_now")},
    **{f"jobs.{name}": call(DEAD) for name in ("purge", "replay")},
    **{f"jobs.{name}": call(SUCCEEDED) for name in ("rerun", "result")},
    **{f"jobs.{name}": call(job="old_report", key="a") for name in ("cancel", "list")},
    **dict.fromkeys(["jobs.counts", "jobs.failures", "retention.plan", "retention.violations"], call()),
    "jobs.prioritize": call(PENDING, to=7),
    "jobs.update": call(PENDING, priority=7),
    "limits.set": call("bank", concurrency=2),
    "limits.reset": call("bank"),
    **dict.fromkeys(["queues.pause", "queues.resume"], call("reminders")),
    **dict.fromkeys(["queues.dead_rows", "queues.purge", "queues.replay"], call("inbox")),
    **{f"schedules.{name}": call("stored") for name in ("delete", "get", "run")},
    **{f"schedules.{name}": call("declared") for name in ("accept", "forget", "pause", "resume")},
    "schedules.put": call("billing.tasks.yearly", local, "@daily"),
    "steps.get": call(PENDING),
    "steps.signal": call(PENDING, "nudge", "2"),
    "steps.discard_signal": call(PENDING, 1),
}
"""Each entry takes the member of `app`. It also serves the member's async form."""
REFUSED = {"schedules.forget", "schedules.aforget", "schedules.put", "schedules.aput"}  # the code declares these names
DECLARATIONS = {
    *("job", "declare", "subscribe", "include", "queue", "limit", "schedule", "lifecycle", "retention_floor"),
    *("retention_guard", "on", "on_failure", "on_load", "before_enqueue", "middleware"),
}
HINTS = {"actor", "task", "enqueue", "send_task"}  # other libraries' names, which only raise


def public_members():
    plain = App("sqlite:///unused.db")
    for name in sorted(set(dir(plain)) - DECLARATIONS - HINTS):
        if name.startswith("_"):
            continue
        if hasattr(part := getattr(plain, name), "_app"):
            yield from (f"{name}.{each}" for each in dir(part) if not each.startswith("_"))
        else:
            yield name


def entry_of(name):
    entry = CALLS.get(name) or CALLS.get(re.sub(r"\ba(?=\w+$)", "", name))
    assert entry, f"app.{name} is new. Add it to CALLS."
    return entry


def prepare():
    from billing import tasks

    call_command("migrate", verbosity=0)
    app.databases["default"].run(lambda conn, _: tasks.metadata.create_all(conn))
    tasks.report.using(key="a", delay="10d").enqueue()
    for user in (DEAD, SUCCEEDED):
        tasks.report.enqueue(user)
    fill(app.batch(local))
    app.schedules.put("stored", tasks.report.prepare(7), "0 5 1 1 *")
    app.run_burst()
    app.steps.signal(PENDING, "nudge", "1")
    with connection.cursor() as cursor:
        cursor.execute(f"UPDATE rowlock_job SET state = 'dead', error_category = 'exception' WHERE id = {DEAD}")
        cursor.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    shutil.copy(connection.settings_dict["NAME"], "prepared.db")


def outcome(name):
    """Make a call on a new copy of the database. Return its result and its warnings, without the times."""
    path = Path(connection.settings_dict["NAME"])
    for each in path.parent.glob(f"{path.name}*"):
        each.unlink()
    shutil.copy("prepared.db", path)
    logging.getLogger("rowlock").handlers = [warnings := BufferingHandler(100)]
    try:
        result = entry_of(name)(attrgetter(name)(app))
        if inspect.iscoroutine(result):
            result = async_to_sync(asyncio.wait_for)(result, 60)  # uses this thread's connection of Django
    except Exception as error:
        is_expected = name in REFUSED and isinstance(error, RowlockError)
        result = error if is_expected else f"{error!r} in process {os.getpid()}"  # never equal to another's
    app.close()
    connections.close_all()
    text = repr((result, [each.msg for each in warnings.buffer if "loop" not in each.msg]))
    return re.sub(r"datetime\.\w+\(.*?\)|\d+\.\d+", "…", text)


def in_new_process(function, *args):
    gc.freeze()
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as pool:
        return pool.submit(function, *args).result()


names = list(filter(entry_of, public_members()))
in_new_process(prepare)
assert "billing.tasks" not in sys.modules
first = {name: in_new_process(outcome, name) for name in names}
assert not checks.run_checks()
checked = {name: outcome(name) for name in names}
differences = [f"{name}:\n  {first[name]}\n  {checked[name]}" for name in names if first[name] != checked[name]]
assert not differences, "\n".join(differences)
