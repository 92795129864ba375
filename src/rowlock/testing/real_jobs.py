"""Tell a real database from a test database, before the kit deletes or runs anything there.

A job is real if it is older than this process, and no earlier test run has left it (`leftovers.py`). Newer jobs come
from this run, also from its workers and from its tests that don't use the kit. So do jobs with a time to which
this process has set a clock back (`store/clock.py`).

A database is real, too, if another process's worker serves it. The rows of a queue table have no age, and a test's
fixtures may have inserted them. So they count as real if a worker served the table before this run.
"""

import os
import sys
from collections.abc import Collection
from datetime import datetime, timedelta

from sqlalchemy import Column, Connection, literal_column, null, select

from rowlock.app import App
from rowlock.model.messages.masking import masked_url
from rowlock.store import clock, schema, workers
from rowlock.store.connections.database import Database
from rowlock.store.migrations import meta
from rowlock.store.utc_datetime import Instant
from rowlock.testing import leftovers
from rowlock.testing.leftovers import Leftovers
from rowlock.worker.runtime import liveness, this_process

PAGE_SIZE = 1000
"""How many times of rows one query reads. A real database can have millions."""
_ADVICE = "Create an empty database for your tests, migrate it, and use that instead."
_EARLIER_USE_ADVICE = (
    f"{_ADVICE} If this is a test database, drop it and create it again. If your tests commit jobs, also open "
    "TestApp(app, engine=…) once in each run, so that the next run accepts them."
)
_TABLES = [schema.meta.name, schema.worker.name, *(column.table.name for column in leftovers.JOB_TIMES)]


def find_refusal(conn: Connection, db: Database, app: App, advice: str = _EARLIER_USE_ADVICE) -> str | None:
    """Return an error message if this database may be real, otherwise None. It needn't be migrated.

    `advice` says what to do about rows from before this run.
    """
    tables = db.dialect.catalog.existing_tables(conn, db, _TABLES)
    place = masked_url(str(db.url)) + ("" if db.schema is None else f" (schema {db.schema})")
    for name in workers.alive_in_real_time(conn, db) if schema.worker.name in tables else ():
        if name != this_process.name() and not liveness.is_dead(name, db.lock_file("worker")):
            return (
                f"Worker {name} serves {place}, so the jobs there may be real. {_ADVICE} If this is a test database, "
                f"stop that worker. If it was killed, wait {workers.HEARTBEAT_TIMEOUT.total_seconds():g} s."
            )
    if evidence := _find_earlier_use(conn, db, tables, app):
        return f"{place} {evidence}. {advice}"
    return None


def real_now(conn: Connection, db: Database) -> datetime:
    """Return the database's own time, because a test can freeze Python's."""
    return conn.execute(select(literal_column(db.dialect.real_now, Instant))).scalar_one()


def _find_earlier_use(conn: Connection, db: Database, tables: Collection[str], app: App) -> str | None:
    """Describe what the database has from before this process, apart from what tests have left."""
    left = leftovers.read(meta.rows(conn) if schema.meta.name in tables else {})
    began_at = real_now(conn, db) - timedelta(seconds=_age_of_run_s())
    columns = [column for column in leftovers.JOB_TIMES if column.table.name in tables]
    if any(_has_real_rows(conn, column, left, began_at) for column in columns):
        return "has jobs or schedules from before this test run, which may be real"
    if schema.worker.name not in tables:
        return None
    c = schema.worker.c
    fields = c.name, c.started_at, c.queues, c.hung, null().label("running_rows")  # the table may be unmigrated
    earlier_workers = conn.execute(select(*fields).where(c.started_at < began_at)).all()
    for worker, (queues, *_) in workers.ROW_FORMAT.read(db, earlier_workers):
        if not left.include(worker.started_at) and (served := set(queues).intersection(_subscription_names(app))):
            return f"had a worker for {min(served)!r} before this test run, so the rows of that queue table may be real"
    return None


def _has_real_rows(conn: Connection, column: Column[datetime], left: Leftovers, began_at: datetime) -> bool:
    query = select(column).distinct().where(column < began_at).order_by(column).limit(PAGE_SIZE)
    cursor = left.until
    while times := conn.scalars(query.where(column > cursor)).all():
        if not all(map(left.include, times)):
            return True
        cursor = times[-1]
    return False


def _subscription_names(app: App) -> list[str]:
    app.load()
    return [each.name for each in app.subscriptions]


def _age_of_run_s() -> float:
    """Return the seconds since this process imported Rowlock, or since pytest loaded the plugin if that was earlier."""
    plugin = sys.modules.get("rowlock.testing.plugin")
    return max(clock.process_age_s(), os.times().elapsed - plugin.LOADED_S if plugin else 0)
