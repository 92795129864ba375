"""How many jobs a worker with 12 slots finishes in two minutes, while each request takes 1.6 s.

`python -m bench.overload.latency postgresql mariadb mysql` measures these servers side by side, because the workers
mostly wait. It exits with 1 if one finishes fewer than 80 jobs, or loses a lease.
"""

import asyncio
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from bench.places import place
from rowlock import App
from support.proxy import Proxy

SLOTS = 12
ONE_WAY_S = 0.8
FAST_S = 8
WARM_UP_S = 30
MEASURED_S = 120
"""The jobs end in groups of twelve, so a minute would be too coarse."""
MIN_JOBS = 80


def measure(kind: str) -> tuple[int, int]:
    """Return the number of handlers that have ended in the measured time, and of all lost leases."""
    done: list[int] = []
    lost: list[object] = []

    async def nap(number: int) -> None:
        await asyncio.sleep(1 + number % 7 / 3)
        done.append(number)

    with (
        place(kind) as here,
        Proxy(here.url) as proxy,
        closing(App(proxy.url, settings={"job": {"workers": SLOTS}})) as app,
    ):
        job = app.job(name="nap", max_attempts=1, timeout=30)(nap)
        app.on("lost")(lost.append)
        app.migrate()
        job.enqueue_many(list(range(1_000)))
        with app.worker_thread():
            time.sleep(FAST_S)
            proxy.mode("delay", ONE_WAY_S)
            time.sleep(WARM_UP_S)
            before = len(done)
            time.sleep(MEASURED_S)
            jobs = len(done) - before
            proxy.mode("pass")
    return jobs, len(lost)


def main(kinds: list[str]) -> bool:
    """Print each server's figures. Return whether all have met the aim."""
    with ThreadPoolExecutor(len(kinds)) as pool:
        figures = dict(zip(kinds, pool.map(measure, kinds), strict=True))
    for kind, (jobs, lost) in figures.items():
        print(f"{kind:<12}{jobs:>4} jobs (aim: {MIN_JOBS})   {lost} lost leases")
    return all(jobs >= MIN_JOBS and not lost for jobs, lost in figures.values())


if __name__ == "__main__":
    sys.exit(0 if main(sys.argv[1:] or ["postgresql"]) else 1)
