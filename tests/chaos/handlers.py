"""The handlers of the workload.

Each job or row carries an `item`, a unique name that its producer chose. Each call of a handler is an *execution*
with a unique id. The handler logs that id, and stores it as its result or its transactional effect.

A job's `script` says what each attempt does. Attempts after its end return.

fail      raise ConnectionError         bug        raise KeyError
retry     raise Retry(delay=WAIT)       snooze     raise Snooze(WAIT), but only once
dead      raise Dead                    dead-once  the same, but only once, so that a replay succeeds
hang      run for `seconds`, which the job's other attempts then don't
"""

import asyncio
import os
import secrets
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any

from chaos import aims
from chaos.config import LEASE, PADDING, SCHEDULES, WAIT, Config
from chaos.effects import EffectsLog
from chaos.tables import Effect, effects
from rowlock import BatchEnded, Context, Dead, Retry, Snooze
from rowlock.errors import Stopped
lazy from chaos.workload import from_environment

Script = tuple[str, ...]
_OUTCOMES = {Retry: "retry", Snooze: "snooze", Dead: "dead", asyncio.CancelledError: "stopped", Stopped: "snooze"}


class PlannedFailure(ConnectionError): ...


class PlannedBug(KeyError): ...


@cache
def log() -> EffectsLog:
    return EffectsLog(Path(Config.current().folder))


def worker_pid() -> int:
    return int(os.environ["CHAOS_WORKER"])


@contextmanager
def execution(ctx: Context, item: str | None, **fields: Any) -> Iterator[str]:
    """Log the start and the end of a handler, and yield the execution's id."""
    id, outcome = secrets.token_hex(8), "returned"
    fields |= {"name": ctx.job, "job_id": ctx.id, "attempt": ctx.attempt, "schema": ctx.schema, "queue": ctx.queue}
    fields |= {"key": ctx.key, "header": ctx.headers.get("item"), "run_at": ctx.run_at.timestamp()}
    log().write("start", id=id, worker=worker_pid(), item=item, **fields)
    try:
        yield id
    except BaseException as error:
        outcome = {**_OUTCOMES, PlannedFailure: "fail", PlannedBug: "bug"}.get(type(error), "error")
        raise
    finally:
        log().write("end", id=id, outcome=outcome)


def _step(ctx: Context, script: Script) -> str | None:
    return script[ctx.attempt - 1] if ctx.attempt <= len(script) else None


def _duration(ctx: Context, script: Script, seconds: float) -> float:
    return 0 if "hang" in script and _step(ctx, script) != "hang" else seconds


def _is_first_time(item: str) -> bool:
    path = Path(Config.current().folder, "effects", f"{item}.once")
    first = not path.exists()
    path.touch()
    return first


def _follow(ctx: Context, item: str, script: Script) -> None:
    step = _step(ctx, script)
    if step == "fail":
        raise PlannedFailure
    if step == "bug":
        raise PlannedBug
    if step == "retry":
        raise Retry(delay=WAIT)
    if step == "snooze" and _is_first_time(item):
        raise Snooze(WAIT)
    if step == "dead" or (step == "dead-once" and _is_first_time(item)):
        raise Dead("a planned rejection")


def work(ctx: Context, item: str, seconds: float = 0, script: Script = (), account: int = 0) -> str:
    with execution(ctx, item) as id:
        time.sleep(_duration(ctx, script, seconds))
        if not script and ctx.id % 2:  # the others finish during a shutdown, or after a cancel
            ctx.raise_if_stopping()
        _follow(ctx, item, script)
        return id


async def awork(ctx: Context, item: str, seconds: float = 0, script: Script = (), account: int = 0) -> str:
    with execution(ctx, item) as id:
        await asyncio.sleep(_duration(ctx, script, seconds))
        _follow(ctx, item, script)
        return id


async def large(ctx: Context, item: str, seconds: float = 0) -> str:
    return await awork(ctx, item, seconds) + PADDING


def write(ctx: Context, item: str, seconds: float = 0, script: Script = ()) -> None:
    aims.handler.set(ctx.job)
    with execution(ctx, item) as id:
        if ctx.id % 2:
            ctx.connection.execute(effects.insert(), {"execution": id, "item": item})
        else:
            ctx.session.add(Effect(id, item))  # Rowlock must flush it
        time.sleep(seconds)
        if not script:
            ctx.raise_if_stopping()  # the write must be rolled back
        _follow(ctx, item, script)


async def awrite(ctx: Context, item: str, seconds: float = 0, script: Script = ()) -> None:
    aims.handler.set(ctx.job)
    with execution(ctx, item) as id:
        await ctx.aconnection.execute(effects.insert(), {"execution": id, "item": item})
        await asyncio.sleep(_duration(ctx, script, seconds))
        _follow(ctx, item, script)


def add_child(ctx: Context, item: str, child: str, script: Script = ()) -> None:
    with execution(ctx, item) as id:
        from_environment().declared_jobs["result.async"].using(batch=ctx.batch).enqueue(child, seconds=0.5)
        ctx.connection.execute(effects.insert(), {"execution": id, "item": item})
        _follow(ctx, item, script)


def callback(ctx: Context, ended: BatchEnded, item: str) -> None:
    counts = {"succeeded": ended.succeeded, "dead": ended.dead, "cancelled": ended.cancelled, "purged": ended.purged}
    with execution(ctx, item, counts=counts) as id:
        ctx.connection.execute(effects.insert(), {"execution": id, "item": item})


async def tick(ctx: Context) -> None:
    with execution(ctx, None):
        await asyncio.sleep(2.2 if SCHEDULES[ctx.job]["overlap"] == "skip" else 0)


async def run_time_tick(ctx: Context, schedule: str, version: int) -> None:
    with execution(ctx, None):
        pass


def old_signature(ctx: Context, item: str) -> None:
    work(ctx, item)


def _row_script(item: str) -> Script:
    """Return the script of a row, which has only its item to say it."""
    return {"fail": ("fail",), "poison": ("fail",) * 100}.get(item.partition(":")[2], ())


def write_row(item: str, ctx: Context) -> None:
    write(ctx, item, Config.current().transaction_seconds / 2, _row_script(item))


async def read_row(item: str, ctx: Context) -> None:
    await awork(ctx, item, 1.5 * LEASE if item.endswith(":long") else 0.1, _row_script(item))
