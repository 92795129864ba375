"""The jobs that running programs know, and the records that none of them does.

A worker claims only pairs of job and fingerprint that it knows, so an old program leaves a new one's records alone.
A pair is unknown only when nobody has announced it for `unknown_ms`, and its record has waited as long.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, NamedTuple

from sqlalchemy import func, select, text
from sqlalchemy.engine import Connection

from rowlock.model.settlement import Category, State
from rowlock.model.validation import counted
from rowlock.store import schema
from rowlock.store.db import database_now
from rowlock.store.dialects.base import fetch
from rowlock.store.fingerprints import MARK, marked, plain
from rowlock.store.types import Rescued
from rowlock.store.workers import LIVELY

if TYPE_CHECKING:
    from rowlock.store.db import Db

MOST_COUNTED = 1_000
MOST_ANNOUNCED = 200
"""The most lines that are announced. If there are more, workers of a version without locks may block their records."""
FORGET_STORED = timedelta(hours=1)
"""Lines of records that wait for a lock come and go. Nobody needs their announcements for longer."""


class Pair(NamedTuple):
    """A job's name (or alias) and the fingerprint of an input type: a program knows both, or can't run the record."""

    job: str
    fingerprint: str


def announce(conn: Connection, db: Db, pairs: Collection[Pair]) -> None:
    """Announce that this process knows these pairs. Call it at the start and each minute."""
    if not pairs:
        return
    # Workers of a version without locks and limits would block these records, if nobody announced their stored forms.
    c = schema.wait_list.c
    forms = {Pair(job, marked(fingerprint)) for job, fingerprint in pairs}
    lines = {Pair(*row) for row in conn.execute(select(c.job, c.fingerprint).limit(MOST_ANNOUNCED))}
    known = forms.union(pairs, (line for line in lines if Pair(line.job, plain(line.fingerprint)) in pairs))
    with db.transaction(conn):
        note(conn, db, known)
    # Read first: a DELETE with this condition would lock every row that it examines on MariaDB.
    c, old = schema.known_job.c, database_now(conn, db) - FORGET_STORED
    stale = select(c.pair).where(c.fingerprint.startswith(MARK), c.announced_at < old).limit(MOST_COUNTED)
    if gone := list(conn.execute(stale).scalars()):
        conn.execute(schema.known_job.delete().where(c.pair.in_(gone)))


def note(conn: Connection, db: Db, pairs: Iterable[Pair]) -> None:
    """Write that a running program knows these pairs now."""
    rows = [{"pair": _key(pair), "job": pair.job, "fingerprint": pair.fingerprint} for pair in sorted(pairs)]
    db.dialect.upsert_programs(conn, db, rows)


def block_unknown(
    conn: Connection, db: Db, known: Collection[Pair], unknown_ms: int, limit: int = 200
) -> list[Rescued]:
    """Block due records with a pair that nobody has announced for `unknown_ms`. They are kept whole.

    The category is `unknown_job` if no program knows the job's name, `schema_mismatch` if one knows it with another
    input. At most `limit` of each pair in one call.
    """
    found = _not_known(conn, db, known)
    if not found:
        return []
    since = database_now(conn, db) - timedelta(milliseconds=unknown_ms)
    announced = _announced(conn, since, inclusive=unknown_ms > 0)
    names = {pair.job for pair in known} | {pair.job for pair in announced}
    blocked: list[Rescued] = []
    for queue, job, fingerprint in found:
        if Pair(job, plain(fingerprint)) not in announced:
            category = Category.SCHEMA_MISMATCH if job in names else Category.UNKNOWN_JOB
            blocked += _block(conn, db, (queue, job, fingerprint), since, category, limit)
    return blocked


def strangers(conn: Connection, db: Db, known: Collection[Pair], unknown_ms: int) -> set[Pair]:
    """Return the pairs of pending records, due or not, that are not `known` and that nobody has announced of late."""
    found = {Pair(job, plain(fingerprint)) for _, job, fingerprint in _not_known(conn, db, known)}
    if not found:
        return found
    since = database_now(conn, db) - timedelta(milliseconds=unknown_ms)
    return found - _announced(conn, since, inclusive=unknown_ms > 0)


def may_wait_for_ever(conn: Connection, db: Db, unknown: Collection[Pair], own: Collection[str]) -> set[Pair]:
    """Return those of the `unknown` pairs that perhaps no running worker knows.

    `own` are the names of the jobs that this program runs. Their pairs are returned even if a running worker knows
    them, because a deploy will replace that worker.
    """
    running = _announced(conn, database_now(conn, db) - LIVELY, inclusive=True) if unknown else set[Pair]()
    return {pair for pair in unknown if pair.job in own or pair not in running}


def left_behind(conn: Connection, db: Db, known: Collection[Pair], own: Collection[str]) -> dict[str, str]:
    """Return a sentence for each job with pending records that may wait for ever: how many there are, and what to do.

    `own` are the names of the jobs that this program runs.
    """
    found = _not_known(conn, db, known)
    if not found:
        return {}
    waiting = may_wait_for_ever(conn, db, {Pair(job, plain(fingerprint)) for _, job, fingerprint in found}, own)
    counts: Counter[str] = Counter()
    for queue, job, fingerprint in found:
        if Pair(job, plain(fingerprint)) in waiting:
            pair, values = db.dialect.in_pair(queue, job, fingerprint)
            some = f"SELECT 1 FROM rowlock_job {db.dialect.due_hint} WHERE {pair} LIMIT {MOST_COUNTED}"
            counts[job] += fetch(conn, text(f"SELECT count(*) FROM ({some}) AS counted"), values)[0][0]
    return {job: _sentence(job, count, own=job in own) for job, count in counts.items()}


def _sentence(job: str, count: int, *, own: bool) -> str:
    records = counted(count, "pending record")
    if count >= MOST_COUNTED:
        records = f"at least {records}"
    if own:
        return (
            f"{records} of job {job!r} can't run here, because this program knows the job with another input; add "
            f"theirs to the job's accepts=…, or keep a worker running of the version that enqueued them"
        )
    return (
        f"{records} of job {job!r} can't run, because no running program knows the job with their input; start one "
        f"that does, or add the name to the aliases=… of a job that was renamed"
    )


def last_announced(conn: Connection, db: Db, pair: Pair) -> datetime | None:
    """When a serving process last said that it knows this pair; None if none has in the last 30 days."""
    row = conn.execute(select(schema.known_job.c.announced_at).where(schema.known_job.c.pair == _key(pair))).first()
    return None if row is None else row[0]


def runnable_blocked(conn: Connection, db: Db, jobs: Collection[str]) -> list[tuple[Pair, int]]:
    """Return how many records of these jobs were blocked as unknown or mismatched, for each pair."""
    c = schema.job.c
    categories = (Category.UNKNOWN_JOB.value, Category.SCHEMA_MISMATCH.value)
    rows = fetch(
        conn,
        select(c.job, c.fingerprint, func.count())
        .where(c.state == State.BLOCKED.value, c.error_category.in_(categories), c.job.in_(jobs))
        .group_by(c.job, c.fingerprint),
    )
    return [(Pair(row[0], row[1]), row[2]) for row in rows]


def _announced(conn: Connection, since: datetime, *, inclusive: bool) -> set[Pair]:
    c = schema.known_job.c
    recent = c.announced_at >= since if inclusive else c.announced_at > since
    return {Pair(row[0], row[1]) for row in conn.execute(select(c.job, c.fingerprint).where(recent))}


def _block(
    conn: Connection, db: Db, found: tuple[str, str, str], due: datetime, category: Category, limit: int
) -> list[Rescued]:
    queue, job, fingerprint = found
    pair, values = db.dialect.in_pair(queue, job, fingerprint)
    rows: list[Any] = []
    with db.transaction(conn):
        for priority in _priorities(conn, db, pair, values):  # of each a range of the index, however many wait
            condition = f"{pair} AND priority = :priority AND run_at <= :due"
            rows += fetch(
                conn,
                text(
                    f"SELECT id, attempt FROM rowlock_job {db.dialect.due_hint} WHERE {condition}"
                    f" ORDER BY run_at LIMIT {limit - len(rows)} {db.dialect.skip_locked()}"
                ),
                values | {"priority": priority, "due": db.dialect.to_db(due)} | db.now_params(),
            )
            if len(rows) >= limit:
                break
        if not rows:
            return []
        conn.execute(
            text(
                f"UPDATE rowlock_job {db.dialect.looking.by_id} SET state = 'blocked', error_category = '{category}',"
                f" error_class = NULL, error_summary = NULL, finished_at = {db.dialect.now(db)}"
                f" WHERE id {db.dialect.in_ids([row[0] for row in rows])} AND {db.dialect.is_still('pending')}"
            ),
            db.now_params(),
        )
    return [Rescued(row[0], job, queue, row[1], State.BLOCKED, category) for row in rows]


def _priorities(conn: Connection, db: Db, pair: str, values: dict[str, Any]) -> Iterator[int]:
    """Return the priorities of a pair's pending records, best first: one probe for each, when it is asked for."""
    further, params = "", values
    while True:
        statement = (
            f"SELECT priority FROM rowlock_job {db.dialect.due_hint} WHERE {pair}{further} ORDER BY priority LIMIT 1"
        )
        rows = fetch(conn, text(statement), params)
        if not rows:
            return
        yield rows[0][0]
        further, params = " AND priority > :last", values | {"last": rows[0][0]}


def _not_known(conn: Connection, db: Db, known: Collection[Pair]) -> list[tuple[str, str, str]]:
    return [found for found in db.dialect.pending_pairs(conn) if Pair(found[1], plain(found[2])) not in known]


def _key(pair: Pair) -> str:
    return hashlib.sha256(pair.job.encode() + b"\0" + pair.fingerprint.encode()).hexdigest()
