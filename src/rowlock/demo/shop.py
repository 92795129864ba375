"""The application of `rowlock demo --web`: a shop with steady traffic and typical faults."""

from __future__ import annotations

import asyncio
import time
from contextlib import closing
from random import SystemRandom

from rowlock import App, Backoff, BatchEnded, Context, Dead, JobGroup, SafeError, Signal

FIRST_ORDER = 4700
CUSTOMERS = ("ada", "bo", "chen", "dara", "emil", "farah", "gus")
VAT = {"DE": 19, "FR": 20, "NL": 21}
INCIDENTS = (
    "The carrier is down for one minute in three. Watch shop.book_shipping fail and recover in Charts.",
    "Some invoices are dead. Find the line of code that raised the error.",
    "Some newsletters never start, because their queue's name has a typo.",
    "A deploy changed the signature of shop.refund, and older jobs are blocked.",
    "A shop.sync_stock job hangs with its lock. Cancel it, and the others run.",
    "A customer asks about order 4750. Search for it.",
    "One shop.fulfil has undone its steps. The other waits for your approval: find it under Workflows.",
)

jobs = JobGroup()
approval = Signal[bool]("approval")
_random = SystemRandom()
_started = time.monotonic()


async def _work(seconds: float) -> None:
    await asyncio.sleep(seconds * _random.uniform(0.3, 2))


@jobs.job(name="shop.charge", queue="billing", max_attempts=5, timeout=30, keep_result="1h")
async def charge(order: int, cents: int) -> str:
    """Charge a card. It sometimes needs a second attempt."""
    await _work(0.2)
    if _random.random() < 0.05:
        raise TimeoutError("the bank didn't respond")
    return f"charged {cents} cents for order {order}"


@jobs.job(name="shop.send_invoice", queue="mail", max_attempts=2, timeout=30, limit="mail", keep_result="1h")
async def send_invoice(order: int, email: str, country: str) -> str:
    """Send an invoice. It fails for a country without a VAT rate."""
    await _work(0.1)
    return f"sent invoice {order} with {VAT[country]}% VAT to {email}"


@jobs.job(name="shop.book_shipping", max_attempts=12, timeout=30, backoff=Backoff(10, 60), limit="carrier")
async def book_shipping(order: int) -> None:
    """Call a carrier that has regular outages."""
    await _work(0.2)
    if (time.monotonic() - _started) % 180 < 60:
        raise SafeError(f"503 from carrier.example for order {order}")


@jobs.job(name="shop.sync_stock", queue="stock", max_attempts=3, timeout=3600, lock="warehouse:{warehouse}")
async def sync_stock(ctx: Context, warehouse: str, *, full: bool = False) -> None:
    """Update a warehouse's stock. A full sync hangs."""
    ctx.progress(1, 3, note=f"waiting for {warehouse}")
    await (asyncio.Event().wait() if full else _work(0.5))


@jobs.job(name="shop.refund", queue="billing", max_attempts=3, timeout=30)
def refund(order: int, cents: int) -> None:
    """Refund an order. The previous release had no `cents`."""


@jobs.job(name="shop.fulfil", max_attempts=3, timeout=30)
async def fulfil(ctx: Context, order: int, cents: int, country: str) -> None:
    """Reserve, charge and ship a large order. It is undone if it can't be delivered, or isn't approved."""
    await ctx.aadd_compensation("restock", sync_stock.prepare("lyon"))
    await ctx.astep("reserve", _work, 0.5)
    await ctx.aadd_compensation("refund", refund.prepare(order, cents))
    await ctx.astep("charge", _work, 0.5)
    if country not in VAT:
        raise Dead(f"no carrier delivers to {country}")
    if not await ctx.await_signal("approval", approval, timeout="3d"):
        raise Dead("the order wasn't approved")
    await ctx.apoint_of_no_return()
    await ctx.astep("ship", _work, 0.5)


@jobs.job(name="shop.resize_photo", queue="media", max_attempts=3, timeout=60)
async def resize_photo(ctx: Context, photo: int) -> None:
    """Resize a photo, and report the progress."""
    for size in range(4):
        ctx.progress(size, 4, note=f"photo {photo}")
        await _work(1)


@jobs.job(name="shop.publish_catalog", queue="media", max_attempts=3, timeout=30)
def publish_catalog(batch: BatchEnded) -> None:
    """Publish the catalog when all its photos are resized."""


@jobs.job(name="shop.expire_carts", max_attempts=3, timeout=30, schedule="* * * * *")
async def expire_carts() -> None:
    """Delete abandoned carts."""
    await _work(1)


def create_app(url: str) -> App:
    """Return the shop. Its dashboard listens on a free port."""
    settings = {"web": {"port": 0}, "job": {"unknown_ms": 0}, "runtime": {"shutdown_ms": 1_000}}
    app = App(url, settings=settings, errors="full", include=[jobs])
    app.limit("carrier", concurrency=3)
    app.limit("mail", rate=300, every="1m")
    return app


def seed_incidents(url: str) -> None:
    """Enqueue a job that hangs, two workflows, and the jobs that the shop's previous release left behind."""
    sync_stock.enqueue("hamburg", full=True)
    fulfil.enqueue(FIRST_ORDER - 5, 250_000, "DE")
    fulfil.enqueue(FIRST_ORDER - 6, 180_000, "CH")
    with closing(App(url, settings={})) as previous:

        @previous.job(name="shop.refund", queue="billing", max_attempts=3, timeout=30)
        def old_refund(order: int) -> None: ...

        old_refund.enqueue_many(range(FIRST_ORDER - 4, FIRST_ORDER))

        @previous.job(name="shop.send_newsletter", queue="mial", max_attempts=3, timeout=30)
        def old_newsletter(email: str) -> None: ...

        old_newsletter.enqueue_many([f"{name}@example.com" for name in CUSTOMERS])


@jobs.job(name="shop.send_newsletter", queue="mail", max_attempts=3, timeout=30)
def send_newsletter(email: str) -> None:
    """Send a newsletter. The previous release misspelled its queue."""


def place_order(app: App, order: int) -> None:
    """Enqueue the jobs of one order, and now and then other work."""
    email = f"{_random.choice(CUSTOMERS)}@example.com"
    country = "CH" if order % 25 == 0 else _random.choice(list(VAT))
    charge.using(key=f"charge:{order}").enqueue(order, _random.randrange(500, 20_000))
    send_invoice.using(key=f"invoice:{order}").enqueue(order, email, country)
    book_shipping.enqueue(order)
    if order % 10 == 0:
        sync_stock.enqueue("hamburg" if order % 20 else "lyon")
        send_newsletter.using(delay=600).enqueue(email)
    if order % 100 == 0:
        with app.batch(then=publish_catalog) as batch:
            resize_photo.enqueue_many(range(order, order + 30), batch=batch)
