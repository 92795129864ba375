"""The program under measurement: one no-op job. `python -m bench.program URL SLOTS LOOP` works until it is killed.

A fourth word gives the job a limit that is never reached ("limit"), or one of 1,000 locks ("locks").
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
import time
from collections.abc import Coroutine
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from rowlock import App, Job

EVENTS = os.environ.get("BENCH_EVENTS", os.devnull)
TARGET = int(os.environ.get("BENCH_TARGET", "0"))


@dataclass(frozen=True)
class Input:
    n: int
    lock: int = 0


class Calls:
    """Counts handler calls; writes down the first and the last."""

    count = 0

    @classmethod
    def one(cls) -> None:
        cls.count += 1
        if cls.count == 1:
            emit("first")
        if cls.count == TARGET:
            emit("all")


def emit(event: str) -> None:
    with Path(EVENTS).open("a", encoding="utf-8") as file:
        file.write(json.dumps({"ev": event, "t": time.time()}) + "\n")


async def handler(input: Input) -> None:
    Calls.one()


LIMITS: dict[str, Any] = {"": {}, "limit": {"limit": "never"}, "locks": {"lock": "lock:{lock}"}}


def application(url: str, slots: int = 100, limits: str = "") -> tuple[App, Job[Input, Any]]:
    """An application of its own on this database, and its one job."""
    app = App(settings={"database": {"default": {"url": url}}, "job": {"queues": {"bench": slots}}})
    app.limit("never", concurrency=10_000)
    return app, app.job(max_attempts=5, timeout=30, name="noop", queue="bench", **LIMITS[limits])(handler)


async def work(url: str, slots: int, limits: str = "") -> None:
    app, _ = application(url, slots, limits)
    async with app.worker():
        await asyncio.Event().wait()


def run(work: Coroutine[Any, Any, None], loop: str) -> None:
    if loop == "uvloop":
        import uvloop

        uvloop.run(work)
    else:
        asyncio.run(work)


if __name__ == "__main__":
    run(work(sys.argv[1], int(sys.argv[2]), *sys.argv[4:]), sys.argv[3])
