"""A server's idle session timeout must not end the hold of a running handler (C1, C6, L8)."""

from __future__ import annotations

import pytest
import sqlalchemy as sa
from sqlalchemy.engine import make_url

from rowlock.store.database import Database as Store
from rowlock.store.jobs.leases import JobLeases
from rowlock.store.sessions.handler_pool import Handlers
from rowlock.store.types import Source
from support.databases import Database

LIMITED = {
    "postgresql": {"options": "-cidle_in_transaction_session_timeout=1000"},
    "mariadb": {"init_command": "SET SESSION idle_transaction_timeout = 1, wait_timeout = 60"},
    "mysql": {"init_command": "SET SESSION wait_timeout = 60"},
}
LOOK = {
    "postgresql": "SELECT current_setting('idle_in_transaction_session_timeout') || current_setting('timezone')"
    " || current_setting('tcp_keepalives_idle')",
    "mariadb": "SELECT concat(@@idle_transaction_timeout, ' ', @@idle_write_transaction_timeout, ' ', @@wait_timeout)",
    "mysql": "SELECT concat(@@wait_timeout)",
}
LONG = {"postgresql": "3dUTC10", "mariadb": "259200 259200 259200", "mysql": "259200"}


@pytest.mark.databases("postgresql", "mariadb", "mysql", reason="C6: a file has no sessions")
@pytest.mark.core
async def test_idle_session_timeouts_release_no_lock(database: Database, dialect: str) -> None:
    # contract: C1, C6, L3, L8
    db = Store("default", make_url(database.url).update_query_dict(LIMITED[dialect]))
    handlers, jobs = Handlers(db, 1), JobLeases(Source("default", (), "test"))
    try:
        with db.engine().connect() as connection:  # the limit is there, for sessions that hold nothing
            assert connection.execute(sa.text(LOOK[dialect])).scalar_one() != LONG[dialect]
        with handlers.open(jobs) as transaction:
            assert transaction.sync.execute(sa.text(LOOK[dialect])).scalar_one() == LONG[dialect]
        async with handlers.aopen(jobs, 10) as transaction:
            assert transaction.aconnection is not None
            assert (await transaction.aconnection.execute(sa.text(LOOK[dialect]))).scalar_one() == LONG[dialect]
    finally:
        await handlers.aclose()
        db.close()
