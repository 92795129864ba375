"""One run of a scenario: this process enqueues, and a worker process runs the jobs."""

import json
import os
import random
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Generator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import psutil
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session

from bench.drain import cpu_s
from bench.everyday.libraries import COMMANDS, EVENT, PROGRAMS, Program, functions
from bench.everyday.network import delayed
from bench.places import Place, place, statements_so_far
from rowlock import App

WARM_UP = 20
"""The first jobs don't count: they open connections and start threads."""
TIMEOUT_S = 120
MEMORY_STEP = 10_000


class Scenario(NamedTuple):
    """With `per_second`, jobs arrive while the worker runs. Otherwise all are enqueued before it starts.

    A `light` scenario measures what the worker costs, instead of its speed.
    """

    declared: int
    slots: int = 4
    work_ms: int = 0
    per_second: int = 0
    delay_ms: int = 0
    light: bool = False
    is_large: bool = False
    is_chained: bool = False
    """Whether the backlog consists of Celery's chains, with two tasks each."""
    is_random: bool = False
    """Whether jobs arrive independently of each other (a Poisson process), instead of evenly."""
    in_transaction: bool = False
    """Whether to time only the enqueue call. Rowlock's joins a session's transaction."""


SCENARIOS = {
    "backlog": Scenario(declared=1),
    "backlog-200": Scenario(declared=200),
    "io": Scenario(declared=20, slots=32, work_ms=10),
    "steady-200": Scenario(declared=200, per_second=50),
    "random-20": Scenario(declared=200, per_second=20, is_random=True),
    "transaction": Scenario(declared=1, in_transaction=True),
    "network": Scenario(declared=200, delay_ms=1),
    "light-0": Scenario(declared=200, light=True),
    "light-20": Scenario(declared=200, per_second=20, light=True),
}


@dataclass(frozen=True)
class Worker:
    process: subprocess.Popen[bytes]
    events: Path
    log: Path

    def done(self) -> int:
        return self.events.stat().st_size // EVENT.size

    def wait_for(self, jobs: int) -> None:
        deadline = time.monotonic() + TIMEOUT_S
        while (done := self.done()) < jobs:
            if self.process.poll() is not None or time.monotonic() > deadline:
                raise SystemExit(f"the worker ran only {done} of {jobs} jobs:\n{self.log.read_text()[-2000:]}")
            time.sleep(0.02)

    def times(self, jobs: int) -> list[tuple[float, float, float]]:
        """Wait for this many jobs after the warm-up. Return when each was enqueued, started and ended."""
        self.wait_for(WARM_UP + jobs)
        return list(EVENT.iter_unpack(self.events.read_bytes()))[WARM_UP:]

    def cpu_ms(self) -> float:
        """Return the CPU time that all of the worker's processes have used so far."""
        parent = psutil.Process(self.process.pid)
        return 1000 * sum(
            cpu_s(each.pid) or sum(each.cpu_times()[:2]) for each in (parent, *parent.children(recursive=True))
        )

    def proportional_mib(self) -> float:
        """Return the memory of all of the worker's processes, with shared pages counted once (PSS, only on Linux)."""
        parent = psutil.Process(self.process.pid)
        return sum(each.memory_full_info().pss for each in (parent, *parent.children(recursive=True))) / 2**20

    def resident_mib(self) -> float:
        return int(subprocess.check_output(["ps", "-o", "rss=", "-p", str(self.process.pid)])) / 1024


