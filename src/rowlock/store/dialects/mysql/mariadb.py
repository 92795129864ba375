"""MariaDB 10.6 and newer: MySQL's hooks, with shorter ways where MariaDB can fail at once on a lock.

`SET STATEMENT innodb_lock_wait_timeout = 0 FOR …` makes one UPDATE that either changes all its rows or, if somebody
has one of them locked, nothing. Only then is the long way taken, that locks row by row and passes over.
"""

from __future__ import annotations

import secrets
from typing import TYPE_CHECKING, Any, ClassVar

from sqlalchemy.engine import Connection
from sqlalchemy.exc import DBAPIError

from rowlock.store.dialects import claim_order as scan
from rowlock.store.dialects.mysql import queries as sql
from rowlock.store.dialects.mysql import server
from rowlock.store.dialects.mysql.claim import claimed_of, run, was_left
from rowlock.store.dialects.mysql.dialect import MySQL
from rowlock.store.types import Claimed, Records, Source, at_most, lease_of

if TYPE_CHECKING:
    from rowlock.store.types import DbLike

AT_ONCE = "SET STATEMENT innodb_lock_wait_timeout = 0 FOR "


class MariaDB(MySQL):
    """MariaDB 10.6 and newer."""

    name: ClassVar[str] = "mariadb"
    label: ClassVar[str] = "MariaDB"
    for_share: ClassVar[str] = "LOCK IN SHARE MODE NOWAIT"
    returning: ClassVar[str] = " RETURNING token, id"

    def or_update(self, key: str, *columns: str) -> str:
        # MariaDB has no row alias, and MySQL has deprecated VALUES().
        return f"ON DUPLICATE KEY UPDATE {', '.join(f'{column} = VALUES({column})' for column in columns)}"

    def claim(self, conn: Connection, db: DbLike, source: Source, limit: int, suspects: int | None) -> list[Claimed]:
        levels = scan.due_levels(self.levels(conn, db, source))
        if len(levels) != 1 or len(set(lease_of(source).values())) != 1 or db.in_transaction(conn):
            return self.claim_levels(conn, db, source, levels, limit, suspects)
        priority, branches = levels[0]
        rows = self._whole(conn, db, source, priority, branches, limit, calm=suspects == 0)
        rows = at_most(suspects, rows, was_left)
        if not rows:
            return []
        # Nothing: somebody has one of them locked, or others took them all, and there may be more behind.
        return self._take_at_once(conn, db, source, rows) or self.claim_levels(
            conn, db, source, levels, limit, suspects
        )

    def _whole(
        self, conn: Connection, db: DbLike, source: Source, priority: int, branches: list[int], limit: int,
        *, calm: bool,
    ) -> list[Any]:  # fmt: skip
        """Return the best due rows, read whole and without locks."""
        per_branch = scan.slice_of(limit, len(branches))
        found: dict[int, Any] = {}
        slices: list[list[scan.Candidate]] = [list[scan.Candidate]() for _ in branches]
        for row in self.candidates(conn, db, source, priority, branches, per_branch, whole=True, calm=calm):
            found[row[1]] = row[1:]
            slices[int(row[0])].append(scan.Candidate(row[8], row[1]))
        return [found[candidate.id] for candidate in scan.merge(slices, per_branch, limit)]

    def _take_at_once(self, conn: Connection, db: DbLike, source: Source, rows: list[Any]) -> list[Claimed]:
        """Take the rows that were read and are still free, if nobody has one of them locked; else none."""
        lease_ms, nonce = source.branches[0].lease_ms, secrets.token_hex(12)  # all branches have this one
        tries = ",".join(f"({row[0]},{row[8]})" for row in rows)
        params = {"nonce": nonce, "lease_ms": lease_ms, "claimed_by": source.claimed_by} | db.now_params()
        statement = sql.take_due(self.in_ids([row[0] for row in rows]), tries, self.now(db))
        try:
            taken = run(conn, AT_ONCE + statement, params).rowcount
        except DBAPIError as error:
            if server.code(error) in server.LOCK_TIMEOUTS | server.CONFLICTS:
                return []
            raise
        if taken != len(rows):
            tokens = ",".join(f"'{nonce}{row[0]:x}'" for row in rows)
            mine = sql.of_tokens(self.in_ids([row[0] for row in rows]), tokens)
            ids = {row[0] for row in run(conn, mine, {})}
            rows = [row for row in rows if row[0] in ids]
        claimed = [claimed_of(row, f"{nonce}{row[0]:x}", lease_ms) for row in rows]
        claimed.sort(key=scan.in_order)
        return claimed

    def fenced_update(
        self, conn: Connection, db: DbLike, assignments: str, records: Records, *, wait: bool = False
    ) -> set[int]:
        if not wait and not db.in_transaction(conn):
            done = self._update_at_once(conn, db, assignments, records)
            if done:
                return done
        return super().fenced_update(conn, db, assignments, records, wait=wait)

    def _update_at_once(self, conn: Connection, db: DbLike, assignments: str, records: Records) -> set[int]:
        """Update all records, if each pair holds and nobody has one of their rows locked; else nothing.

        The clock may be read by the same statement, as it never waits for a lock.
        """
        ids = self.in_ids([record["id"] for record in records])
        pairs = ",".join(f"({record['id']},:token{n})" for n, record in enumerate(records))
        params = {f"token{n}": record["token"] for n, record in enumerate(records)} | db.now_params()
        statement = sql.fenced_update(assignments, records, ids, self.now(db), params)
        try:
            all_held = sql.all_held(ids, pairs, len(records), self.now(db))
            changed = run(conn, AT_ONCE + statement + all_held, params).rowcount
        except DBAPIError as error:
            if server.code(error) in server.LOCK_TIMEOUTS | server.CONFLICTS:
                return set()
            raise
        if changed in {0, len(records)}:
            return {record["id"] for record in records} if changed else set()
        # A hold ended between the two halves of the statement.
        return {row[0] for row in run(conn, sql.changed_of(ids, pairs, self.now(db)), params)}
