"""MariaDB's error 1020, for a row that is newer than a snapshot (C7). See support/snapshot_isolation.py."""

from collections.abc import Callable

import pytest
import sqlalchemy as sa

from rowlock import App, Context
from rowlock.errors import TransactionConflict
from support import snapshot_isolation
from support.databases import Database
from support.races import Blocker, in_background, wait_for_waiters
from support.waiting import BOUND
from support.writes import Writes

pytestmark = pytest.mark.databases("mariadb", reason="C7: only MariaDB has innodb_snapshot_isolation")

LOCK_WITH_SUBQUERY = "SELECT n FROM business WHERE id = (SELECT max(id + 0) FROM business) FOR UPDATE"
"""The subquery takes a snapshot, even in READ COMMITTED."""


@pytest.fixture
def app(app_factory: Callable[..., App], engine: sa.Engine) -> App:
    if not snapshot_isolation.is_on(engine):
        pytest.skip("C7: innodb_snapshot_isolation is off")
    made = app_factory()
    with engine.begin() as conn:
        conn.exec_driver_sql("CREATE TABLE business (id integer PRIMARY KEY, n integer)")
        conn.exec_driver_sql("INSERT INTO business VALUES (1, 0)")
    return made


def beside_a_change(database: Database, lock: Callable[[], object]) -> object:
    """Commit a change of the row while `lock` waits for it."""
    with Blocker(database) as blocker:
        blocker.execute("UPDATE business SET n = 7")
        waiting = in_background(lock)
        wait_for_waiters(database)
        blocker.commit()
    return waiting.result(BOUND)


def test_rowlocks_own_session_locks_a_row_that_changes_meanwhile(app: App, database: Database) -> None:
    # contract: C7
    def lock(conn: sa.Connection, _: object) -> int:
        return conn.exec_driver_sql(f"SET STATEMENT innodb_lock_wait_timeout = 60 FOR {LOCK_WITH_SUBQUERY}").scalar()

    assert beside_a_change(database, lambda: app.databases["default"].run(lock)) == 7


def test_a_handlers_transaction_locks_a_row_that_changes_meanwhile(app: App, database: Database) -> None:
    # contract: C7
    started, seen = [], []

    @app.job(max_attempts=1, timeout=60, transactional=True)
    def lock(ctx: Context) -> None:
        started.append(ctx.attempt)
        seen.append(ctx.connection.exec_driver_sql(LOCK_WITH_SUBQUERY).scalar())

    lock.enqueue()
    beside_a_change(database, app.run_burst)
    assert (started, seen) == ([1], [7])


def test_each_write_behind_a_callers_old_snapshot_commits_or_is_a_conflict(app: App, engine: sa.Engine) -> None:
    # contract: C7, O9
    writes, conflicts = Writes(app), set()
    writes.prepare()
    for number, name in enumerate(writes.rows, start=2):
        try:
            with engine.begin() as conn:
                conn.exec_driver_sql("SELECT count(*) FROM rowlock_job")
                conn.exec_driver_sql(f"INSERT INTO business VALUES ({number}, 0)")
                with engine.begin() as other:
                    other.exec_driver_sql("UPDATE rowlock_job SET max_attempts = max_attempts + 1")
                writes.call(name, connection=conn)
        except TransactionConflict:
            conflicts.add(name)
        # The server rolls back the whole transaction. If Rowlock hid the error, the caller would lose its own row.
        with engine.connect() as conn:
            has_own_row = conn.exec_driver_sql(f"SELECT count(*) FROM business WHERE id = {number}").scalar() == 1
        assert has_own_row == (name not in conflicts), name
        if name in conflicts:
            assert name not in writes.committed()
            with engine.begin() as conn:  # as the error advises
                writes.call(name, connection=conn)
        assert name in writes.committed()
    assert "cancel" in conflicts
    assert conflicts.isdisjoint({"enqueue", "debounce", "many", "batch"})
    assert snapshot_isolation.is_on(engine)