def measure(scenario: Scenario, library: str, database: str, jobs: int) -> dict[str, float]:
    """Return `jobs_per_s` and `enqueues_per_s`, and the CPU time of the worker and the enqueuing process for each.

    A steady scenario runs a tenth of `jobs`, and returns `p50_ms`, `p90_ms` and `p99_ms` from the call to the start.
    One in a transaction enqueues as many, and returns the median `call_ms`.
    A light one lasts a second for every 200 `jobs`, and returns the worker's `cpu_ms_per_s` and `statements_per_s`.
    """
    with (
        place(database, "_everyday") as here,
        closing(PROGRAMS[library](here.url, scenario.slots, functions(scenario.declared))) as program,
    ):
        program.setup()
        _enqueue(program, WARM_UP)
        if scenario.in_transaction:
            return {"call_ms": statistics.median(_calls_ms(program, here, WARM_UP + jobs // 10)[WARM_UP:])}
        if scenario.light:
            with _worker(scenario, library, here.url) as worker:
                return _cost(worker, program, here, scenario.per_second, seconds=jobs / 200)
        if scenario.per_second:
            jobs = max(2, jobs // 10)
            with _worker(scenario, library, here.url) as worker:
                worker.wait_for(WARM_UP)
                _enqueue(program, jobs, scenario.per_second, is_random=scenario.is_random)
                waits = [1000 * (started - sent) for sent, started, _ in worker.times(jobs)]
            percentiles = statistics.quantiles(waits, n=100, method="inclusive")
            return {"p50_ms": percentiles[49], "p90_ms": percentiles[89], "p99_ms": percentiles[98]}
        began = time.process_time()
        enqueue_s = (_enqueue_chains if scenario.is_chained else _enqueue)(program, jobs)
        enqueue_cpu_s = time.process_time() - began
        with _worker(scenario, library, here.url) as worker:
            worker.wait_for(WARM_UP)
            cpu_ms, left = worker.cpu_ms(), WARM_UP + jobs - worker.done()
            ends = [ended for _, _, ended in worker.times(jobs)]
            cpu_ms = worker.cpu_ms() - cpu_ms
        return {
            "jobs_per_s": (jobs - 1) / (max(ends) - min(ends)),
            "job_cpu_us": 1000 * cpu_ms / max(1, left),
            "enqueues_per_s": jobs / enqueue_s,
            "enqueue_cpu_us": 1e6 * enqueue_cpu_s / jobs,
        }


def _cost(worker: Worker, program: Program, here: Place, per_second: int, seconds: float) -> dict[str, float]:
    worker.wait_for(WARM_UP)
    time.sleep(seconds * 0.8)  # PostgreSQL can take 10 s to count the statements of the start
    jobs = round(per_second * seconds)
    before, cpu_ms, began = statements_so_far(here), worker.cpu_ms(), time.monotonic()
    _enqueue(program, jobs, per_second)
    worker.wait_for(WARM_UP + jobs)
    time.sleep(max(0, began + seconds - time.monotonic()))
    seconds = time.monotonic() - began
    cost = {"cpu_ms_per_s": (worker.cpu_ms() - cpu_ms) / seconds}
    if before is not None and (after := statements_so_far(here)) is not None:
        cost["statements_per_s"] = max(0, after - before - jobs) / seconds  # without the enqueues
    return cost


def memory(here: Place, jobs: int) -> tuple[float, float]:
    """Return a Rowlock worker's resident MiB after a hundredth of `jobs`, and after all."""
    early = max(1, jobs // 100)
    with closing(App(here.url)) as app:
        job = app.job(max_attempts=5, timeout=30, name="job0")(*functions(1))
        app.migrate()
        with _worker(Scenario(declared=1, slots=100), "rowlock", here.url) as worker:
            sizes = []
            for start, end in ((0, early), (early, jobs)):
                for enqueued in range(start, end, MEMORY_STEP):
                    job.enqueue_many([0.0] * min(MEMORY_STEP, end - enqueued))
                    worker.wait_for(enqueued)
                worker.wait_for(end)
                sizes.append(worker.resident_mib())
    return sizes[0], sizes[1]


def large_program(library: str, database: str) -> float:
    """Return the PSS in MiB of a large program's worker, after its four slots have run 200 tasks."""
    scenario = Scenario(declared=100, work_ms=20, is_large=True)
    with (
        place(database, "_everyday") as here,
        closing(PROGRAMS[library](here.url, scenario.slots, functions(scenario.declared))) as program,
    ):
        program.setup()
        _enqueue(program, 200)
        with _worker(scenario, library, here.url) as worker:
            worker.wait_for(200)
            return worker.proportional_mib()


def _enqueue(program: Program, jobs: int, per_second: int = 0, *, is_random: bool = False) -> float:
    """Enqueue one job at a time, of each declared job in turn. Return the seconds that it took."""
    began = due = time.monotonic()
    arrivals = random.Random(0)  # the same for each library
    for number in range(jobs):
        if per_second:
            time.sleep(max(0, due - time.monotonic()))
            due += arrivals.expovariate(per_second) if is_random else 1 / per_second
        program.enqueuers[number % len(program.enqueuers)](time.time())
    return time.monotonic() - began


def _calls_ms(program: Program, here: Place, jobs: int) -> list[float]:
    """Return how long each enqueue took. Rowlock's is in a transaction that has written a row, and commits anyway."""

    def call_ms() -> float:
        return 1000 * _enqueue(program, 1)

    if not isinstance(program.app, App):
        return [call_ms() for _ in range(jobs)]
    here.execute("CREATE TABLE customer (id integer)")
    engine, took = create_engine(here.engine().url), []
    for _ in range(jobs):
        with Session(engine) as session, session.begin(), program.app.bind(session):
            session.execute(text("INSERT INTO customer VALUES (1)"))
            took.append(call_ms())
    engine.dispose()
    return took


def _enqueue_chains(program: Program, jobs: int) -> float:
    """Send `jobs` tasks of Celery in chains of two. Return the seconds that it took."""
    began, task = time.monotonic(), program.app.tasks["job0"]
    for _ in range(0, jobs, 2):
        (task.si(time.time()) | task.si(time.time())).delay()
    return time.monotonic() - began


@contextmanager
def _worker(scenario: Scenario, library: str, url: str) -> Generator[Worker]:
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        events, log = folder / "events", folder / "log"
        events.touch()
        if scenario.delay_ms:
            url = stack.enter_context(delayed(url, scenario.delay_ms))
        config = scenario._asdict() | {"library": library, "url": url, "events": str(events)}
        process = subprocess.Popen(
            [sys.executable, "-m", *COMMANDS[library].format(slots=scenario.slots).split()],
            env=os.environ | {"BENCH_WORKER": json.dumps(config)},
            stdout=stack.enter_context(log.open("w")),
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        try:
            yield Worker(process, events, log)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
