"""`rowlock demo --web`: the shop's worker, its traffic and its dashboard, in one process."""

from __future__ import annotations

import logging
import math
import threading
from collections.abc import Generator
from contextlib import closing, contextmanager
from pathlib import Path

from rowlock import App
from rowlock.demo import shop
from rowlock.demo.screen import Screen
from rowlock.errors import RowlockError
from rowlock.web.serve import serve
from rowlock.worker.monitoring.error_log import log_failure

INITIAL_ORDERS = range(shop.FIRST_ORDER, shop.FIRST_ORDER + 60)


def run(home: Path, screen: Screen) -> None:
    """Run the shop in the directory `home` until SIGINT or SIGTERM."""
    logging.basicConfig(filename=home / "worker-a.log")  # tracebacks would push the address off the screen
    screen.title("Rowlock's shop", "a worker, live traffic and the dashboard, on one SQLite file")
    screen.heading("Things to explore")
    for incident in shop.INCIDENTS:
        screen.text(f"  - {incident}")
    screen.text("\nOpen the address below. Ctrl-C stops the demo.")
    url = f"sqlite:///{home / 'demo-shop.db'}"
    with closing(shop.create_app(url)) as app:
        app.migrate()
        shop.seed_incidents(url)
        for order in INITIAL_ORDERS:
            shop.place_order(app, order)
        with app.worker_thread(), _traffic(app):
            serve(app)


@contextmanager
def _traffic(app: App) -> Generator[None]:
    """Place about one order a second, in waves."""
    stop = threading.Event()

    def place_orders() -> None:
        order = INITIAL_ORDERS.stop
        while not stop.wait(1 + 0.7 * math.sin(order / 30)):
            try:
                shop.place_order(app, order)
            except RowlockError as error:
                log_failure(error, "order %d wasn't placed", order)
            order += 1

    thread = threading.Thread(target=place_orders, name="demo-traffic", daemon=True)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()
