"""Refuses locks that wouldn't keep workers apart: behind a pooler, or where several servers accept writes."""

from __future__ import annotations

from rowlock.errors import StartRefused
from rowlock.features.queue_tables.model.claim_forms import AdvisoryLock
from rowlock.features.queue_tables.sql.pooler_check import changes_sessions
from rowlock.store.database import Database
from rowlock.store.driver_errors import where
from rowlock.store.own_thread import on_a_thread
from rowlock.worker.application import Program
from rowlock.worker.registry import is_held
from rowlock.worker.timeouts import bounded
from rowlock.worker.worker import Worker

TRY_S = 30.0


async def refuse_useless_locks(app: Program, db: Database, worker: Worker) -> None:
    """Raise `StartRefused` for a subscription whose locks another worker wouldn't notice."""
    subscriptions = [rows.subscription for rows in worker.consumed[db.name]]
    locked = [each.name for each in subscriptions if is_held(each.table.claim)]
    keyed = [each.name for each in subscriptions if isinstance(each.table.claim, AdvisoryLock)]
    if db.pooler and keyed and await bounded(db, on_a_thread(lambda: changes_sessions(db)), TRY_S):
        raise StartRefused(
            f"subscription {keyed[0]!r} holds its rows by locks of a database session, but database {db.name!r} "
            f"({where(db)}) is reached through a transaction pooler, such as PgBouncer, which gives each transaction "
            f"another session; give the database's own address, or use claim=Lease(…)"
        )
    configured = app.settings.database.get(db.name)
    if not locked or (configured is not None and configured.writers == "one"):
        return
    if cluster := await bounded(db, db.aread(lambda conn, db: db.dialect.cluster(conn)), TRY_S):
        raise StartRefused(
            f"subscription {locked[0]!r} holds its rows by locks, but database {db.name!r} ({where(db)}) is "
            f"{cluster}, where a lock on one server doesn't stop workers on the others; use claim=Lease(…). Or let all "
            f'programs write to one server, and say so in the settings: database.{db.name}.writers = "one"'
        )
