"""Raise an exception at each point of a call at which Python can run a signal's handler, and then enqueue a job.

Usage: python -m support.interrupt_sweep URL CALL, where CALL is a key of `Shop.calls`. It prints a JSON report.
It runs in a process of its own, because such exceptions leak connections, locks and coroutines.

The points are a function's entry, and the return from a C function. A point is known by its whole stack.
The lines of the drivers and of the event loop are left out.
"""

import asyncio
import dis
import gc
import json
import logging
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from types import CodeType, FrameType
from typing import Any
from uuid import uuid4

from rowlock import App, BatchEnded, Enqueued
from rowlock.errors import NotFound

Point = tuple[tuple[CodeType, int], ...]
"""The code and the instruction of each frame, the innermost first."""

LEFT_OUT = ("psycopg", "asyncpg", "pymysql", "asyncmy", "aiosqlite", "asyncio", "selectors")
AFTER_AWAIT = 2
"""From this argument on, RESUME continues after an `await`, and doesn't check for signals."""
HANG_S = 8


class SoftLimitError(Exception):
    """A signal handler's plain exception, like Celery's."""


class Shop:
    """A program that keeps one event loop for its async calls."""

    def __init__(self, url: str, call: str) -> None:
        # A few points lose a place in the pool.
        app = self.app = App(url, settings={"database": {"default": {"pool": 50}}})
        mail = self.mail = app.job(name="mail", max_attempts=1, timeout=5)(send_mail)
        self.then = app.job(name="then", max_attempts=1, timeout=5)(report)
        self.calls: dict[str, Callable[[], Any]] = {
            "enqueue": lambda: mail.using(key=uuid4().hex).enqueue(1),
            "aenqueue": lambda: mail.using(key=uuid4().hex).aenqueue(1),
            "enqueue_many": lambda: mail.enqueue_many([1, 2]),
            "aenqueue_many": lambda: mail.aenqueue_many([1, 2]),
            "batch": self.batch,
            "abatch": self.abatch,
            "pause": lambda: app.queues.pause("mails"),
            "apause": lambda: app.queues.apause("mails"),
        }
        self.call = self.calls[call]
        self.loop = asyncio.new_event_loop() if call.startswith("a") else None
        self.run(self.call)  # a first call takes other paths

    def batch(self) -> Enqueued:
        with self.app.batch(then=self.then) as batch:
            return self.mail.using(batch=batch).enqueue(1)

    async def abatch(self) -> Enqueued:
        async with self.app.batch(then=self.then) as batch:
            return await self.mail.using(batch=batch).aenqueue(1)

    def enqueue(self) -> Any:
        return self.mail.aenqueue(3) if self.loop else self.mail.enqueue(3)

    def run(self, call: Callable[[], Any], visit: Callable[[FrameType], object] | None = None) -> Any:
        """Make a call, and pass each of its points to `visit`, which may raise."""
        task = None

        def profile(frame: FrameType, event: str, _argument: object) -> None:
            if checks_signals(frame, event) and (self.loop is None or asyncio.current_task(self.loop) is task):
                visit(frame)

        def swept() -> Any:
            try:
                sys.setprofile(visit and profile)
                return call()
            finally:
                sys.setprofile(None)

        async def aswept() -> Any:
            nonlocal task
            task = asyncio.current_task()
            async with asyncio.timeout(HANG_S):
                try:
                    sys.setprofile(visit and profile)
                    return await call()
                finally:
                    sys.setprofile(None)

        return self.loop.run_until_complete(aswept()) if self.loop else swept()


def send_mail(number: int) -> None: ...


def report(batch: BatchEnded) -> None: ...


def checks_signals(frame: FrameType, event: str) -> bool:
    code = frame.f_code.co_code
    if event == "c_return":  # Python runs no handler between a C function's `__enter__` and its `with` block
        return code[frame.f_lasti - 2] != dis.opmap["LOAD_SPECIAL"]
    if event != "call":
        return False
    opcode, argument = code[frame.f_lasti : frame.f_lasti + 2] or (0, 0)
    return opcode == dis.opmap["RESUME"] and argument & 3 < AFTER_AWAIT


def point_of(frame: FrameType | None) -> Point:
    """Return the stack inside the call, or nothing if the point is left out."""
    stack = []
    while frame is not None and frame.f_globals is not globals():
        if frame.f_globals.get("__name__", "").startswith(LEFT_OUT):
            return ()
        stack.append((frame.f_code, frame.f_lasti))
        frame = frame.f_back
    return tuple(stack)


def points_of_call(shop: Shop) -> dict[Point, None]:
    points: dict[Point, None] = {}
    shop.run(shop.call, lambda frame: points.setdefault(point_of(frame)))
    return points


def interrupt(shop: Shop, point: Point) -> bool:
    """Make the call, and raise at the point. Return whether the call has got there."""
    code, instruction = point[0]
    was_reached = False

    def visit(frame: FrameType) -> None:
        nonlocal was_reached
        if frame.f_code is code and frame.f_lasti == instruction and point_of(frame) == point:
            was_reached = True
            raise SoftLimitError

    with suppress(Exception):
        shop.run(shop.call, visit)
    gc.collect()  # this ends a `with` block whose `__exit__` Python has skipped
    return was_reached


def sweep(url: str, call: str) -> dict[str, Any]:
    """Return the counts of points, and the stacks after which the next job was lost, or a next call failed."""
    observer = App(url)
    shop = Shop(url, call)
    usual = points_of_call(shop)  # a single call can include occasional work, such as a check of its connection
    points = [point for point in points_of_call(shop) if point and point in usual]
    gc.freeze()
    found: dict[str, Any] = {"points": len(points), "reached": 0, "lost": [], "failed": []}
    for point in points:
        found["reached"] += interrupt(shop, point)
        try:
            observer.jobs.get(shop.run(shop.enqueue).id)
            if isinstance(again := shop.run(shop.call), Enqueued):  # a batch has a connection of another pool
                observer.jobs.get(again.id)
        except Exception as error:
            found["lost" if isinstance(error, NotFound) else "failed"].append([code.co_qualname for code, _ in point])
        else:
            continue
        shop = restart(shop, url, call)
    return found


def restart(shop: Shop, url: str, call: str) -> Shop:
    """Replace a damaged program, so that one point isn't reported for all that follow."""
    with suppress(Exception):
        shop.run(shop.app.aclose if shop.loop else shop.app.close)
    gc.collect()
    return Shop(url, call)


if __name__ == "__main__":
    logging.disable(logging.CRITICAL)
    sys.unraisablehook = lambda _: None
    print(json.dumps(sweep(*sys.argv[1:])), flush=True)
    os._exit(0)  # a lock that an exception has left taken would block the cleanup
