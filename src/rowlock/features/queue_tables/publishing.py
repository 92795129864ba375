"""Wake a subscription after the program has inserted a row for it."""

from __future__ import annotations

from typing import Any

from sqlalchemy.engine import Connection

from rowlock.errors import RowlockError
from rowlock.features.queue_tables.model.subscription import Subscription
from rowlock.store.connections.late_enqueues import expect_commit
from rowlock.worker.application import AppView


def wake_subscription(app: AppView, subscription: Subscription[Any], conn: Connection) -> None:
    """Wake the workers that an enqueue would wake. `conn` is the caller's connection, which has inserted the row."""
    try:
        db = app.databases.get(subscription.database)
    except RowlockError:  # the insert needs no configured database, and workers also poll
        return
    if db is not None:
        expect_commit(conn, db, [subscription.name])
        db.dialect.enqueue.notify(conn, db, subscription.name)
        db.wakeups.wake({subscription.name})
