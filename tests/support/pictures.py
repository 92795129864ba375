"""Take the pictures of the dashboard that README.md and dashboard.md show: `make pictures`.

A small shop runs for some seconds with a partner that doesn't answer, so all that the pictures show has happened. Only
the history of a day is made up. `make pictures ONLY=dashboard ARGS=FOLDER` takes every page in three widths,
light and dark, with and without data, to look at after a change.
"""

from __future__ import annotations

import asyncio
import logging
import re
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from math import sin
from pathlib import Path
from typing import Any

from rowlock import Access, App, Backoff, BatchEnded, Context, Dead, SafeError, Signal
from rowlock.store.history import MINUTE, QUARTER, add
from support.browser import browser, served
from support.counters import timed
from support.waiting import wait_until

ROOT = Path(__file__).parents[2]
ASSETS = ROOT / "docs" / "assets"
PAGES = (
    "",
    "jobs",
    "jobs?state=dead",
    "failures",
    "jobs?search=partner+771",
    "workflows",
    "charts",
    "charts?job=shop.call_partner",
    "batches",
    "batches/1",
    "queues",
    "schedules",
    "limits",
    "workers",
    "audit",
    "change?action=replay&state=dead",
)
WIDTHS = (390, 800, 1280)
approval = Signal[bool]("approval")


