"""What steps, children and signals cost, beside DBOS if it is installed and the database is PostgreSQL.

Each figure is the difference between long and short parents, so that a parent's own cost drops out. An idle worker's
use in that time is subtracted. The worker runs in this process. DBOS's children are its plain child workflows, which
start in their parent's process. Signals come from a client with its own connections, as from a web server.
"""

import importlib
import importlib.util
import random
import statistics
import threading
import time
from collections import Counter
from collections.abc import Callable, Generator, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

from sqlalchemy.pool import PoolProxiedConnection, _ConnectionFairy  # pyright: ignore[reportPrivateUsage]

from bench.drain import cpu_s
from bench.places import Place, place
from rowlock import App, Context, Signal

TIMEOUT_S = 600
IDLE_S = 10
"""The time for which an idle worker is measured. It covers two scans of the open batches."""
WAKE_UPS = 10
"""How many single signals a round times."""


class Case(NamedTuple):
    """`jobs` parents at a time, with `few` steps of one kind each, and then with `more` further ones."""

    jobs: int
    few: int
    more: int


CASES = {
    "step": Case(1, 5, 300),
    "fan_out": Case(1, 5, 100),  # children that are enqueued together
    "child": Case(1, 1, 20),  # one child after another
    "signal": Case(30, 0, 1),
}


class Library(NamedTuple):
    """`start` gets a case's name and a number of steps, and returns the parent's id. `signal` gets that id."""

    start: Callable[[str, int], Any]
    signal: Callable[[Any], object]


class Usage(NamedTuple):
    """Counters. `cpu_ms` is that of this process, and of the backends of a local PostgreSQL."""

    ms: float
    statements: float
    cpu_ms: float


def available(here: Place) -> list[str]:
    """Return the libraries that can run on this database."""
    return ["rowlock", "dbos"] if here.kind == "postgresql" and importlib.util.find_spec("dbos") else ["rowlock"]


def measure(database: str, library: str, scale: float, rounds: int) -> dict[str, float]:
    """Return the medians of each case's `Usage` for one step, and of the time from a signal until its job goes on.

    Each of these figures also has its lowest and highest round, as `…_low` and `…_high`. A `scale` below 1 shortens
    everything.
    """
    ended = threading.Semaphore(0)
    figures: dict[str, float] = {}
    with (
        place(database, "_steps") as here,
        metered(here) as read,
        {"rowlock": _rowlock, "dbos": _dbos}[library](here, ended.release) as program,
    ):

        def run(name: str, jobs: int, count: int) -> Usage:
            before, ids = read(), [program.start(name, count) for _ in range(jobs)]
            if name == "signal":
                time.sleep(scale)  # until they all wait
                for id in ids * count:
                    program.signal(id)
            if not all(ended.acquire(timeout=TIMEOUT_S) for _ in ids):
                raise TimeoutError(f"{library}: a parent didn't end")
            time.sleep(0.2 * scale)  # until they are settled
            return _difference(read(), before)

        def idle_ms() -> Usage:
            before = read()
            time.sleep(IDLE_S * scale)
            used = _difference(read(), before)
            return Usage(*(each / used.ms for each in used))

        for name in CASES:
            run(name, 2, 1)
        idle = idle_ms()
        for name, case in CASES.items():
            jobs, few, more = max(1, round(case.jobs * scale)), case.few, max(1, round(case.more * scale))
            extra = [_difference(run(name, jobs, few + more), run(name, jobs, few)) for _ in range(rounds)]
            net = [(it.ms, it.statements - idle.statements * it.ms, it.cpu_ms - idle.cpu_ms * it.ms) for it in extra]
            for figure, values in zip(Usage._fields, zip(*net, strict=True), strict=True):
                figures |= _spread(f"{name}_{figure}", [each / jobs / more for each in values])
        figures |= _spread("wake_up_ms", [_wake_up_ms(program, ended, scale) for _ in range(rounds)])
    return figures


def _wake_up_ms(program: Library, ended: threading.Semaphore, scale: float) -> float:
    """Signal waiting parents one at a time, and return the median time until one goes on."""
    ids = [program.start("signal", 1) for _ in range(max(1, round(WAKE_UPS * scale)))]
    time.sleep(scale)  # until they all wait
    times: list[float] = []
    for id in ids:
        time.sleep(random.uniform(0.05, 0.15) * scale)  # so that no signal is in step with a poll
        sent = time.perf_counter()
        program.signal(id)
        if not ended.acquire(timeout=TIMEOUT_S):
            raise TimeoutError("A parent didn't get its signal")
        times.append(1000 * (time.perf_counter() - sent))
    return statistics.median(times)


