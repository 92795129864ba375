"""`rowlock demo --web`: the shop's worker, its traffic and its dashboard, in one process."""

import logging
import threading
from collections.abc import Generator
from contextlib import closing, contextmanager
from pathlib import Path

from rowlock import App
from rowlock.demo import sample, shop
from rowlock.demo.screen import Screen
from rowlock.errors import RowlockError
from rowlock.web.serve import serve
from rowlock.worker.monitoring.error_log import log_failure

THINGS_TO_TRY = """\
  - The carrier was down, and some jobs are dead. Find the outage in Charts, and replay them.
  - One order was charged, but not shipped. See its steps, and let it finish.
  - Large orders wait under Workflows. Approve one. Cancel another, and see it refunded.

Open the address below. Ctrl-C stops the demo."""


def run(home: Path, screen: Screen) -> None:
    """Run the shop in the directory `home` until SIGINT or SIGTERM."""
    logging.basicConfig(filename=home / "worker-a.log")  # tracebacks would push the address off the screen
    screen.title("Rowlock's shop", "a day of sample history, a worker and live orders, on one SQLite file")
    screen.heading("Things to try")
    screen.text(THINGS_TO_TRY)
    with closing(shop.create_app(f"sqlite:///{home / 'sample-shop.db'}")) as app:
        sample.seed(app)
        with trading(app):
            serve(app)


@contextmanager
def trading(app: App) -> Generator[None]:
    """Run a worker, and place about one order a second."""
    stop = threading.Event()

    def place_orders() -> None:
        while not stop.wait(shop.random.uniform(0.2, 2)):
            try:
                shop.place_order(next(sample.orders))
            except RowlockError as error:
                log_failure(error, "an order wasn't placed")

    thread = threading.Thread(target=place_orders, name="demo-traffic", daemon=True)
    with app.worker_thread():
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join()
