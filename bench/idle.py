"""What a poll of an empty queue costs, with one declared job and with 200."""

from __future__ import annotations

import statistics
import time
from contextlib import closing

from bench.places import Place
from rowlock import App
from rowlock.store.jobs.claim import claim, peek_queue
from rowlock.store.types.claims import ClaimScope
from rowlock.store.types.versions import VersionSet


def measure(place: Place, polls: int) -> tuple[float, float]:
    """Return the median milliseconds of each, including the server's time. They are polled in turn."""
    sources = [
        ClaimScope("default", VersionSet({(f"job{n}", f"{n:064x}"): 60_000 for n in range(declared)}), "bench")
        for declared in (1, 200)
    ]
    took: tuple[list[float], list[float]] = ([], [])
    with closing(App(place.url)) as app:
        app.migrate()
        db = app.databases["default"]
        for _ in range(polls):
            for source, times in zip(sources, took, strict=True):
                began = time.perf_counter()
                db.run(claim, source, 4)
                db.run(peek_queue, source)
                times.append(1000 * (time.perf_counter() - began))
    return statistics.median(took[0]), statistics.median(took[1])
