"""A scheduler process with a fast clock: `python -m support.schedulers URL BEGAN SPEED MINUTES`.

The clock stays at `BEGIN` until the file `BEGAN` holds a start time. It then runs at `SPEED` times real time for
`MINUTES`, so all processes share one clock. The process exits when the clock has stopped and nothing is due.
"""

import asyncio
import sys
import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

from rowlock import App
from rowlock.features.schedules import changes, sql
from rowlock.features.schedules.dispatch import Dispatcher
from rowlock.features.schedules.resolver import Resolver
from rowlock.features.schedules.scheduler import Scheduler
from rowlock.store.clock import Clock
from rowlock.store.connections.database import Database
from rowlock.worker.monitoring.events import EventEmitter
from rowlock.worker.monitoring.health import LoopHeartbeat
from rowlock.worker.monitoring.outage import DATABASE_FAILURES, Outage, ServiceHealth

BEGIN = datetime(2027, 3, 1, 12, tzinfo=UTC)
CRONS = {"minutely": "* * * * *", "seventh": "*/7 * * * *", "odd-hours": "1-59/2 1-23/2 * * *"}


def scheduled() -> App:
    app = App("sqlite:////nowhere/at/all.db")
    for name, cron in CRONS.items():

        @app.job(max_attempts=1, timeout=1, name=name, schedule=cron)
        def tick() -> None: ...

    return app


def scheduler(db: Database, app: App) -> Scheduler:
    """Return a scheduler without a worker."""
    events = EventEmitter(app._hooks)
    health = ServiceHealth(Outage(db, events), LoopHeartbeat("scheduler"))
    context: Any = SimpleNamespace(
        app=app,
        db=db,
        resources=SimpleNamespace(events=events, draining=False),
        jobs=list(app.declared_jobs.values()),
        health=lambda _name: health,
        wake=lambda _queues: None,
    )
    return Scheduler(context)


def register(db: Database, app: App, start: datetime | None = None) -> None:
    """Store the application's declared schedules, as a starting worker does."""
    db.run(changes.register, app._schedules.in_database("default"), start=start)


def rows(db: Database) -> dict[str, sql.ScheduleRow]:
    return {row.name: row for row in db.run(lambda conn, _db: sql.page(conn, None, None, None))}


class Pass(NamedTuple):
    ids: list[int]
    missed: int
    skipped: int


def dispatch(db: Database, job: Any, before_insert: Callable[[], None] = lambda: None) -> Pass | None:
    """Run one transaction of the scheduler for one job. Return None if it moved no cursor."""
    dispatcher = Dispatcher(Resolver(job._definition.app(), db), [job], lambda call: before_insert() or call._request)
    result = db.run(dispatcher.dispatch)
    ids = [each.id for _, enqueued in result.jobs.values() for each in enqueued]
    return Pass(ids, sum(result.missed.values()), sum(result.overlapped.values())) if result.advanced else None


def fast(began: Path, speed: float, minutes: int) -> Callable[[], datetime]:
    end = BEGIN + timedelta(minutes=minutes)

    def now() -> datetime:
        text = began.read_text() if began.exists() else ""
        return min(BEGIN + timedelta(seconds=max(0.0, time.time() - float(text)) * speed), end) if text else BEGIN

    return now


async def main(url: str, began: Path, speed: float, minutes: int) -> None:
    now = fast(began, speed, minutes)
    db = Database("default", url, clock=Clock(now))
    passes = scheduler(db, scheduled())
    print("ready", flush=True)
    while True:
        last = now() == BEGIN + timedelta(minutes=minutes)
        try:
            wait = await passes.work()
        except DATABASE_FAILURES as error:  # retry as the real loop does, for example after a lock timeout
            print(f"{type(error).__name__}", flush=True)
            await asyncio.sleep(0.01)
            continue
        if last and wait >= 1.0:
            break
        await asyncio.sleep(min(wait, 0.01))
    await db.aclose()


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], Path(sys.argv[2]), float(sys.argv[3]), int(sys.argv[4])))
