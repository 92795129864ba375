"""The Celery application of a run.

Each task has a name of its own, `WORKFLOW/PART`, as its first argument. Its results are files, which no fault reaches.
"""

import os
import time
from collections.abc import Callable
from functools import cache
from pathlib import Path
from random import Random, uniform
from typing import Any

from celery import Celery, chord, signals
from celery.backends.base import Backend
from celery.backends.filesystem import FilesystemBackend

from chaos.config import LEASE, Config
from chaos.effects import EffectsLog
from rowlock import App
from rowlock.celery import attach

SLOTS = 3
LONG = 4 * LEASE
"""The seconds that one try in 50 takes. That is two leases."""
config = Config.current()


class Results(FilesystemBackend):
    """A result backend whose files survive a kill during a write. Chords poll it, as they poll a database."""

    apply_chord, on_chord_part_return = Backend.apply_chord, Backend.on_chord_part_return

    def set(self, key: bytes, value: str) -> None:
        super().set(partial := b"partial-%d" % os.getpid(), value)
        os.replace(self._filename(partial), self._filename(key))  # noqa: PTH105 - the paths are bytes


app = App(
    config.database(),
    settings={
        "runtime": {"mode": "worker"},
        "database": {"default": config.settings},
        "job": {"lease_ms": int(LEASE * 2_000), "poll_ms": 100},
    },
)
celery = Celery("chaos", backend=f"{__name__}:Results+file://{config.folder}/results", fixups=[])
celery.conf.update(worker_concurrency=SLOTS, worker_max_tasks_per_child=8, result_chord_retry_interval=0.5)
attach(celery, app)


@cache
def _log(_pid: int) -> EffectsLog:
    return EffectsLog(Path(config.folder))


def log(event: str, **fields: Any) -> None:
    _log(os.getpid()).write(event, host=config.host, pid=os.getpid(), **fields)


signals.worker_ready.connect(lambda **_: log("ready"), weak=False)


def work(self: Any, name: str, failures: int = 0) -> None:
    """Take a moment, and fail the first `failures` tries."""
    about = {"name": name, "retries": self.request.retries}
    seconds = LONG if uniform(0, 50) < 1 else uniform(0, 0.4)
    log("start", acks_late=self.acks_late, seconds=seconds, **about)
    time.sleep(seconds)
    log("end", **about)
    if self.request.retries < failures:
        raise ConnectionError


def _task(name: str, **options: Any) -> Any:
    retry = {"autoretry_for": (ConnectionError,), "default_retry_delay": 0.3, "max_retries": 2}
    return celery.task(name=name, bind=True, **retry, **options)(work)


TASKS = [_task("early"), _task("late", acks_late=True), _task("again", acks_late=True, reject_on_worker_lost=True)]


def workflow(name: str, random: Random) -> tuple[Callable[[], object], dict[str, list[str]], dict[str, int]]:
    """Return the function that sends a workflow, the tasks that each task waits for, and how often each must fail."""
    after: dict[str, list[str]] = {}
    failures: dict[str, int] = {}

    def part(*earlier: Any) -> Any:
        own = f"{name}/{len(after)}"
        after[own], failures[own] = [each.args[0] for each in earlier], random.choice([0, 0, 0, 1, 2])
        return random.choice(TASKS).si(own, failures[own]).set(task_id=own.replace("/", "-"))

    match random.choice(["task", "chain", "chord", "callback"]):
        case "task":
            canvas = part()
        case "chain":
            canvas = (first := part()) | (second := part(first)) | part(second)
        case "chord":
            canvas = chord(members := [part() for _ in range(3)], part(*members))
        case _:
            (canvas := part()).link(part(canvas))
    return canvas.apply_async, after, failures
