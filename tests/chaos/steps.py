"""The handlers of jobs with steps.

An order has a call, a transaction, three children, two signals and a sleep. A shipment is cancelled among its children.
"""

import secrets
import time
from contextlib import suppress
from typing import Any

from chaos import aims
from chaos.config import WAIT
from chaos.handlers import log
from chaos.tables import effects
from rowlock import Context, Signal
from rowlock.errors import NotFound
lazy from chaos.workload import from_environment

approval = Signal[str]("approval")


def _job(name: str) -> Any:
    return from_environment().declared_jobs[f"steps.{name}"]


def _call(item: str, attempt_start: float) -> str:
    log().write("step_call", item=item, attempt_start=attempt_start)
    return secrets.token_hex(8)


def _book(ctx: Context, item: str) -> None:
    ctx.connection.execute(effects.insert(), {"execution": secrets.token_hex(8), "item": item})
    for value, delay in (("early", 0), ("late", 2)):
        _job("sender").using(delay=delay).enqueue(item, ctx.id, value)


def order(ctx: Context, item: str) -> list[str]:
    value = ctx.step("call", _call, item, time.monotonic())
    log().write("step_result", item=item, value=value)
    aims.step.set("book")
    ctx.transaction("book", _book, ctx, item)
    aims.step.set("parts")
    parts = ctx.children("parts", [_job("part").prepare(item, number) for number in range(3)])
    aims.step.set(None)
    signals = [ctx.wait_signal(f"signal {number}", approval, timeout="30d") for number in range(2)]
    log().write("step_sleep", item=item)
    ctx.sleep("rest", WAIT)
    log().write("step_awake", item=item)
    return [value, *parts, *sorted(signals)]


async def part(item: str, number: int) -> str:
    return str(number)


def shipment(ctx: Context, item: str, depth: int = 1) -> None:
    """Start children and grandchildren that become due one after the other, so that some do just after a cancel."""
    parcels = [_job("parcel").using(delay=0.8 + number / 5).prepare(item) for number in range(6)]
    ctx.children("parcels", [*parcels, _job("shipment").prepare(item, depth - 1)] if depth else parcels)


async def parcel(item: str) -> None: ...


def sender(item: str, order_id: int, value: str) -> None:
    with suppress(NotFound):  # an earlier attempt has sent it, and the order has ended
        for _ in range(2):
            _job("order").signal(approval, value, id=order_id, dedupe=value)
