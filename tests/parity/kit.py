"""What scenarios and their tasks use."""

import json
import os
import signal
import subprocess
import sys
import sysconfig
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import psutil

from parity.program import FOLDER

PATIENCE_S = 60
_ALIKE = sentinel("_ALIKE")
_CELERY = f"{sysconfig.get_path('scripts')}/celery"  # SIGHUP can't restart `python -m celery`


@dataclass(frozen=True)
class Scenario:
    run: Callable[[], object]
    on_redis: object
    on_rowlock: object
    own_worker: bool


SCENARIOS: dict[str, Scenario] = {}
proxy: Any = None
"""In a scenario with `server=True`, the `support.proxy.Proxy` through which all processes reach the database."""


def scenario(
    expected: object,
    *,
    on_rowlock: object = _ALIKE,
    own_worker: bool = False,
    server: bool = False,
    sqlite: bool = False,
    slow: bool = False,
) -> Callable[[Callable[[], object]], None]:
    """Declare a scenario, which returns what it saw as JSON values. Write the last four options as literals.

    Args:
        expected: What it must return on both brokers.
        on_rowlock: What it must return on Rowlock instead, if that difference is intended.
        own_worker: It calls `start_worker`. Otherwise a shared worker runs, with the pool prefork and two slots.
        server: It needs a database server, so it doesn't run on SQLite.
        sqlite: It runs only on SQLite.
        slow: It runs only in the suite `slow`.
    """

    def declare(run: Callable[[], object]) -> None:
        assert on_rowlock is _ALIKE or run.__module__.endswith("differences"), "list this among the differences"
        assert run.__name__ not in SCENARIOS, f"two scenarios are named {run.__name__}"
        SCENARIOS[run.__name__] = Scenario(run, expected, expected if on_rowlock is _ALIKE else on_rowlock, own_worker)

    return declare


def note(line: object) -> None:
    """Leave a line for `notes`, from any process."""
    with (FOLDER / "notes").open("a") as file:
        file.write(f"{line}\n")


def notes() -> list[str]:
    """Return the lines of this scenario."""
    return (FOLDER / "notes").read_text().splitlines()


def until(test: Callable[[], Any], seconds: float = PATIENCE_S) -> Any:
    """Wait until `test` returns something true, or the time is up. Return its last answer."""
    end = time.monotonic() + seconds
    while not (answer := test()) and time.monotonic() < end:
        time.sleep(0.05)
    return answer


def noted(line: str) -> bool:
    """Wait for a line, and return whether it came. A task can wait for its scenario with this."""
    return until(lambda: line in notes())


def outcome(result: Any) -> object:
    """Wait for a task. Return its value, the name of its exception, or the state in which it is stuck."""
    if not until(result.ready):
        return result.state
    return result.result if result.successful() else type(result.result).__name__


class Process:
    """A `celery` command of the program, with its children."""

    def __init__(self, *arguments: str, conf: dict[str, Any] | None = None, **environment: str) -> None:
        self._log = FOLDER / f"{arguments[0]}-{time.monotonic_ns()}.log"
        with self._log.open("w") as log:
            self.process = subprocess.Popen(
                [sys.executable, "-u", _CELERY, "-A", "parity.program:celery", *arguments, "--loglevel=info"],
                env=os.environ | environment | {"PARITY_CONF": json.dumps(conf or {})},
                cwd=FOLDER,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        running.append(self)

    @property
    def log(self) -> str:
        return self._log.read_text()

    def kill(self) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()
        # The children share the worker's sockets. Until the last has ended, Redis can still send a task there.
        assert until(lambda: not _group_lives(self.process.pid)), "the children didn't end"


def _group_lives(group: int) -> bool:
    for process in psutil.process_iter():
        with suppress(ProcessLookupError, psutil.NoSuchProcess):
            if os.getpgid(process.pid) == group and process.status() != psutil.STATUS_ZOMBIE:
                return True
    return False


running: list[Process] = []
"""The processes of this scenario. The first is its worker."""


def start_worker(*options: str, conf: dict[str, Any] | None = None, **environment: str) -> Process:
    """Start `celery worker` with more options, Celery settings and environment variables. Wait until it is ready."""
    quick = "--concurrency=2", "--without-mingle", "--without-gossip"
    worker = Process("worker", *quick, *options, conf=conf, **environment)
    ready = FOLDER / f"ready-{worker.process.pid}"
    until(lambda: ready.exists() or worker.process.poll() is not None, 2 * PATIENCE_S)
    assert ready.exists(), "the worker didn't start"
    return worker
