"""Find due jobs, and claim those that have no lock or limit. `limited.py` claims the rest."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from typing import TYPE_CHECKING

from sqlalchemy.engine import Connection

from rowlock.model.settlement import Settlement
from rowlock.model.suspects import Admit
from rowlock.store.db import database_now
from rowlock.store.dialects import claim_queries as sql
from rowlock.store.dialects.base import fetch
from rowlock.store.jobs.backlog import prepared
from rowlock.store.jobs.settle import success_update
from rowlock.store.types import LIMITED, READY, Candidate, Claimed, ClaimResult, Peek, Source, claim_order

if TYPE_CHECKING:
    from rowlock.store.db import SqlContext


def peek(conn: Connection, db: SqlContext, source: Source) -> Peek:
    """Return whether there is something for this source to claim. Takes no lock."""
    if not source.versions:
        return Peek(due=False, wait=None)
    source = prepared(conn, db, source)
    if source.by_version:
        return _peek_by_version(conn, db, source)
    levels = list(db.dialect.levels(conn, db, source, (READY, LIMITED), sql.BEFORE_ALL))
    due = {level.wait_key for level in levels if level.wait <= 0}
    wait = min((level.wait for level in levels if level.wait > 0), default=None)
    return Peek(due=bool(due), wait=wait, limited=LIMITED in due)


def _peek_by_version(conn: Connection, db: SqlContext, source: Source) -> Peek:
    due, future = db.dialect.read_by_version(conn, db, source, {READY: 1, LIMITED: 1}, Admit.ALL)
    next_at = min(filter(None, (db.dialect.from_db(each.run_at) for each in future)), default=None)
    wait = None if due or next_at is None else (next_at - database_now(conn, db)).total_seconds()
    return Peek(due=bool(due), wait=wait, limited=any(each.wait_key == LIMITED for each in due))


def claim(conn: Connection, db: SqlContext, source: Source, limit: int, suspects: Admit = Admit.ALL) -> list[Claimed]:
    """Take ownership of at most `limit` due jobs, in claim order: priority, run_at, id.

    The same step increments `attempt`. Locked rows are skipped. Of the jobs whose previous attempt crashed, only
    `suspects` are taken.
    """
    if not source.versions or limit < 1:
        return []
    return settle_and_claim(conn, db, source, limit, suspects, ()).claimed


def settle_and_claim(
    conn: Connection, db: SqlContext, source: Source, limit: int, suspects: Admit, successes: Sequence[Settlement]
) -> ClaimResult:
    """Claim jobs and settle `successes` in one commit. The successes must have no result to store.

    The claim runs first, so a slow claim doesn't lock the rows of `successes`. Another connection can settle them.
    """
    source = prepared(conn, db, source)
    update = success_update(db, successes) if successes else None
    if db.dialect.claims_in_one_statement:
        return db.dialect.claim(conn, db, source, limit, suspects, update)
    # Read before BEGIN: with nothing to do, SQLite's write lock isn't needed.
    candidates = read_front(conn, db, source, {READY: limit}, suspects=suspects)
    with db.transaction(conn) if candidates else nullcontext():
        claimed = _claim_candidates(conn, db, source, candidates, limit, suspects)
        return ClaimResult(claimed, db.dialect.fenced_update(conn, db, *update) if update else set())


def _claim_candidates(
    conn: Connection, db: SqlContext, source: Source, candidates: list[Candidate], limit: int, suspects: Admit
) -> list[Claimed]:
    """Claim the candidates. If other workers took or locked some, read more to fill the limit."""
    claimed, tried, window = list[Claimed](), set[int](), limit
    while True:
        untried = [each for each in candidates if each.id not in tried]
        if chosen := suspects.among(untried, lambda each: each.suspect):
            taken = db.dialect.take(conn, db, source, chosen, limit - len(claimed))
            claimed += taken
            suspects = suspects.after(record.suspect for record in taken)
            tried.update(each.id for each in chosen)
        if len(claimed) == limit or len(candidates) < window:
            break
        window *= 4
        candidates = read_front(conn, db, source, {READY: window}, suspects=suspects)
    return sorted(claimed, key=claim_order)


def read_front(
    conn: Connection, db: SqlContext, source: Source, limits: Mapping[str, int], *, suspects: Admit
) -> list[Candidate]:
    """Return the first due jobs of each wait key in `limits`, merged in claim order. Takes no lock."""
    if source.by_version:
        mixed = {key: limit for key, limit in limits.items() if key in (READY, LIMITED)}
        due, _ = db.dialect.read_by_version(conn, db, source, mixed, suspects)
        if parked := {key: limit for key, limit in limits.items() if key not in mixed}:  # a wait list has one version
            due += read_front(conn, db, replace(source, by_version=False), parked, suspects=suspects)
        return sorted(due, key=claim_order)
    statement = sql.candidates(len(limits), db.dialect.due_hint, db.dialect.scan_now(db), suspects=suspects)
    params = sql.parameters(db, source, limits) | {f"limit{n}": limit for n, limit in enumerate(limits.values())}
    by_key: dict[str, list[Candidate]] = {}
    for row in fetch(conn, statement, params):
        by_key.setdefault(row.wait_key, []).append(row)
    front: list[Candidate] = []
    for key, rows in by_key.items():
        due = [row for row in rows if row.is_due]
        if len(due) < len(rows) == limits[key]:  # future jobs may hide due jobs of a lower priority
            due = _read_by_priority(conn, db, source, key, limits[key], suspects=suspects)
        front += due
    return sorted(front, key=claim_order)


def _read_by_priority(
    conn: Connection, db: SqlContext, source: Source, wait_key: str, limit: int, *, suspects: Admit
) -> list[Candidate]:
    dialect, due = db.dialect, list[Candidate]()
    statement = sql.candidates(1, dialect.due_hint, dialect.scan_now(db), suspects=suspects, one_priority=True)
    priority = sql.BEFORE_ALL
    while len(due) < limit:
        levels = list(dialect.levels(conn, db, source, [wait_key], priority))
        if not levels or levels[-1].wait > 0:
            break
        priority = levels[-1].priority
        params = sql.parameters(db, source, [wait_key]) | {"priority": priority, "limit0": limit - len(due)}
        due += fetch(conn, statement, params)
    return due
