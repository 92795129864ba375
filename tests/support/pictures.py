"""Take the pictures of the dashboard that README.md and dashboard.md show: `make pictures`.

They show the shop of `rowlock demo --web`. `make pictures ONLY=dashboard ARGS=FOLDER` takes every page in three widths,
light and dark, with and without data, to look at after a change.
"""

import logging
import re
import subprocess
import sys
import tempfile
from contextlib import closing
from pathlib import Path
from typing import Any

from rowlock import Access, App
from rowlock.demo import live, sample, shop
from support.browser import browser, served
from support.waiting import wait_until

ROOT = Path(__file__).parents[2]
ASSETS = ROOT / "docs" / "assets"
PAGES = (
    "",
    "jobs",
    "jobs?state=dead",
    "failures",
    "jobs?search=carrier+503",
    "workflows",
    "charts",
    "charts?job=shop.book_shipping",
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


def first(app: App, **filters: Any) -> int:
    """Wait for a job that matches the filters, and return its id."""
    return wait_until(lambda: app.jobs.list(**filters).items, 60)[0].id


def compensating(app: App) -> int:
    """Refuse a new order, wait until its last compensation has begun, and return its id."""
    order = next(sample.orders)
    id = shop.fulfil.using(key=f"order:{order}").enqueue(order).id
    wait_until(lambda: app.jobs.get(id).waits_for, 60)
    shop.fulfil.signal(shop.approval, False, id=id)
    first(app, job="shop.restock", state="running")
    return id


def pictures(app: App, url: str) -> None:
    """Take the screenshots for the documentation."""
    if not subprocess.run(["fc-list", "Inter"], capture_output=True, check=True).stdout:
        sys.exit("The pictures need the dashboard's font. Run apt-get install fonts-inter.")

    def take(name: str, path: str, height: int = 720) -> None:
        page.set_viewport_size({"width": 1280, "height": height})
        page.goto(f"{url}/{path}")
        for text in page.locator("pre").all():  # it doesn't matter where this tree is
            text.evaluate("(pre, root) => pre.textContent = pre.textContent.replaceAll(root, '/srv')", str(ROOT))
        for link in page.locator("a[href*='worker=']").all():  # or what this host is called
            link.evaluate("link => link.textContent = link.textContent.replace(/^[^:]*/, 'web-1')")
        out = ASSETS / f"{name}.png"
        page.screenshot(path=out)
        print(f"{out}: {out.stat().st_size // 1000} KB")

    sample.seed(app)
    with browser() as chromium, live.trading(app):
        page = chromium.new_page(device_scale_factor=1.5)
        page.route("**/*.js", lambda route: route.abort())  # a refresh would undo the replacements
        first(app, job="shop.resize_photo", state="succeeded")
        take("dashboard", "", 830)
        take("dashboard-job", f"jobs/{first(app, job='shop.book_shipping', state='dead')}")
        take("dashboard-charts", "charts?job=shop.book_shipping")
        take("dashboard-saga", f"jobs/{compensating(app)}")
        take("dashboard-workflows", "workflows")


def gallery(app: App, url: str, folder: Path) -> None:
    """Take every page in each width, light and dark, without and with data."""
    folder.mkdir(parents=True, exist_ok=True)

    def take(path: str, data: str) -> None:
        name = re.sub(r"\W+", "-", path) or "overview"
        page.goto(f"{url}/{path}")
        for scheme in ("light", "dark"):
            page.emulate_media(color_scheme=scheme)
            for width in WIDTHS:
                page.set_viewport_size({"width": width, "height": 800})
                page.screenshot(path=folder / f"{name}-{data}-{scheme}-{width}.png", full_page=True)

    app.migrate()
    with browser() as chromium:
        page = chromium.new_page()
        for path in PAGES:
            take(path, "empty")
    sample.seed(app)  # not while a browser is open, because its event loop is on this thread
    with browser() as chromium, live.trading(app):
        page = chromium.new_page()
        dead = [first(app, job=job, state="dead") for job in ("shop.book_shipping", "shop.fulfil")]
        waiting = first(app, job="shop.fulfil", state="waiting")
        for path in (*PAGES, *(f"jobs/{id}" for id in (*dead, waiting))):
            take(path, "busy")
        take(f"jobs/{compensating(app)}", "busy")


def main() -> None:
    """Take the pictures."""
    logging.getLogger("rowlock").setLevel(logging.CRITICAL)
    with tempfile.TemporaryDirectory() as home, closing(shop.create_app(f"sqlite:///{home}/sample-shop.db")) as app:
        dashboard = app.dashboard(authorize=lambda _request: Access("ada", act=True, payloads=True))
        with served(dashboard) as url:
            if sys.argv[1:]:
                gallery(app, url, Path(sys.argv[1]))
            else:
                pictures(app, url)


if __name__ == "__main__":
    main()
