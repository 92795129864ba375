"""Let a test with `connection=` run on a real PostgreSQL database, without harm to its jobs.

The kit hides those jobs by deleting them inside the test's transaction, so that transaction must never commit. Only
PostgreSQL can be told to refuse every commit, also one that SQLAlchemy doesn't see.
"""

from secrets import token_hex

from sqlalchemy import Boolean, Connection, literal_column, text

from rowlock.errors import KitError
from rowlock.store.driver import connection_events
from rowlock.testing.leftovers import JOB_TIMES

# A visible row whose writer is still in progress is this transaction's own. `xmin` has only the low 32 bits of the
# writer's id. A savepoint's id is a little higher than its transaction's, and txid_status fails for a future one.
_XMIN_DISTANCE = "((CAST(CAST(xmin AS text) AS bigint) - txid_current()) & 4294967295)"
IS_COMMITTED = literal_column(
    f"CASE WHEN {_XMIN_DISTANCE} > 100000000 THEN TRUE"
    f" ELSE txid_status(txid_current() + {_XMIN_DISTANCE}) <> 'in progress' END",
    Boolean,
)
"""The condition for a row that another transaction has written."""


class CommitGuard:
    """A guard that makes a connection's commits fail, until the current savepoint is rolled back."""

    def __init__(self, conn: Connection, reason: str) -> None:
        self.reason = reason
        """Why the database counts as real, and what to do."""
        self._conn = conn
        self._cursor = f"rowlock_{token_hex(8)}"
        self._message = f"This would commit the test's transaction. {reason}"
        # A commit runs the query of each held cursor, and this one fails with the message. A deferred constraint would
        # need a table, and would also fail a test's SET CONSTRAINTS. `concat` keeps the planner from trying the cast.
        query = "SELECT CAST(concat(CAST(:message AS text)) AS integer)"
        conn.execute(text(f"DECLARE {self._cursor} CURSOR WITH HOLD FOR {query}"), {"message": self._message})
        self.remove_listener = connection_events.listen(conn, "commit", self._refuse_commit)

    def hide_real_jobs(self) -> None:
        """Delete the jobs that others have committed since the last call. Raises `KitError` if the guard has ended."""
        if not self._conn.scalar(text("SELECT 1 FROM pg_cursors WHERE name = :name"), {"name": self._cursor}):
            raise KitError(f"The test's transaction has ended, so other jobs are visible again. {self.reason}")
        for column in JOB_TIMES:
            self._conn.execute(column.table.delete().where(IS_COMMITTED))

    def _refuse_commit(self, conn: Connection) -> None:
        """Raise `KitError` for a commit that SQLAlchemy sees, because the server's error talks about an integer."""
        conn.connection.rollback()  # after a failed commit, SQLAlchemy would leave the transaction open in the pool
        raise KitError(self._message)
