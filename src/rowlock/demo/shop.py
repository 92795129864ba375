"""The application of `rowlock demo --web`: a shop with jobs, workflows, a batch and a schedule."""

import asyncio
from collections.abc import Awaitable, Callable
from random import SystemRandom

from rowlock import App, Backoff, BatchEnded, Context, Dead, JobGroup, Signal

jobs = JobGroup()
approval = Signal[bool]("approval")
random = SystemRandom()


class World:
    """What the jobs depend on outside of the shop. The sample history changes it."""

    carrier_is_down = False
    sleep: Callable[[float], Awaitable[None]] = asyncio.sleep


async def _work(seconds: float) -> None:
    await World.sleep(seconds * random.uniform(0.5, 1.5))


async def _call_carrier() -> None:
    await _work(0.5)
    if World.carrier_is_down:
        raise ConnectionError("503 from carrier.example")


@jobs.job(name="shop.send_invoice", queue="mail", max_attempts=5, timeout=30, limit="mail", keep_result="1d")
async def send_invoice(order: int) -> str:
    """Send an invoice."""
    await _work(0.2)
    return f"sent invoice {order}"


@jobs.job(name="shop.book_shipping", max_attempts=3, timeout=30, backoff=Backoff(60, 300), limit="carrier")
async def book_shipping(order: int) -> None:
    """Book a parcel with the carrier."""
    await _call_carrier()


@jobs.job(name="shop.refund", queue="billing", max_attempts=3, timeout=30)
async def refund(order: int) -> None:
    """Refund an order."""
    await _work(1)


@jobs.job(name="shop.restock", max_attempts=3, timeout=30, lock="warehouse")
async def restock(order: int) -> None:
    """Put an order's goods back on the shelf."""
    await _work(8)


@jobs.job(name="shop.fulfil", max_attempts=3, timeout=30)
async def fulfil(ctx: Context, order: int) -> None:
    """Reserve, charge and ship a large order. It is undone if it is cancelled, or isn't approved."""
    await ctx.aadd_compensation("restock", restock.prepare(order))
    await ctx.astep("reserve", _work, 0.5)
    await ctx.aadd_compensation("refund", refund.prepare(order))
    await ctx.astep("charge", _work, 1)
    if not await ctx.await_signal("approval", approval, timeout="3d"):
        raise Dead("the order wasn't approved")
    await ctx.asleep("packing", "5m")
    await ctx.apoint_of_no_return()
    await ctx.astep("ship", _call_carrier)


@jobs.job(name="shop.onboard", queue="mail", max_attempts=3, timeout=30)
async def onboard(ctx: Context, customer: int) -> None:
    """Send a new customer three emails."""
    await ctx.astep("welcome", _work, 0.2)
    await ctx.asleep("first day", "12h")
    await ctx.astep("tips", _work, 0.2)
    await ctx.asleep("first week", "6d")
    await ctx.astep("voucher", _work, 0.2)


@jobs.job(name="shop.resize_photo", queue="media", max_attempts=3, timeout=60)
async def resize_photo(ctx: Context, photo: int) -> None:
    """Resize a photo, and report the progress."""
    for size in range(4):
        ctx.progress(size, 4, note=f"photo {photo}")
        await _work(1)


@jobs.job(name="shop.publish_catalog", queue="media", max_attempts=3, timeout=30)
def publish_catalog(batch: BatchEnded) -> None:
    """Publish the catalog when all its photos are resized."""


@jobs.job(name="shop.expire_carts", max_attempts=3, timeout=30, schedule="@hourly")
async def expire_carts() -> None:
    """Delete abandoned carts."""
    await _work(1)


def create_app(url: str) -> App:
    """Return the shop. Its dashboard listens on a free port."""
    app = App(url, settings={"web": {"port": 0}, "runtime": {"shutdown_ms": 1_000}}, errors="full", include=[jobs])
    app.limit("carrier", concurrency=3)
    app.limit("mail", rate=300, every="1m")
    return app


def place_order(order: int) -> None:
    """Enqueue the jobs of one order."""
    send_invoice.using(key=f"invoice:{order}").enqueue(order)
    book_shipping.using(key=f"parcel:{order}").enqueue(order)
