"""What notifications cost on PostgreSQL, which commits notifying transactions one at a time."""

import multiprocessing
import statistics
import time
from concurrent.futures import ProcessPoolExecutor
from typing import Any

import sqlalchemy as sa
lazy import psycopg

from bench.places import Place
from rowlock import App

ENQUEUERS = 16
TRANSACTIONS = ("own", "caller's")


def measure(place: Place, transaction: str, singles: int, rounds: int) -> tuple[float, float]:
    """Enqueues a second of all processes together, without and with notifications. Medians of rounds in turn."""
    app = App(place.url)
    app.migrate()
    app.close()
    rates: dict[bool, list[float]] = {False: [], True: []}
    spawn = multiprocessing.get_context("spawn")
    with (
        spawn.Manager() as manager,
        ProcessPoolExecutor(ENQUEUERS, spawn) as pool,
        psycopg.connect(place.url, autocommit=True) as listener,
    ):
        listener.execute("LISTEN rowlock")
        start = manager.Barrier(ENQUEUERS, timeout=120)
        for notify in [False, True] * rounds:
            runs = [pool.submit(_enqueue, place, transaction, singles, notify, start) for _ in range(ENQUEUERS)]
            heard = 0
            while not all(run.done() for run in runs):
                heard += len(list(listener.notifies(timeout=0.2)))
            began, ended = zip(*(run.result() for run in runs), strict=True)
            assert heard or not notify
            rates[notify].append(ENQUEUERS * singles / (max(ended) - min(began)))
            place.execute("TRUNCATE rowlock_job")
    return statistics.median(rates[False]), statistics.median(rates[True])


def _enqueue(place: Place, transaction: str, singles: int, notify: bool, start: Any) -> tuple[float, float]:
    app = App(place.url, settings={"database": {"default": {"notify": notify}}})
    engine = sa.create_engine(place.engine().url)

    @app.job(max_attempts=5, timeout=30, name="noop")
    def noop(n: int) -> None: ...

    def enqueue(n: int) -> None:
        if transaction == "own":
            noop.enqueue(n)
        else:
            with engine.begin() as connection, app.bind(connection):
                noop.enqueue(n)

    enqueue(0)  # connects
    start.wait()
    began = time.time()
    for n in range(singles):
        enqueue(n)
    ended = time.time()
    app.close()
    engine.dispose()
    return began, ended
