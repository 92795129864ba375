"""One run of a scenario: this process enqueues, and a worker process runs the jobs."""

from __future__ import annotations

import json
import os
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

from bench.everyday.libraries import COMMANDS, EVENT, PROGRAMS, Program, functions
from bench.everyday.network import delayed
from bench.places import Place, place
from rowlock import App

WARM_UP = 20
"""The first jobs don't count: they open connections and start threads."""
TIMEOUT_S = 120
MEMORY_STEP = 10_000


class Scenario(NamedTuple):
    """With `per_second`, jobs arrive while the worker runs. Otherwise all are enqueued before it starts."""

    declared: int
    slots: int = 4
    work_ms: int = 0
    per_second: int = 0
    delay_ms: int = 0


SCENARIOS = {
    "backlog": Scenario(declared=1),
    "backlog-200": Scenario(declared=200),
    "io": Scenario(declared=20, slots=32, work_ms=10),
    "steady-200": Scenario(declared=200, per_second=50),
    "network": Scenario(declared=200, delay_ms=1),
}


@dataclass(frozen=True)
class Worker:
    process: subprocess.Popen[bytes]
    events: Path
    log: Path

    def wait_for(self, jobs: int) -> None:
        deadline = time.monotonic() + TIMEOUT_S
        while (done := self.events.stat().st_size // EVENT.size) < jobs:
            if self.process.poll() is not None or time.monotonic() > deadline:
                raise SystemExit(f"the worker ran only {done} of {jobs} jobs:\n{self.log.read_text()[-2000:]}")
            time.sleep(0.02)

    def times(self, jobs: int) -> list[tuple[float, float, float]]:
        """Wait for this many jobs after the warm-up. Return when each was enqueued, started and ended."""
        self.wait_for(WARM_UP + jobs)
        return list(EVENT.iter_unpack(self.events.read_bytes()))[WARM_UP:]

    def resident_mib(self) -> float:
        return int(subprocess.check_output(["ps", "-o", "rss=", "-p", str(self.process.pid)])) / 1024


def measure(scenario: Scenario, library: str, database: str, jobs: int) -> dict[str, float]:
    """Return `jobs_per_s` and `enqueues_per_s`.

    A steady scenario runs a tenth of `jobs`, and returns `p50_ms` and `p99_ms` from the enqueue call to the start.
    """
    with (
        place(database, "_everyday") as here,
        closing(PROGRAMS[library](here.url, scenario.slots, functions(scenario.declared))) as program,
    ):
        program.setup()
        _enqueue(program, WARM_UP)
        if scenario.per_second:
            jobs = max(2, jobs // 10)
            with _worker(scenario, library, here.url) as worker:
                worker.wait_for(WARM_UP)
                _enqueue(program, jobs, scenario.per_second)
                waits = [1000 * (started - sent) for sent, started, _ in worker.times(jobs)]
            percentiles = statistics.quantiles(waits, n=100, method="inclusive")
            return {"p50_ms": percentiles[49], "p99_ms": percentiles[98]}
        enqueue_s = _enqueue(program, jobs)
        with _worker(scenario, library, here.url) as worker:
            ends = [ended for _, _, ended in worker.times(jobs)]
        return {"jobs_per_s": (jobs - 1) / (max(ends) - min(ends)), "enqueues_per_s": jobs / enqueue_s}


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


def _enqueue(program: Program, jobs: int, per_second: int = 0) -> float:
    """Enqueue one job at a time, of each declared job in turn. Return the seconds that it took."""
    began = time.monotonic()
    for number in range(jobs):
        if per_second:
            time.sleep(max(0, began + number / per_second - time.monotonic()))
        program.enqueuers[number % len(program.enqueuers)](time.time())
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
