"""Runs each combination of library, workers and rate. They mostly wait, so they run side by side."""

import math
import os
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from itertools import cycle
from pathlib import Path
from random import Random
from typing import NamedTuple

import psycopg
import uvloop

from bench.overload.libraries import ATTEMPTS, LIBRARIES, SLOTS
from support.own import OwnPostgres
from support.proxy import Proxy
from support.urls import plain
from support.waiting import wait_until

# The phases of a run, in seconds. The rate is limited from the second to the fifth.
FAST_S, BEFORE_PAUSE_S, PAUSE_S, RECOVERY_S, STEADY_S = 5, 5, 12, 30, 120
DRAIN_S = 180
"""The longest wait for the claimed jobs at the end: a lease, and then a long job."""
SHORT_S, LONG_S = (1, 3), 100
"""One job in a hundred is long. It outlasts Rowlock's lease, so it needs renewals."""
JOBS_PER_SLOT = 120
BLOCK = 10
"""The declared jobs take turns in blocks of this size."""

_starting = threading.Semaphore(2)
"""Starting workers takes the CPU from the cells that are already measuring."""


class Cell(NamedTuple):
    library: str
    workers: int
    rate: int

    @property
    def name(self) -> str:
        return f"{self.library}_{self.workers}_{self.rate}"


class _Server(OwnPostgres):
    def command(self) -> list[str]:
        return [*super().command(), "--max_connections=1000"]


def measure(cells: list[Cell], logs: Path, scale: float) -> Iterator[dict[str, float]]:
    """Yield the figures of each cell. `scale` multiplies the length of all phases and jobs.

    `jobs`, `logins` and `requests` count while the rate is limited, and `logins_per_minute` in its last phase.
    `duplicates`, `dead` and `unfinished` count at the end, when the server has been fast for a while.
    """
    logs.mkdir(exist_ok=True)
    with ThreadPoolExecutor(len(cells)) as pool, ExitStack() as stack:
        server, stop = _Server(), threading.Event()
        stack.callback(server.remove)
        stack.callback(stop.set)
        server.start()
        yield from pool.map(lambda cell: _Run(cell, server, logs, scale, stop).measure(), cells)


class _Run:
    """One cell, with its own database and proxy. All its workers share the rate. `stop` interrupts it."""

    def __init__(self, cell: Cell, server: _Server, logs: Path, scale: float, stop: threading.Event) -> None:
        self._cell, self._library, self._scale, self._stop = cell, LIBRARIES[cell.library], scale, stop
        self._log, self._starts_file = logs / f"{cell.name}.log", logs / f"{cell.name}.starts"
        self._url = plain(server.url.set(database=cell.name))
        self._workers: list[subprocess.Popen[bytes]] = []
        with psycopg.connect(plain(server.url), autocommit=True) as conn:
            conn.execute(f"CREATE DATABASE {cell.name}")

    def measure(self) -> dict[str, float]:
        with ExitStack() as stack:
            conn = stack.enter_context(psycopg.connect(self._url, autocommit=True))
            proxy = stack.enter_context(Proxy(self._url, run=uvloop.run))
            with _starting:
                self._enqueue()
                conn.execute("ANALYZE")
                self._start_workers(proxy.url, stack)
            self._sleep(FAST_S)
            return self._overload(conn, proxy) | self._drain(conn)

    def _enqueue(self) -> None:
        random, program = Random(0), self._library.program(self._url)
        payloads = [
            (number, self._scale * (LONG_S if number % 200 in (0, BLOCK) else random.uniform(*SHORT_S)))
            for number in range(JOBS_PER_SLOT * SLOTS * self._cell.workers)
        ]
        with closing(program.app):
            program.setup()
            for first, name in zip(range(0, len(payloads), BLOCK), cycle(ATTEMPTS)):
                program.enqueue(name, payloads[first : first + BLOCK])

    def _start_workers(self, url: str, stack: ExitStack) -> None:
        self._starts_file.unlink(missing_ok=True)
        log, fd = stack.enter_context(self._log.open("w")), stack.enter_context(self._starts_file.open("a")).fileno()
        env = os.environ | {"BENCH_LIBRARY": self._cell.library, "BENCH_URL": url, "BENCH_STARTS_FD": str(fd)}
        command = [sys.executable, "-m", *self._library.command.split()]
        for _ in range(self._cell.workers):
            worker = stack.enter_context(subprocess.Popen(command, env=env, stdout=log, stderr=log, pass_fds=[fd]))
            stack.callback(worker.kill)
            self._workers.append(worker)

        def all_work() -> bool:
            self._sleep(0.2)
            return len({pid for pid, _ in self._starts()}) == self._cell.workers

        wait_until(all_work, 120, f"each worker has started a job; see {self._log}")

    def _overload(self, conn: psycopg.Connection, proxy: Proxy) -> dict[str, float]:
        def totals() -> dict[str, int]:
            return {"jobs": self._states(conn)[self._library.done], "logins": proxy.logins, "requests": proxy.requests}

        proxy.request_rate = self._cell.rate
        before = totals()
        self._sleep(BEFORE_PAUSE_S)
        proxy.pause(PAUSE_S * self._scale)
        self._sleep(PAUSE_S + RECOVERY_S)
        logins = proxy.logins
        self._sleep(STEADY_S)
        after = totals()
        proxy.request_rate = math.inf
        per_minute = (after["logins"] - logins) * 60 / (STEADY_S * self._scale)
        return {name: after[name] - before[name] for name in after} | {"logins_per_minute": per_minute}

    def _drain(self, conn: psycopg.Connection) -> dict[str, float]:
        """Let the claimed jobs end. A lost claim shows only when its lease has expired."""
        conn.execute(self._library.drop_backlog)
        deadline = time.monotonic() + DRAIN_S
        while True:
            states = self._states(conn)
            unfinished = states.total() - states[self._library.done] - states[self._library.dead]
            if not unfinished or time.monotonic() > deadline:
                break
            self._sleep(2)
        numbers = [number for _, number in self._starts()]
        duplicates = len(numbers) - len(set(numbers))
        return {"duplicates": duplicates, "dead": states[self._library.dead], "unfinished": unfinished}

    def _states(self, conn: psycopg.Connection) -> Counter[str]:
        return Counter(dict(conn.execute(self._library.states).fetchall()))

    def _starts(self) -> list[list[str]]:
        return [line.split() for line in self._starts_file.read_text().splitlines()]

    def _sleep(self, seconds: float) -> None:
        if self._stop.wait(seconds * self._scale):
            raise InterruptedError
        if any(worker.poll() is not None for worker in self._workers):
            raise SystemExit(f"A worker has exited. See {self._log}")
