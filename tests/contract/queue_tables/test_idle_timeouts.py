"""A server's idle session timeout must not end the claim of a running handler (C1, C6, L8)."""

import pytest
import sqlalchemy as sa
from sqlalchemy.engine import make_url

from rowlock.store.connections.database import Database as Store
from rowlock.store.connections.handler_pool import HandlerPool
from rowlock.store.jobs.leases import JobLeases
from rowlock.store.types.claims import ClaimScope
from support.databases import Database

LIMITED = {
    "postgresql": {"options": "-cidle_in_transaction_session_timeout=1000"},
    "mariadb": {"init_command": "SET SESSION idle_transaction_timeout = 1, wait_timeout = 60"},
    "mysql": {"init_command": "SET SESSION wait_timeout = 60"},
}
LOOK = {
    "postgresql": "SELECT current_setting('idle_in_transaction_session_timeout')"
    " || current_setting('tcp_keepalives_idle')",
    "mariadb": "SELECT concat(@@idle_transaction_timeout, ' ', @@idle_write_transaction_timeout, ' ', @@wait_timeout)",
    "mysql": "SELECT concat(@@wait_timeout)",
}
LONG = {"postgresql": "3d10", "mariadb": "259200 259200 259200", "mysql": "259200"}
LIMIT = {"postgresql": "{0}s10", "mariadb": "{0} {0} 259200", "mysql": "{0}"}


@pytest.mark.databases("postgresql", "mariadb", "mysql", reason="C6: SQLite has no sessions")
@pytest.mark.core
async def test_idle_session_timeouts_release_no_lock(database: Database, dialect: str) -> None:
    # contract: C1, C6, L3, L8
    db = Store("default", make_url(database.url).update_query_dict(LIMITED[dialect]))
    handler_pool, jobs = HandlerPool(db, 1), JobLeases(ClaimScope("default", (), "test"))
    try:
        with db.engine().connect() as connection:
            assert connection.execute(sa.text(LOOK[dialect])).scalar_one() != LONG[dialect]
        with db.begin() as connection:  # the application's transaction has no timeout
            assert connection.execute(sa.text(LOOK[dialect])).scalar_one() == LONG[dialect]
        for timeout_s in (7, 1000, 1000, 7):  # each handler gets its own limit, on the same connection
            limit = LIMIT[dialect].format(timeout_s + 15)
            with handler_pool.open(jobs, timeout_s) as transaction:
                assert transaction.sync.execute(sa.text(LOOK[dialect])).scalar_one() == limit
            async with handler_pool.aopen(jobs, 10, timeout_s) as transaction:
                assert transaction.aconnection is not None
                assert (await transaction.aconnection.execute(sa.text(LOOK[dialect]))).scalar_one() == limit
    finally:
        await handler_pool.aclose()
        db.close()
