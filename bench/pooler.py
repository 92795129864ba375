"""`python -m bench.pooler`: what PgBouncer in transaction mode costs, beside a direct connection to PostgreSQL.

It needs `pgbouncer`, and tests/ on the path. The CPU time is this process's, without the server's and the pooler's.
"""

import asyncio
import statistics
import time
from collections.abc import Callable

from bench.places import place
from rowlock import App
from support.pooler import pgbouncer
from support.proxy import Proxy

ENQUEUES, JOBS, ROUNDS = 300, 2_000, 3


async def measure(url: str, meter: Callable[[], float]) -> tuple[float, float]:
    """Return how far `meter` moves for a single enqueue, and for an empty job of a backlog."""
    app, readings, all_ran = App(url), list[float](), asyncio.Event()

    @app.job(name="later", max_attempts=1, timeout=30)
    async def later() -> None: ...

    @app.job(name="empty", max_attempts=1, timeout=30)
    async def empty(number: int) -> None:
        readings.append(meter())
        if len(readings) == JOBS:
            all_ran.set()

    app.migrate()
    later.using(delay="1d").enqueue()
    before = meter()
    for _ in range(ENQUEUES):
        later.using(delay="1d").enqueue()
    enqueue = (meter() - before) / ENQUEUES
    empty.enqueue_many(list(range(JOBS)))
    async with app.worker():
        await all_ran.wait()
    await app.aclose()
    return enqueue, (readings[-1] - readings[JOBS // 10]) / (JOBS - JOBS // 10)  # the first tenth is warm-up


def requests(url: str) -> tuple[float, float]:
    with Proxy(url) as proxy:
        return asyncio.run(measure(proxy.url, lambda: proxy.requests))


def main() -> None:
    with place("postgresql") as here, pgbouncer(here.url) as through:
        urls = here.url, through
        direct, pooled = map(requests, urls)
        rounds = [[asyncio.run(measure(url, time.process_time)) for url in urls] for _ in range(ROUNDS)]
    for index, what in enumerate(("an enqueue", "a job of a backlog")):
        ratio = statistics.median(behind[index] / plain[index] for plain, behind in rounds)
        print(f"{what}: {pooled[index]:.2f} requests instead of {direct[index]:.2f}, {ratio:.1f} times the CPU time")


if __name__ == "__main__":
    main()