def _spread(name: str, rounds: Sequence[float]) -> dict[str, float]:
    return {name: statistics.median(rounds), f"{name}_low": min(rounds), f"{name}_high": max(rounds)}


def _difference(first: Usage, second: Usage) -> Usage:
    return Usage(*(a - b for a, b in zip(first, second, strict=True)))


# --- counting -----------------------------------------------------------------------------------------------------

SENT: Counter[str] = Counter()
"""How often each statement was sent, except those that begin or end a transaction."""


class _CountingCursor:
    """A driver's cursor. With a listener instead, Rowlock would send all statements through SQLAlchemy."""

    def __init__(self, cursor: Any) -> None:
        self._wrapped = cursor

    def __getattr__(self, name: str) -> Any:
        return getattr(self._wrapped, name)

    def execute(self, statement: str, *arguments: Any, **options: Any) -> Any:
        if not statement.startswith(("BEGIN", "COMMIT", "ROLLBACK")):
            SENT[statement] += 1
        return self._wrapped.execute(statement, *arguments, **options)

    def executemany(self, statement: str, rows: Sequence[Any], **options: Any) -> Any:
        SENT[statement] += len(rows)
        return self._wrapped.executemany(statement, rows, **options)


@contextmanager
def metered(here: Place) -> Generator[Callable[[], Usage]]:
    """Count what this process and its server use. Both libraries get their connections from SQLAlchemy's pools."""
    backends: dict[int, float] = {}
    original = _ConnectionFairy.cursor

    def cursor(connection: PoolProxiedConnection, *arguments: Any, **options: Any) -> Any:
        return _CountingCursor(original(connection, *arguments, **options))  # pyright: ignore[reportArgumentType]

    with ExitStack() as stack:
        engine = here.engine()
        stack.callback(engine.dispose)
        own: Any = stack.enter_context(engine.connect()).connection.driver_connection
        stack.enter_context(patch.object(_ConnectionFairy, "cursor", cursor))

        def read() -> Usage:
            others = "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"
            pids: list[int] = [pid for (pid,) in own.execute(others)] if here.kind == "postgresql" else []
            backends.update({pid: used for pid in pids if _is_postgres(pid) and (used := cpu_s(pid))})
            cpu = time.process_time() + sum(backends.values())
            return Usage(1000 * time.perf_counter(), sum(list(SENT.values())), 1000 * cpu)

        yield read


def _is_postgres(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/comm").read_text().startswith("postgres")
    except OSError:
        return False


# --- the programs -------------------------------------------------------------------------------------------------


def _same(n: int) -> int:
    return n


@contextmanager
def _rowlock(here: Place, end: Callable[[], None]) -> Generator[Library]:
    with closing(App(here.url, max_attempts=1, timeout=TIMEOUT_S)) as app, closing(App(here.url)) as client:
        child, go = app.job(name="child", keep_result="1h")(_same), Signal[int]("go")

        @app.job(name="parent")
        def parent(ctx: Context, case: str, count: int) -> None:
            if case == "fan_out":
                ctx.children("children", [child.prepare(n) for n in range(count)])
            for n in range(count):
                if case == "step":
                    ctx.step(str(n), _same, n)
                elif case == "child":
                    ctx.child(str(n), child.prepare(n))
                elif case == "signal":
                    ctx.wait_signal(str(n), go, timeout="1h")
            end()

        remote = client.declare("parent", max_attempts=1, timeout=TIMEOUT_S)
        app.migrate()
        with app.worker_thread():
            yield Library(lambda case, count: parent.enqueue(case, count).id, lambda to: remote.signal(go, 1, id=to))


@contextmanager
def _dbos(here: Place, end: Callable[[], None]) -> Generator[Library]:
    package: Any = importlib.import_module("dbos")
    dbos = package.DBOS
    dbos(config={"name": "bench", "system_database_url": here.url, "log_level": "ERROR"})

    def child(n: int) -> int:
        return n

    def parent(case: str, count: int) -> None:
        if case == "fan_out":
            for handle in [dbos.start_workflow(child_workflow, n) for n in range(count)]:
                handle.get_result()
        for n in range(count):
            if case == "step":
                step(n)
            elif case == "child":
                dbos.start_workflow(child_workflow, n).get_result()
            elif case == "signal":
                dbos.recv("go", 3600)
        end()

    step, child_workflow, parent_workflow = dbos.step()(_same), dbos.workflow()(child), dbos.workflow()(parent)
    dbos.launch()
    client = package.DBOSClient(system_database_url=here.url)
    try:
        yield Library(
            lambda case, count: dbos.start_workflow(parent_workflow, case, count).workflow_id,
            lambda to: client.send(to, 1, "go"),
        )
    finally:
        client.destroy()
        dbos.destroy(destroy_registry=True)
