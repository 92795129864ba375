"""The same empty job for Rowlock and its peers. `python -m bench.snapshot.libraries LIBRARY URL` is a worker."""

import asyncio
import os
import sys
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, NamedTuple

SLOTS = 4
Locks = Sequence[str | None]
"""The lock of each job to enqueue. Only Rowlock is measured with locks."""


class Program(NamedTuple):
    setup: Callable[[], object]
    enqueue: Callable[[Locks], object]
    work: Callable[[], object]
    close: Callable[[], object] = lambda: None


async def nothing() -> None:
    os.write(int(os.environ["BENCH_STARTS_FD"]), b".")


def _rowlock(url: str) -> Program:
    from rowlock import App

    app = App(url, settings={"runtime": {"mode": "worker"}, "job": {"workers": SLOTS}})
    job = app.job(name="nothing", max_attempts=1, timeout=30)(nothing)

    def enqueue(locks: Locks) -> None:
        app.enqueue_many([job.using(lock=lock).prepare() if lock else job.prepare() for lock in locks])

    async def work() -> None:
        async with app.worker():
            await asyncio.Event().wait()

    return Program(app.migrate, enqueue, lambda: asyncio.run(work()), app.close)


def _procrastinate(url: str) -> Program:
    from procrastinate import App, PsycopgConnector

    app = App(connector=PsycopgConnector(conninfo=url))
    task = app.task(name="nothing")(nothing)

    def setup() -> None:
        app.open()
        app.schema_manager.apply_schema()

    def enqueue(locks: Locks) -> None:
        task.batch_defer(*({} for _ in locks))

    return Program(setup, enqueue, lambda: app.run_worker(concurrency=SLOTS), app.close)


def _pgqueuer(url: str) -> Program:
    import asyncpg
    from pgqueuer import AsyncpgDriver, PgQueuer, Queries

    def run(function: Callable[[Any], Awaitable[object]]) -> None:
        async def connected() -> None:
            connection = await asyncpg.connect(url)
            await function(AsyncpgDriver(connection))
            await connection.close()

        asyncio.run(connected())

    def enqueue(locks: Locks) -> None:
        count = len(locks)
        run(lambda driver: Queries(driver).enqueue(["nothing"] * count, [None] * count, [0] * count))

    async def work(driver: Any) -> None:
        queuer = PgQueuer(driver)

        @queuer.entrypoint("nothing")
        async def handler(_job: object) -> None:
            await nothing()

        await queuer.run()  # a cap of four tasks would allow only batches of two

    return Program(lambda: run(lambda driver: Queries(driver).install()), enqueue, lambda: run(work))


LIBRARIES = {"rowlock": _rowlock, "procrastinate": _procrastinate, "pgqueuer": _pgqueuer}

if __name__ == "__main__":
    LIBRARIES[sys.argv[1]](sys.argv[2]).work()
