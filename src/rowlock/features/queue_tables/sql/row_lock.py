"""Claim rows with row locks. The base class `LockedTable` is shared with advisory locks."""

import secrets
from collections.abc import Sequence
from typing import Any

import sqlalchemy as sa
from sqlalchemy.engine import Connection

from rowlock.features.queue_tables.sql import candidates, own_writes, settle
from rowlock.features.queue_tables.sql.advisory_keys import release_keys, release_last_keys, try_key
from rowlock.features.queue_tables.sql.candidates import TableSource, claimed_of
from rowlock.features.queue_tables.sql.dialects import table_dialect
from rowlock.features.queue_tables.sql.group_guards import group_key
from rowlock.features.queue_tables.sql.settle import dead_letter_exhausted
from rowlock.model.attempts.settlement import Settlement
from rowlock.store.protocols import ClaimRequest
from rowlock.store.sql_context import SqlContext
from rowlock.store.types.claims import Claimed
from rowlock.store.types.leases import MovedJob, SettleResult


class LockedTable(TableSource):
    """A queue table whose rows are held by a database session."""

    counted = 0
    """How much a claim increments a row's `attempt`."""

    def relock(self, conn: Connection, db: SqlContext, record: Claimed, *, wait: bool) -> bool:
        """Lock a released row again to settle it. Return False if that fails, or another claim came in between.

        That is detected from `attempt`. Without that column, any unfinished row that can be locked counts.
        """
        queue = self.queue
        statement = sa.select(*map(queue.selected, ("id", "attempt"))).where(
            candidates.by_ids_where(db, queue, [record.id], queue.open)
        )
        rows = {row.rl_id: row for row in conn.execute(statement.with_for_update(skip_locked=not wait))}
        if record.id not in rows:
            return False
        attempt = candidates.attempt_of(queue, rows[record.id])
        return queue.column("attempt") is None or attempt == record.attempt + self.counted


class RowLockedRows(LockedTable):
    """A queue table whose rows stay locked in the claim's transaction. Nothing is written until the settlement."""

    def claim(self, conn: Connection, db: SqlContext, limit: int, request: ClaimRequest) -> list[Claimed]:
        """Lock at most `limit` due rows. If there are any, leave the transaction open."""
        queue = self.queue
        rows = (
            self._lock_heads(conn, db, limit, request)
            if queue.fifo
            else candidates.lock_due(conn, db, queue, limit, request)
        )
        if not rows:
            conn.rollback()
            release_keys(conn, db)
            return []
        now = candidates.now_of(conn, db, rows) if queue.column("run_at") is not None else None
        return [claimed_of(conn, queue, row, secrets.token_hex(16), now) for row in rows]

    def _lock_heads(self, conn: Connection, db: SqlContext, limit: int, request: ClaimRequest) -> list[Any]:
        """Lock the first row of each FIFO group, and hold the group's advisory lock with it."""
        locked: list[Any] = []
        for candidate in candidates.candidates(conn, db, self.queue, request, more=limit):
            group = candidate.mutex_keys[-1]
            if group is not None and not self._try_lock_group(conn, db, group_key(self.queue, group)):
                continue
            rows = candidates.lock(conn, db, self.queue, [candidate.id])
            if not rows and group is not None and not db.pooler:
                release_last_keys(conn, db)
            locked += rows
            if len(locked) >= limit:
                break
        return locked

    @staticmethod
    def _try_lock_group(conn: Connection, db: SqlContext, key: str) -> bool:
        if db.pooler:  # use a transaction-level lock, because the pooler may switch sessions
            return table_dialect(db).try_guard(conn, table_dialect(db).key_name(conn, key))
        return try_key(conn, db, key)

    def settle(self, conn: Connection, db: SqlContext, settlements: Sequence[Settlement]) -> list[SettleResult]:
        """Write the attempts' outcomes. The rows are locked, so only a transactional handler can have changed them."""
        may_be_closed = own_writes.in_handlers_transaction(conn) and self.queue.open
        write = own_writes.write if may_be_closed else settle.write
        write(conn, db, self.queue, settlements, counted=False)
        return [SettleResult.SETTLED] * len(settlements)

    def fail_exhausted(self, conn: Connection, db: SqlContext, limit: int) -> list[MovedJob]:
        """Move rows without attempts left to the dead letter, and commit."""
        moved = dead_letter_exhausted(conn, db, self.queue, candidates.lock_exhausted(conn, db, self.queue, limit))
        conn.commit()
        return moved
