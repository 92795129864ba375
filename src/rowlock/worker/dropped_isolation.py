"""Refuse transactional handlers that would run below the application's isolation level."""

from collections.abc import Collection

from rowlock.model.helpers.validation import pluralize
from rowlock.store.connections.database import Database
from rowlock.store.connections.isolation_level import declared_level, dropped_level, refusal
from rowlock.worker.feature import consumed_tables
from rowlock.worker.registry import jobs_of
from rowlock.worker.setup.app_view import AppView


def declared_refusals(app: AppView, db: Database) -> list[str]:
    """Return the `isolation_refusals` that can be found without a query."""
    return isolation_refusals(app, db) if declared_level(db) else []


def isolation_refusals(app: AppView, db: Database, queues: Collection[str] | None = None) -> list[str]:
    """Return the reason why no worker of `queues` (None: all) may start, if there is one. This may connect."""
    if db.tenant is not None:  # it has the handlers and the connections of its main schema
        return []
    handlers = [(job.name, job.queue) for job in jobs_of(app, db) if job.transactional]
    tables = [table for table in consumed_tables(app) if table.database == db.name and table.is_transactional]
    handlers += [(table.queue, table.queue) for table in tables]
    names = [repr(name) for name, queue in handlers if queues is None or queue in queues]
    if not names or (level := dropped_level(db)) is None:
        return []
    return [refusal(db, level, f"{pluralize(len(names), 'transactional handler')} ({', '.join(names)})")]
