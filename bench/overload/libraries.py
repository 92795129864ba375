"""The same jobs and slots, written for Rowlock and for Procrastinate. All other settings are the defaults."""

import asyncio
import os
from collections.abc import Callable
from typing import Any, NamedTuple

SLOTS = 12
ATTEMPTS = {"once": 1, "retried": 3}
"""The declared jobs. A lost lease kills the first, and runs the second twice."""
Payload = tuple[int, float]
"""A job's number, and the seconds that it takes."""


class Program(NamedTuple):
    app: Any
    setup: Callable[[], object]
    enqueue: Callable[[str, list[Payload]], object]


class Library(NamedTuple):
    """`states` is the SQL that counts jobs by state, and `drop_backlog` deletes those that nobody has claimed."""

    program: Callable[[str], Program]
    command: str
    states: str
    drop_backlog: str
    done: str
    dead: str


async def work(payload: Payload) -> None:
    """Log the start, and sleep. This is async, because Procrastinate can have fewer threads than slots."""
    number, seconds = payload
    os.write(int(os.environ["BENCH_STARTS_FD"]), f"{os.getpid()} {number}\n".encode())
    await asyncio.sleep(seconds)


def _rowlock(url: str) -> Program:
    from rowlock import App

    app = App(url, settings={"runtime": {"mode": "worker"}, "job": {"workers": SLOTS}})
    jobs = {name: app.job(name=name, max_attempts=attempts, timeout=300)(work) for name, attempts in ATTEMPTS.items()}
    return Program(app, app.migrate, lambda name, payloads: jobs[name].enqueue_many(payloads))


def _procrastinate(url: str) -> Program:
    from procrastinate import App, PsycopgConnector

    app = App(connector=PsycopgConnector(conninfo=url))
    tasks = {name: app.task(name=name, retry=attempts - 1)(work) for name, attempts in ATTEMPTS.items()}

    def setup() -> None:
        app.open()
        app.schema_manager.apply_schema()

    return Program(app, setup, lambda name, payloads: tasks[name].batch_defer(*({"payload": p} for p in payloads)))


LIBRARIES = {
    "rowlock": Library(
        _rowlock,
        "rowlock run bench.overload.worker:app",
        "SELECT state, count(*) FROM rowlock_job GROUP BY 1",
        "DELETE FROM rowlock_job WHERE state = 'pending' AND attempt = 0",
        done="succeeded",
        dead="dead",
    ),
    "procrastinate": Library(
        _procrastinate,
        f"procrastinate --app bench.overload.worker.app worker -c {SLOTS}",
        "SELECT status, count(*) FROM procrastinate_jobs GROUP BY 1",
        "DELETE FROM procrastinate_jobs WHERE status = 'todo' AND attempts = 0",
        done="succeeded",
        dead="failed",
    ),
}
