"""The tools of a scenario: an application, the sizes, and a block that is measured."""

import hashlib
import time
from collections.abc import Callable, Generator
from contextlib import ExitStack, closing, contextmanager
from functools import cache, cached_property
from typing import Any, NamedTuple

from bench.features.floor import Plain
from bench.features.meter import Meter, Tally
from bench.places import Place
from rowlock import App, Job

URL = "BENCH_URL"
"""The environment variable with the database's URL, for programs that a process has to import."""
TIMEOUT_S = 120
SETTLE_S = 0.05
"""The time that a worker gets to settle the last job, which still counts."""


class Row(NamedTuple):
    """A scenario, its usual size, its databases if it doesn't run on all, and the worker of its floor."""

    scenario: Callable[[Run], None]
    size: int
    databases: tuple[str, ...] | None
    floor: type[Plain] | None


ROWS: dict[str, Row] = {}


def row[F: Callable[[Run], None]](
    size: int, databases: tuple[str, ...] | None = None, floor: type[Plain] | None = None
) -> Callable[[F], F]:
    """Add a scenario to `ROWS`. The function `busy_lock` in `rows/locks.py` is named `locks.busy_lock`."""

    def add(scenario: F) -> F:
        ROWS[f"{scenario.__module__.rpartition('.')[2]}.{scenario.__name__}"] = Row(scenario, size, databases, floor)
        return scenario

    return add


@cache
def _finished() -> Tally:
    return Tally("finished")


def finish(n: int = 0) -> None:
    """Count one item as finished. This is the usual handler, and works in any process."""
    _finished().add()


async def afinish(n: int = 0) -> None:
    finish()


def keys(count: int) -> list[str]:
    """Return keys in no order. Another count has other keys."""
    return [hashlib.md5(f"{count}:{n}".encode()).hexdigest() for n in range(count)]


class Run(ExitStack):
    """One run of a scenario, which measures one block for each of the `sizes`. The first size is a warm-up.

    `new_floor` replaces Rowlock's worker.
    """

    def __init__(self, here: Place, meter: Meter, size: int, new_floor: type[Plain] | None = None) -> None:
        super().__init__()
        self.here = here
        self.sizes = (max(1, size // 10), size, 10 * size)
        self.costs: list[dict[str, float]] = []
        self._meter = meter
        self._new_floor = new_floor
        self._floor: Plain | None = None
        self._awaited = 0
        self._waiting_cpu_s = 0.0

    @cached_property
    def app(self) -> App:
        """An application with the default settings, and its tables."""
        app = self.new_app()
        app.migrate()
        return app

    def new_app(self, **options: Any) -> App:
        return self.enter_context(closing(App(self.here.url, max_attempts=3, timeout=TIMEOUT_S, **options)))

    def job(self, handler: Callable[..., Any] = finish, **options: Any) -> Job[..., Any]:
        return self.app.job(name=handler.__name__, **options)(handler)

    def start_worker(self, floor_handler: Callable[[], object] = finish) -> None:
        if self._new_floor:
            self._floor = self.enter_context(self._new_floor(self.here.url, floor_handler))
        else:
            self.enter_context(self.app.worker_thread())

    def wait(self, finishes: int) -> None:
        """Wait for that many more calls of `finish`."""
        self._awaited += finishes
        if self._floor:
            self._floor.drain()
        began_cpu_s, deadline = time.thread_time(), time.monotonic() + TIMEOUT_S
        while (missing := self._awaited - _finished().value()) > 0:
            if time.monotonic() > deadline:
                raise TimeoutError(f"{missing} of {finishes} items didn't finish within {TIMEOUT_S} s.")
            time.sleep(0.005)
        self._waiting_cpu_s += time.thread_time() - began_cpu_s

    @contextmanager
    def measure(self, items: int, *, finishes: int = 0) -> Generator[None]:
        """Record the block's cost for each item. It lasts until `finish` was called that many more times."""
        time.sleep(SETTLE_S)
        self._waiting_cpu_s = 0.0
        with self._meter.usage() as used:
            began = time.perf_counter()
            yield
            self.wait(finishes)
            elapsed_s = time.perf_counter() - began
            time.sleep(SETTLE_S if finishes else 0)
        used["client_ms"] -= 1000 * self._waiting_cpu_s
        used["cpu_ms"] = used["client_ms"] + used["server_ms"]
        self.costs.append({name: total / items for name, total in used.items()} | {"per_s": items / elapsed_s})

    def backlog(self, job: Job[..., Any]) -> None:
        """Measure jobs from their `enqueue_many` to their end. Each calls `finish` once."""
        self.start_worker()
        for size in self.sizes:
            with self.measure(size, finishes=size):
                job.enqueue_many(range(size))