def shop(url: str) -> App:
    """The shop's jobs."""
    app = App(url, errors="full")
    soon = Backoff(0.01, 0.01)

    app.limit("partner", concurrency=5)
    app.limit("mail", rate=6_000, every="1m")

    @app.job(max_attempts=5, timeout=30, name="shop.call_partner", backoff=soon, limit="partner")
    def call_partner(order: int) -> None:
        raise SafeError("503 from partner.example")

    @app.job(max_attempts=3, timeout=30, name="shop.send_invoice", queue="billing", backoff=soon, limit="mail")
    def send_invoice(order: int) -> None:
        if order % 10 == 0:
            raise KeyError("vat_id")

    @app.job(max_attempts=2, timeout=600, name="shop.export", queue="reports")
    async def export(pages: int, ctx: Context) -> None:
        for page in range(pages // 3):
            ctx.progress(page + 1, pages, note=f"page {page + 1}")
        await asyncio.Event().wait()  # until the worker stops

    @app.job(max_attempts=3, timeout=30, name="shop.tell_owner")
    def tell_owner(batch: BatchEnded) -> None: ...

    @app.job(max_attempts=3, timeout=600, name="shop.close_day", schedule="30 2 * * *", queue="reports")
    def close_day() -> None: ...

    add_workflows(app, soon)
    return app


def add_workflows(app: App, soon: Backoff) -> None:
    """Declare a saga, and a workflow that sleeps."""

    @app.job(max_attempts=3, timeout=600, name="shop.refund")
    async def refund(order: int) -> None:
        await asyncio.sleep(0.7)

    @app.job(max_attempts=3, timeout=600, name="shop.release_stock")
    async def release_stock(order: int) -> None:
        await asyncio.Event().wait()

    async def print_label() -> None:
        raise SafeError("the printer is offline")

    async def find_carrier() -> None:
        await asyncio.sleep(0.5)
        raise Dead("no carrier delivers to this address")

    @app.job(max_attempts=3, timeout=600, name="shop.fulfil", backoff=soon)
    async def fulfil(ctx: Context, order: int) -> None:
        await ctx.aadd_compensation("release", release_stock.prepare(order))
        await ctx.astep("reserve", asyncio.sleep, 0.4)
        await ctx.aadd_compensation("refund", refund.prepare(order))
        await ctx.astep("charge", asyncio.sleep, 0.9)
        if order < 7700:
            await ctx.await_signal("approval", approval, timeout="3d")
            await ctx.astep("print label", print_label)
        await ctx.asleep("cool off", 1)
        await ctx.astep("find carrier", find_carrier)

    @app.job(max_attempts=3, timeout=600, name="shop.onboard")
    def onboard(ctx: Context, customer: int) -> None:
        ctx.sleep("trial" if customer % 4 else "reminder", "14d")


def compensating(app: App) -> int:
    """Run a saga until its last compensation has begun, and return its id."""
    id = app.declared_jobs["shop.fulfil"].using(key="order:7731").enqueue(7731).id
    wait_until(lambda: app.jobs.list(job="shop.release_stock", state="running").items, 60)
    return id


def under_way(app: App) -> int:
    """Run workflows until they wait or are dead, and return the id of one that waits for approval."""
    fulfil = app.declared_jobs["shop.fulfil"]
    app.declared_jobs["shop.onboard"].enqueue_many(range(57))
    orders = [fulfil.enqueue(order).id for order in range(14)]
    for id in orders[:2]:
        fulfil.signal(approval, True, id=id)
    wait_until(lambda: all(app.jobs.get(id).state == "dead" for id in orders[:2]), 60)
    wait_until(lambda: all(app.jobs.get(id).waits_for for id in orders[2:]), 60)
    return orders[-1]


def lively(app: App) -> None:
    """Run some jobs, let some fail, and enqueue a backlog."""
    jobs = app.declared_jobs
    for age in (*(n * MINUTE for n in range(1, 60)), *(n * QUARTER for n in range(4, 96))):
        n, minutes = age // MINUTE, 1 if age < 4 * QUARTER else 15
        good, bad = int((30 + 20 * sin(n / 225) + n * 7919 % 7) * minutes), 4 + n * 31 % 9 if 3 < n < 22 else 0
        runs = [0.1 + each * 7919 % (40 + n % 23) / 100 for each in range(good)]
        waits = [each / good * (0.3 + bad / 2) for each in range(good + bad)]
        counters = {
            ("billing", "shop.send_invoice"): timed([each / 4 for each in runs], waits[:good], succeeded=good),
            ("default", "shop.call_partner"): timed(runs + [3.0] * bad, waits, succeeded=good, failed=bad),
        }
        app.databases["default"].run(add, counters, age)
    jobs["shop.send_invoice"].enqueue_many(range(1, 41))
    jobs["shop.call_partner"].enqueue_many(range(7700, 7731))
    wait_until(lambda: all(count.state in {"succeeded", "dead"} for count in app.jobs.counts()))
    app.queues.pause("billing", by="ada")
    jobs["shop.export"].enqueue_many([120, 300, 90])
    wait_until(lambda: len(app.jobs.list(state="running").items) == 3)
    with app.batch(then=jobs["shop.tell_owner"]) as month:
        jobs["shop.send_invoice"].enqueue_many(range(100, 223), batch=month)
    jobs["shop.call_partner"].enqueue_many(
        [jobs["shop.call_partner"].using(delay=60 * n).prepare(n) for n in range(1, 13)]
    )


@contextmanager
def opened(*, busy: bool) -> Iterator[tuple[App, str]]:
    """The shop, and the address of its dashboard."""
    with tempfile.TemporaryDirectory() as folder:
        app = shop(f"sqlite:///{folder}/shop.db")
        app.migrate()
        dashboard = app.dashboard(authorize=lambda _request: Access("ada", act=True, payloads=True))
        with served(dashboard) as url:
            if busy:
                with app.worker_thread():
                    lively(app)
                    yield app, url
            else:
                yield app, url
        app.close()


def pictures(chromium: Any) -> None:
    """Take the screenshots for the documentation."""
    with opened(busy=True) as (app, url):
        page = chromium.new_page(viewport={"width": 1280, "height": 720}, device_scale_factor=1.5)
        page.route("**/*.js", lambda route: route.abort())  # a refresh would undo the replacements below
        [failed] = app.jobs.list(state="dead", job="shop.send_invoice", limit=1).items
        for name, path in (
            ("dashboard", ""),
            ("dashboard-job", f"jobs/{failed.id}"),
            ("dashboard-charts", "charts?job=shop.call_partner"),
            ("dashboard-saga", None),  # it begins only now, so that its last bar is short
            ("dashboard-workflows", "workflows"),
        ):
            if path == "workflows":
                under_way(app)
            page.goto(f"{url}/{f'jobs/{compensating(app)}' if path is None else path}")
            for text in page.locator("pre").all():  # it doesn't matter where this tree is
                text.evaluate("(pre, root) => pre.textContent = pre.textContent.replaceAll(root, '/srv')", str(ROOT))
            for link in page.locator("a[href*='worker=']").all():  # or what this host is called
                link.evaluate("link => link.textContent = link.textContent.replace(/^[^:]*/, 'web-1')")
            out = ASSETS / f"{name}.png"
            page.screenshot(path=out)
            print(f"{out}: {out.stat().st_size // 1000} KB")


def gallery(chromium: Any, folder: Path) -> None:
    """Take every page in each width, light and dark, with and without data."""
    folder.mkdir(parents=True, exist_ok=True)
    for busy in (False, True):
        with opened(busy=busy) as (app, url):
            records = [
                found.items[0].id for state in ("dead", "running") if (found := app.jobs.list(state=state)).items
            ]
            records += [compensating(app), under_way(app)] if busy else []
            for path in (*PAGES, *(f"jobs/{id}" for id in records)):
                name = re.sub(r"\W+", "-", path) or "overview"
                for scheme in ("light", "dark"):
                    for width in WIDTHS:
                        page = chromium.new_page(viewport={"width": width, "height": 800}, color_scheme=scheme)
                        page.goto(f"{url}/{path}")
                        page.screenshot(path=folder / f"{name}-{busy:d}-{scheme}-{width}.png", full_page=True)
                        page.close()


def main() -> None:
    """Take the pictures."""
    logging.getLogger("rowlock").setLevel(logging.CRITICAL)
    with browser() as chromium:
        if sys.argv[1:]:
            gallery(chromium, Path(sys.argv[1]))
        else:
            pictures(chromium)


if __name__ == "__main__":
    main()
