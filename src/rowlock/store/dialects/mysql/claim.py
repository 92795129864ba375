"""MySQL's and MariaDB's claim: candidates are read without locks, then locked by primary key.

A locking read locks every row that it examines, even with SKIP LOCKED. A sorted read that returned 5 rows locked 3,000,
and the next worker got none.
"""

from __future__ import annotations

import secrets
from collections import deque
from collections.abc import Generator, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from sqlalchemy.engine import Connection
from sqlalchemy.exc import DBAPIError

from rowlock.store.dialects.base import LIMIT_LOCK_IDLE_S, Dialect, fetch
from rowlock.store.dialects.claim_queries import claimed_from, named_tuples, parameters
from rowlock.store.dialects.mysql import queries as sql
from rowlock.store.types import Candidate, Claimed, Level, Source

if TYPE_CHECKING:
    from rowlock.store.types import DialectContext

MAX_PAGE = 256
"""Max jobs per wait key that `levels` reads in one statement."""


class ClaimHooks(Dialect):
    """The hooks that `store/jobs/claim.py` calls."""

    def levels(
        self, conn: Connection, db: DialectContext, source: Source, wait_keys: Sequence[str], after: int
    ) -> Iterator[Level]:
        behind, page = dict.fromkeys(wait_keys, after), 1
        while behind:
            params = parameters(db, source, behind) | {f"after{n}": each for n, each in enumerate(behind.values())}
            rows = fetch(conn, sql.next_levels(len(behind), self.scan_now(db)), params | {"page": page})
            behind = {row.wait_key: behind[row.wait_key] for row in rows}
            for row in sorted(rows, key=lambda row: (row.priority, row.wait_us)):
                if row.wait_key in behind and row.priority > behind[row.wait_key]:
                    yield Level(row.wait_key, row.priority, row.wait_us / 1e6)
                    behind[row.wait_key] = row.priority
                    if row.wait_us <= 0 or row.priority == row.last_priority:
                        del behind[row.wait_key]
            # Where each priority has few jobs, a longer page saves round trips.
            page = min(4 * len({row.priority for row in rows}), MAX_PAGE)

    def take(
        self, conn: Connection, db: DialectContext, source: Source, candidates: Sequence[Candidate], limit: int
    ) -> list[Claimed]:
        nonce, claimed = secrets.token_hex(12), list[Claimed]()
        ids = deque(each.id for each in candidates)
        while ids and (needed := limit - len(claimed)):
            # The SELECT locks rows in id order up to its LIMIT. So add extra candidates, in case some are locked, only
            # while their ids ascend.
            part = [ids.popleft() for _ in range(min(needed, len(ids), self.max_batch))]
            while ids and len(part) < self.max_batch and ids[0] > max(part):
                part.append(ids.popleft())
            rows = run(conn, sql.lock_due(self.in_ids(part), needed, self.scan_now(db)), db.now_params())
            claimed += [
                claimed_from(row, source, token=f"{nonce}{row.id:x}", waited=row.waited_us / 1e6, suspect=row.suspect)
                for row in named_tuples(rows)
                if (row.job, row.fingerprint) in source.versions.lease_ms
            ]
        params = {"nonce": nonce, "claimed_by": source.claimed_by} | db.now_params()
        for lease_ms in {record.lease_ms for record in claimed}:
            in_ids = self.in_ids([record.id for record in claimed if record.lease_ms == lease_ms])
            run(conn, sql.take(in_ids, self.now(db)), params | {"lease_ms": lease_ms})
        return claimed

    def take_limit_lock(self, conn: Connection, db: DialectContext) -> None:
        # Write the row, because row locks are local to a cluster node. A concurrent write then fails at commit.
        conn.exec_driver_sql(
            "INSERT INTO rowlock_meta (name, value) VALUES ('turn', '1')"
            " ON DUPLICATE KEY UPDATE value = IF(value = '1', '2', '1')"
        )

    @contextmanager
    def limit_lock(self, conn: Connection, db: DialectContext) -> Generator[None]:
        # Other workers wait for this lock, so the server must end the session if this process stalls or disconnects.
        conn.exec_driver_sql(f"SET @rowlock_wait = @@SESSION.wait_timeout, SESSION wait_timeout = {LIMIT_LOCK_IDLE_S}")
        try:
            with db.transaction(conn):
                self.take_limit_lock(conn, db)
                yield
        except Exception:
            self._restore_timeout(conn)
            raise
        self._restore_timeout(conn)

    @staticmethod
    def _restore_timeout(conn: Connection) -> None:
        """Restore the session's `wait_timeout`. Don't raise on failure, because the claimed jobs must still start."""
        if not conn.invalidated:
            try:
                conn.exec_driver_sql("SET SESSION wait_timeout = @rowlock_wait")
            except DBAPIError:
                conn.invalidate()


def run(conn: Connection, statement: str, params: Mapping[str, Any]) -> Any:
    """Run a statement without compiling it in SQLAlchemy. Its inlined ids make it different each time."""
    return conn.exec_driver_sql(*sql.bound(statement, params))
