"""How fast one worker process empties a queue of no-op records.

The clock runs from the first handler call to the moment when no row is unsettled, seen from outside.
"""

import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

import sqlalchemy as sa

from bench.places import Place, settle_down

LIMIT_S = 300


class Run(NamedTuple):
    """Records a second, and microseconds of the worker's own CPU a record (None where that can not be read)."""

    rate: float
    cpu_us: float | None


def enqueued(place: Place, *, records: int, slots: int) -> Run:
    """Run the jobs of `bench.program` that are enqueued already."""
    settle_down(place)
    command = [sys.executable, "-m", "bench.program", place.url, str(slots)]
    unsettled = "SELECT count(*) FROM rowlock_job WHERE state IN ('pending', 'running')"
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
    except OSError, ValueError:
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
