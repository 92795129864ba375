"""One run: this process enqueues a batch, waits until a worker has started all of it, and enqueues the next."""

import importlib.util
import os
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, closing
from typing import Any, NamedTuple

from bench.places import Place, place, settle_down
from bench.snapshot.libraries import LIBRARIES

BATCHES = 50
LIMIT_S = 110
PEER_LIMIT_S = 70
"""With these limits, the four runs on PostgreSQL take at most six minutes, plus their warm-ups."""


class Run(NamedTuple):
    library: str
    old_transaction: bool
    locked_percent: int


def available(kind: str, libraries: list[str] | None, locked_percent: int) -> list[Run]:
    """Return the runs of these libraries, or of all, that are possible on this kind of database."""
    if kind == "sqlite":
        return []
    runs: list[Run] = []
    for library in (each for each in LIBRARIES if not libraries or each in libraries):
        if library == "rowlock":
            runs += [Run(library, is_open, locked_percent) for is_open in (False, True)]
        elif kind != "postgresql" or locked_percent:
            continue
        elif importlib.util.find_spec(library):
            runs.append(Run(library, old_transaction=True, locked_percent=0))
        else:
            print(f"{library}: left out, it isn't installed", file=sys.stderr)
    return runs


def measure(kind: str, run: Run, jobs: int) -> dict[str, Any]:
    """Return `batches`, with the jobs and seconds of each from its commit on. They end early after `limit_s`."""
    size = max(1, jobs // BATCHES)
    locks = [str(n) if n * run.locked_percent % 100 < run.locked_percent else None for n in range(size)]
    limit_s = LIMIT_S if run.library == "rowlock" else PEER_LIMIT_S
    with ExitStack() as cleanup:
        here = cleanup.enter_context(place(kind, "_snapshot"))
        program = cleanup.enter_context(closing(LIBRARIES[run.library](here.url)))
        program.setup()
        program.enqueue(locks)  # a warm-up, which also gives the planner the statistics of a filled table
        settle_down(here)
        worker = _Worker(run.library, here.url, cleanup)
        if worker.wait_for(size, time.monotonic() + limit_s) < size:
            raise SystemExit(f"{run.library} didn't finish its warm-up")
        if run.old_transaction:
            _begin_old_transaction(here, cleanup)

        batches: list[tuple[int, float]] = []
        left = jobs
        deadline = time.monotonic() + limit_s
        while left and time.monotonic() < deadline:
            program.enqueue(locks[:left])
            committed_at = time.monotonic()
            if started := worker.wait_for(min(size, left), deadline):
                batches.append((started, time.monotonic() - committed_at))
            left -= started
        return {"batches": batches, "limit_s": limit_s}


def _begin_old_transaction(here: Place, cleanup: ExitStack) -> None:
    here.execute("CREATE TABLE report (id integer PRIMARY KEY)")  # InnoDB takes its snapshot when a table is read
    engine = here.engine()
    cleanup.callback(engine.dispose)
    old = cleanup.enter_context(engine.execution_options(isolation_level="REPEATABLE READ").connect())
    old.exec_driver_sql("SELECT count(*) FROM report")


class _Worker:
    """A worker process. Each job adds a byte to a file, because counting in the database would get slower, too."""

    def __init__(self, library: str, url: str, cleanup: ExitStack) -> None:
        self._starts = cleanup.enter_context(tempfile.TemporaryFile()).fileno()  # noqa: SIM115
        self._log = cleanup.enter_context(tempfile.TemporaryFile("w+"))  # noqa: SIM115
        self._counted = 0
        command = [sys.executable, "-m", "bench.snapshot.libraries", library, url]
        env = os.environ | {"BENCH_STARTS_FD": str(self._starts)}
        self._process = subprocess.Popen(command, env=env, pass_fds=[self._starts], stderr=self._log)
        cleanup.enter_context(self._process)
        cleanup.callback(self._process.kill)

    def wait_for(self, jobs: int, deadline: float) -> int:
        """Wait until this many more jobs have started, or until the deadline. Return how many have."""
        while (started := os.fstat(self._starts).st_size - self._counted) < jobs and time.monotonic() < deadline:
            if self._process.poll() is not None:
                self._log.seek(0)
                raise SystemExit(f"the worker ended early:\n{self._log.read()[-2000:]}")
            time.sleep(0.005)
        self._counted += started
        return started
