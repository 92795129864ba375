"""How fast one worker process empties a queue of no-op records, beside the bare loop at the same slots and loop.

The clock runs from the first handler call to the moment when no row is unsettled, seen from outside.
"""

from __future__ import annotations

import json
import os
import random
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

import sqlalchemy as sa

from bench import bare_jobs, program
from bench.places import Place, settle_down

LIMIT_S = 300


class Run(NamedTuple):
    """Records a second, and microseconds of the worker's own CPU a record (None where that can not be read)."""

    rate: float
    cpu_us: float | None


def bare(place: Place, *, records: int, slots: int, loop: str) -> Run:
    """The hand-written loop."""
    place.execute("DROP TABLE IF EXISTS bench_jobs", *bare_jobs.TABLE[place.kind])
    engine = place.engine()
    with engine.connect() as conn, conn.begin():
        for start in range(0, records, 1_000):
            rows = [{"payload": f'{{"n": {n}}}'} for n in range(start, min(start + 1_000, records))]
            conn.execute(sa.text("INSERT INTO bench_jobs (payload) VALUES (:payload)"), rows)
    engine.dispose()
    return _drain(place, "bench.bare_jobs", bare_jobs.UNSETTLED, records, slots, loop)


def rowlock(place: Place, *, records: int, slots: int, loop: str, limits: str = "") -> Run:
    """Rowlock. `limits` as in `bench.program`."""
    app, noop = program.application(place.url, slots, limits)
    app.migrate()
    place.execute("DELETE FROM rowlock_job")
    some = random.Random(1)
    noop.enqueue_many([program.Input(n, some.randrange(1_000)) for n in range(records)])
    app.close()
    return enqueued(place, records=records, slots=slots, loop=loop, limits=limits)


def enqueued(place: Place, *, records: int, slots: int, loop: str, limits: str = "") -> Run:
    """Rowlock, on jobs of `bench.program` that are enqueued already."""
    unsettled = "SELECT count(*) FROM rowlock_job WHERE state IN ('pending', 'running')"
    return _drain(place, "bench.program", unsettled, records, slots, loop, limits)


def _drain(place: Place, module: str, unsettled: str, records: int, slots: int, loop: str, *more: str) -> Run:
    settle_down(place)
    command = [sys.executable, "-m", module, place.url, str(slots), loop, *more]
    return measured(command, place, unsettled, records)


def measured(command: list[str], place: Place, unsettled: str, records: int) -> Run:
    with tempfile.NamedTemporaryFile("r", suffix=".events") as events:
        env = {**os.environ, "BENCH_EVENTS": events.name, "BENCH_TARGET": str(records)}
        process = subprocess.Popen(command, env=env, stderr=subprocess.PIPE)
        try:
            begun = _until(process, Path(events.name), "first")
            cpu = cpu_s(process.pid)
            _until(process, Path(events.name), "all")
            engine = place.engine()
            with engine.connect() as conn:
                while conn.execute(sa.text(unsettled)).scalar_one():
                    time.sleep(0.01)
            ended = time.time()
            used = cpu_s(process.pid)
            engine.dispose()
        finally:
            process.kill()
            process.communicate()
    return Run(records / (ended - begun), None if cpu is None or used is None else (used - cpu) / records * 1e6)


def cpu_s(pid: int) -> float | None:
    """The CPU time of all threads so far, by Linux' scheduler; on a shared machine it scatters less than the clock."""
    try:
        return (
            sum(int((task / "schedstat").read_text().split()[0]) for task in Path(f"/proc/{pid}/task").iterdir()) / 1e9
        )
    except (OSError, ValueError):
        return None


def _until(process: subprocess.Popen[bytes], events: Path, event: str) -> float:
    """When the worker wrote this event down."""
    deadline = time.monotonic() + LIMIT_S
    while time.monotonic() < deadline:
        written = events.read_text().splitlines(keepends=True)
        seen = {line["ev"]: line["t"] for line in map(json.loads, filter(lambda line: line.endswith("\n"), written))}
        if event in seen:
            return float(seen[event])
        if process.poll() is not None:
            assert process.stderr is not None
            raise SystemExit(f"the worker ended early:\n{process.stderr.read().decode()}")
        time.sleep(0.005)
    raise SystemExit(f"the worker did not get through within {LIMIT_S} s")
