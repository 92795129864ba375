"""MySQL's and MariaDB's claim: candidates are read without locks, then locked by primary key.

A locking read locks every row that it examines, even with SKIP LOCKED. A sorted read that returned 5 rows locked 3,000,
and the next worker got none.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from sqlalchemy.engine import Connection
from sqlalchemy.exc import DBAPIError

from rowlock.store.dialects import claim_order as scan
from rowlock.store.dialects.base import LONGEST_TURN_S, Dialect, fetch
from rowlock.store.dialects.mysql import queries as sql
from rowlock.store.dialects.mysql import server
from rowlock.store.types import Claimed, Level, Source, at_most, lease_of

if TYPE_CHECKING:
    from rowlock.store.types import DbLike

Locking = Callable[[int], tuple[str, dict[str, Any]] | None]
"""Returns the next statement that locks at most this many pending rows, with its parameters. None if there is none."""

BEFORE_ALL = -(2**31)
MOST_HINTS = 8


class ClaimHooks(Dialect):
    """The hooks that `store/jobs/claim.py` calls."""

    def levels(self, conn: Connection, db: DbLike, source: Source) -> list[Level]:
        params: dict[str, Any] = {"queue": source.queue} | db.now_params()
        params |= {f"pair{n}": server.pair_of(b.job, b.fingerprint) for n, b in enumerate(source.branches)}
        # The priorities that the last look found are asked for together; only a new one takes another trip.
        hint = db.hints.get(source, ())
        after: tuple[int, ...] = (BEFORE_ALL, *hint)
        heads: dict[tuple[int, int], tuple[int, float] | None] = {}
        while after:
            heads |= self._heads(conn, db, source, after, params)
            after = tuple(sorted({head[0] for head in heads.values() if head} - {key[1] for key in heads}))
        levels = {(key[0], head[0]): head[1] for key, head in heads.items() if head}
        db.hints[source] = tuple(sorted({priority for _, priority in levels}))[:MOST_HINTS]
        return [Level(branch, priority, wait) for (branch, priority), wait in levels.items()]

    def _heads(
        self, conn: Connection, db: DbLike, source: Source, after: tuple[int, ...], params: dict[str, Any]
    ) -> dict[tuple[int, int], tuple[int, float] | None]:
        """Return, by branch and priority, the next row's priority and the seconds until it is due."""
        statement = sql.heads(len(source.branches), len(after), self.scan_now(db))
        rows = fetch(conn, statement, params | {f"after{k}": priority for k, priority in enumerate(after)})
        if any(row[0] == sql.PAUSED for row in rows):
            return {}
        found: dict[tuple[int, int], tuple[int, float] | None] = {}
        found |= {(n, priority): None for n in range(len(source.branches)) for priority in after}
        for n, k, priority, wait_us in rows:
            found[n, after[k]] = (priority, float(wait_us) / 1_000_000)
        return found

    def claim(self, conn: Connection, db: DbLike, source: Source, limit: int, suspects: int | None) -> list[Claimed]:
        return self.claim_levels(conn, db, source, scan.due_levels(self.levels(conn, db, source)), limit, suspects)

    def claim_levels(
        self, conn: Connection, db: DbLike, source: Source, due: list[tuple[int, list[int]]], limit: int,
        suspects: int | None,
    ) -> list[Claimed]:  # fmt: skip
        """Claim from these priorities and branches: read candidates, then lock them by primary key."""
        claimed: list[Claimed] = []
        for priority, branches in due:
            # Read a little more than is asked for, because others may hold some of it.
            wanted = limit - len(claimed)
            candidates = self._best(conn, db, source, priority, branches, wanted + min(wanted, 32), calm=suspects == 0)
            if not candidates:
                continue
            ids = [candidate.id for candidate in candidates]
            taken = self._take(conn, db, source, wanted, self._each(ids, source, db), suspects)
            if not taken:  # others hold all of these, and must not hide what is behind (C2)
                front = self._front(priority, branches, source, db, calm=suspects == 0)
                taken = self._take(conn, db, source, wanted, front, suspects)
            claimed += taken
            if suspects and any(record.suspect for record in taken):
                suspects = 0
            if len(claimed) >= limit:
                break
        return claimed

    def claim_ids(self, conn: Connection, db: DbLike, source: Source, ids: Sequence[int]) -> list[Claimed]:
        return self._take(conn, db, source, len(ids), self._each(list(ids), source, db), None)

    def lock_turn(self, conn: Connection, db: DbLike) -> None:
        # A change, not only a lock: in a cluster, the commit fails if another server has let somebody in.
        conn.exec_driver_sql(
            "INSERT INTO rowlock_meta (name, value) VALUES ('turn', '1')"
            " ON DUPLICATE KEY UPDATE value = MOD(value, 1000000) + 1"
        )

    @contextmanager
    def in_turn(self, conn: Connection, db: DbLike) -> Generator[None]:
        # If this process stands still or loses its network, the server ends the session. Others wait for it.
        conn.exec_driver_sql(f"SET @rowlock_wait = @@SESSION.wait_timeout, SESSION wait_timeout = {LONGEST_TURN_S}")
        try:
            with db.transaction(conn):
                self.lock_turn(conn, db)
                yield
        except Exception:
            self._end_turn(conn)
            raise
        self._end_turn(conn)

    @staticmethod
    def _end_turn(conn: Connection) -> None:
        """Give the session its own limit back. What was claimed has to start, even if that fails."""
        if not conn.invalidated:
            try:
                conn.exec_driver_sql("SET SESSION wait_timeout = @rowlock_wait")
            except DBAPIError:
                conn.invalidate()

    def _best(
        self, conn: Connection, db: DbLike, source: Source, priority: int, branches: list[int], limit: int,
        *, calm: bool,
    ) -> list[scan.Candidate]:  # fmt: skip
        per_branch = scan.slice_of(limit, len(branches))
        slices: list[list[scan.Candidate]] = [list[scan.Candidate]() for _ in branches]
        for row in self.candidates(conn, db, source, priority, branches, per_branch, calm=calm):
            slices[int(row[0])].append(scan.Candidate(row[2], row[1]))
        return scan.merge(slices, per_branch, limit)

    def candidates(
        self,
        conn: Connection,
        db: DbLike,
        source: Source,
        priority: int,
        branches: list[int],
        per_branch: int,
        **more: bool,
    ) -> list[Any]:
        """Return the best due rows of each branch, read without locks: place, id and run_at, or all if `whole`."""
        statement = sql.candidates(len(branches), per_branch, self.scan_now(db), **more)
        params: dict[str, Any] = {"queue": source.queue, "priority": priority} | db.now_params()
        for place, n in enumerate(branches):
            branch = source.branches[n]
            params[f"pair{place}"] = server.pair_of(branch.job, branch.fingerprint)
        return fetch(conn, statement, params)

    def _each(self, ids: list[int], source: Source, db: DbLike) -> Locking:
        """Lock these rows, best first, as many at a time as are still needed. So no other rows get locked."""
        rest = list(ids)

        def lock(needed: int) -> tuple[str, dict[str, Any]] | None:
            part = rest[:needed]
            del rest[:needed]
            return (sql.lock_pending(self.in_ids(part), self.scan_now(db)), {}) if part else None

        return lock

    def _front(self, priority: int, branches: list[int], source: Source, db: DbLike, *, calm: bool) -> Locking:
        """Lock each branch's first rows that nobody holds, in the order of the index, so that no sort locks more."""
        rest = [source.branches[n] for n in branches]

        def lock(needed: int) -> tuple[str, dict[str, Any]] | None:
            if not rest:
                return None
            branch = rest.pop(0)
            params = {
                "queue": source.queue,
                "priority": priority,
                "pair": server.pair_of(branch.job, branch.fingerprint),
            }
            return sql.lock_first(needed, self.scan_now(db), calm=calm), params

        return lock

    def _take(
        self, conn: Connection, db: DbLike, source: Source, limit: int, locking: Locking, suspects: int | None
    ) -> list[Claimed]:
        leases, nonce = lease_of(source), secrets.token_hex(12)
        locked: list[Any] = []
        with db.transaction(conn):
            while len(locked) < limit and (statement := locking(limit - len(locked))):
                locked += run(conn, statement[0], statement[1] | db.now_params()).all()
            locked = at_most(suspects, locked, was_left)
            by_lease: dict[int, list[int]] = {}
            for row in locked:
                by_lease.setdefault(leases[row[1]], []).append(row[0])
            for lease_ms, part in by_lease.items():
                run(
                    conn,
                    sql.take(self.in_ids(part), self.now(db)),
                    {"nonce": nonce, "lease_ms": lease_ms, "claimed_by": source.claimed_by} | db.now_params(),
                )
        claimed = [claimed_of(row, f"{nonce}{row[0]:x}", leases[row[1]]) for row in locked]
        claimed.sort(key=scan.in_order)
        return claimed


def run(conn: Connection, statement: str, params: Mapping[str, Any]) -> Any:
    """Run a statement that is written anew each time, because it has a list of ids. SQLAlchemy needn't compile it."""
    return conn.exec_driver_sql(*sql.bound(statement, params))


def was_left(row: Any) -> bool:
    """Return whether the last attempt of a row never ended."""
    return row[8] > 0 and row[12] is None


def claimed_of(row: Any, token: str, lease_ms: int) -> Claimed:
    """Return a row as it is after the claim. It was read before."""
    return Claimed._make(
        (*row[:8], row[8] + 1, *row[9:12], token, lease_ms, row[13], row[14] / 1_000_000, was_left(row), False)
    )
