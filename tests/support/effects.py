"""A log of handlers' side effects, and breakpoints at which handlers wait for the test.

The log is a file of JSON lines, so it survives kills, rollbacks and outages.
Workers write it and the test reads it.
"""

import asyncio
import json
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

lazy import sqlalchemy as sa

FILE = "ROWLOCK_TEST_EFFECTS"
_PAUSE = 0.01


class Effect(NamedTuple):
    """One line: `what` happened in attempt `attempt` of `record`, in process `pid`, at `at` (seconds since 1970)."""

    what: str
    record: int | None
    job: str | None
    attempt: int | None
    pid: int
    at: float


def _append(path: str, line: str) -> None:
    """Append in one system call. A database would take a lock, and a process that a test freezes would keep it."""
    with Path(path).open("ab", buffering=0) as file:
        file.write(f"\n{line}\n".encode())


def create(path: Path) -> None:
    """Create the file and export its path to child processes."""
    os.environ[FILE] = str(path)
    path.touch()
    Path(f"{path}.released").touch()


# --- in a handler --------------------------------------------------------------------------------------------


def note(what: str, ctx: Any = None) -> None:
    """Append an effect, with the job id and attempt if a context is given."""
    row = (str(what), getattr(ctx, "id", None), getattr(ctx, "job", None), getattr(ctx, "attempt", None), os.getpid())
    _append(os.environ[FILE], json.dumps([*row, time.time()]))


def hold(point: str, ctx: Any = None) -> None:
    """Record that this breakpoint was reached, and wait until the test releases it."""
    note(point, ctx)
    while not _released(point):
        time.sleep(_PAUSE)


async def ahold(point: str, ctx: Any = None) -> None:
    """`hold` for a handler on the event loop."""
    note(point, ctx)
    while not _released(point):
        await asyncio.sleep(_PAUSE)


def _released(point: str) -> bool:
    return point in Path(f"{os.environ[FILE]}.released").read_text(encoding="utf-8").splitlines()


# --- in the test ---------------------------------------------------------------------------------------------


def effects(what: str | None = None, record: int | None = None) -> list[Effect]:
    """Return the effects so far in order, optionally only those of one kind or one record."""
    lines = Path(os.environ[FILE]).read_text(encoding="utf-8").splitlines()
    complete = ",".join(line for line in lines if line.endswith("]"))
    found = [Effect(*row) for row in json.loads(f"[{complete}]")]
    return [one for one in found if what in (None, one.what) and record in (None, one.record)]


def release(point: str) -> None:
    """Release all current and future waiters at this breakpoint."""
    _append(f"{os.environ[FILE]}.released", point)


def listen(name: str, listener: Callable[..., object]) -> None:
    """Listen on every engine in a worker process. Do nothing in the test process."""
    if sys.argv[1:2] == ["run"]:
        sa.event.listen(sa.Engine, name, listener)
