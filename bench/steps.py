"""What a step and a child job cost, beside DBOS if it is installed and the database is PostgreSQL.

Each figure is the difference between a long and a short parent, so that the parent's own cost drops out.
"""

from __future__ import annotations

import importlib
import importlib.util
import statistics
import threading
import time
from collections.abc import Callable, Generator
from contextlib import closing, contextmanager
from typing import Any

from bench.places import Place, place
from rowlock import App, Context

KINDS = ("step", "child")
FEW = 5
MANY = 300
TIMEOUT_S = 600

Start = Callable[[str, int], object]
"""Starts a parent with this kind and number of steps."""


def available(here: Place) -> list[str]:
    """Return the libraries that can run on this database."""
    return ["rowlock", "dbos"] if here.kind == "postgresql" and importlib.util.find_spec("dbos") else ["rowlock"]


def measure(database: str, library: str, number: int, rounds: int) -> dict[str, float]:
    """Return the median milliseconds, and those of this process's CPU, for each further step and child."""
    ended = threading.Semaphore(0)
    figures: dict[str, float] = {}
    number = min(number, MANY)
    with place(database, "_steps") as here, {"rowlock": _rowlock, "dbos": _dbos}[library](here, ended.release) as start:

        def run(kind: str, count: int) -> tuple[float, float]:
            wall, cpu = time.perf_counter(), time.process_time()
            start(kind, count)
            if not ended.acquire(timeout=TIMEOUT_S):
                raise TimeoutError(f"{library}: a parent didn't end")
            return time.perf_counter() - wall, time.process_time() - cpu

        for kind in KINDS:
            run(kind, FEW)
            pairs = [(run(kind, FEW), run(kind, FEW + number)) for _ in range(rounds)]
            for at, name in enumerate((f"{kind}_ms", f"{kind}_cpu_ms")):
                figures[name] = statistics.median(long[at] - short[at] for short, long in pairs) * 1000 / number
    return figures


def _same(n: int) -> int:
    return n


@contextmanager
def _rowlock(here: Place, end: Callable[[], None]) -> Generator[Start]:
    with closing(App(here.url, max_attempts=1, timeout=TIMEOUT_S)) as app:
        child = app.job(name="child", keep_result="1h")(_same)

        @app.job(name="parent")
        def parent(ctx: Context, kind: str, count: int) -> None:
            if kind == "child":
                ctx.children("children", [child.prepare(n) for n in range(count)])
            else:
                for n in range(count):
                    ctx.step(str(n), _same, n)
            end()

        app.migrate()
        with app.worker_thread():
            yield parent.enqueue


@contextmanager
def _dbos(here: Place, end: Callable[[], None]) -> Generator[Start]:
    dbos: Any = importlib.import_module("dbos").DBOS
    dbos(config={"name": "bench", "system_database_url": here.url, "log_level": "ERROR"})

    def child(n: int) -> int:
        return n

    def parent(kind: str, count: int) -> None:
        if kind == "child":
            for handle in [queue.enqueue(child_workflow, n) for n in range(count)]:
                handle.get_result()
        else:
            for n in range(count):
                step(n)
        end()

    step, child_workflow, parent_workflow = dbos.step()(_same), dbos.workflow()(child), dbos.workflow()(parent)
    dbos.launch()
    try:
        queue = dbos.register_queue("children")
        yield lambda kind, count: dbos.start_workflow(parent_workflow, kind, count)
    finally:
        dbos.destroy(destroy_registry=True)
