"""Claim records that have a lock or a limit.

One transaction at a time judges how much room there is (see `room.py`), in all workers together.

If the records of a full lock or limit crowd the front, they move into a line: another range of the same index. Nobody
reads a full line, however long it is, and its first record can be found at once when there is room.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from functools import lru_cache
from time import monotonic
from typing import TYPE_CHECKING, Any, NamedTuple

from sqlalchemy import select, text
from sqlalchemy.engine import Connection
from sqlalchemy.exc import DBAPIError

from rowlock.store import schema
from rowlock.store.db import database_now
from rowlock.store.dialects.base import fetch
from rowlock.store.dialects.claim_order import in_order
from rowlock.store.fingerprints import OUT_OF_LINE, SIZE, in_line, marked, plain
from rowlock.store.jobs.known_jobs import MOST_ANNOUNCED, Pair, note
from rowlock.store.jobs.room import Room
from rowlock.store.types import Branch, Claimed, Look, Range, Source, Waiting

if TYPE_CHECKING:
    from rowlock.store.db import Db

MOST_LINES = 64
"""The most lines that one claim takes records from."""
LOOK_S = 5.0
"""How long claims don't wait for their turn after one has waited in vain."""
MOST_BLOCKED = 32
"""More records than this that can't start don't stay at the front."""
MANY = 2_000
"""How many records to read at once where they crowd the front."""
LONGEST_S = 0.1
"""How long one claim goes on to clear the front."""
IN_LINE = -1
ALWAYS = datetime(1970, 1, 1, tzinfo=UTC)
"""Of a line that has to be looked at each time, since a record in work can end at any moment."""


class Line(NamedTuple):
    """Records of one job in one queue that wait for the same lock and limit."""

    fingerprint: str
    job: str
    lock: str | None
    limit: str | None


@lru_cache(maxsize=64)
def with_limited(source: Source) -> Source:
    """Return the source with the branches of its limited records behind its own."""
    more = tuple(Branch(each.job, marked(each.fingerprint), each.lease_ms) for each in source.branches)
    return replace(source, branches=source.branches + more)


def look(conn: Connection, db: Db, source: Source) -> Look:
    """Return whether a line has room, and else when a rate lets the next record start. Reads without a lock."""
    c = schema.wait_list.c
    there = select(c.opens_at).where(c.queue == source.queue).limit(1)
    if not fetch(conn, there):
        return Look(due=False, wait=None)
    lines = _Lines(conn, db, source, Room(conn, db))
    if lines.ready or lines.full:
        return Look(due=True, wait=0.0, limited=True)
    now = database_now(conn, db)
    opening = fetch(conn, there.where(c.opens_at > now).order_by(c.opens_at))
    return Look(due=False, wait=(opening[0][0] - now).total_seconds() if opening else None, limited=True)


def claim(conn: Connection, db: Db, source: Source, limit: int, suspects: int | None) -> list[Claimed]:
    """Claim due records with a lock or a limit, as many as are among the first `limit` of all records and can start."""
    if not source.branches or monotonic() < db.turn_is_free_at:
        return []
    try:
        with db.in_turn(conn):
            return sorted(_Claim(conn, db, source, suspects).run(limit), key=in_order)
    except DBAPIError as error:
        timeout = db.dialect.is_lock_timeout(error)
        if db.in_transaction(conn) or not (timeout or db.dialect.is_conflict(error)):
            raise
        if timeout:  # a worker stands still while it has the turn, and plain records don't wait for that each time
            db.turn_is_free_at = monotonic() + LOOK_S
        return []


class _Claim:
    """One claim, in the transaction that nobody else has at the same time."""

    def __init__(self, conn: Connection, db: Db, source: Source, suspects: int | None) -> None:
        self._conn, self._db, self._source, self._suspects = conn, db, source, suspects
        self._room = Room(conn, db)
        self._locked = set[int]()
        """Records that could start, but somebody has locked them."""

    def run(self, limit: int) -> list[Claimed]:
        claimed: list[Claimed] = []
        most, until = limit + MOST_BLOCKED, monotonic() + LONGEST_S
        while True:
            most = 1 << (most - 1).bit_length()  # each number that is written out is a statement of its own to prepare
            both, calm = with_limited(self._source), self._suspects == 0
            front = self._db.dialect.front(self._conn, self._db, both, most, calm=calm)
            waiting = [*front, *self._heads(limit - len(claimed), calm=calm)]
            end = front[-1] if len(front) >= most else None
            chosen, blocked, others = self._choose(sorted(waiting, key=_place), end, limit - len(claimed))
            taken = self._take(chosen)
            claimed += taken
            if len(blocked) > MOST_BLOCKED or (blocked and not chosen):
                self._line_up(blocked)
            # Where a full lock or limit crowds the front, others that can start may be behind.
            if len(claimed) >= limit or monotonic() > until:
                return claimed
            if len(taken) < len(chosen):
                continue  # others can start instead
            if end is None or others:
                return claimed
            most = MANY

    def _heads(self, limit: int, *, calm: bool) -> list[Waiting]:
        """Return the first records of the lines that have room. Reads without a lock."""
        found = _Lines(self._conn, self._db, self._source, self._room)
        self._set_opening(found.full)
        lines = found.ready[:MOST_LINES]
        if len(lines) < len(found.ready):  # these go behind the others, so that none waits for ever
            self._set_opening(dict.fromkeys(lines, database_now(self._conn, self._db)))
        more = len(self._locked)
        ranges = [
            Range(line.job, line.fingerprint, None, min(self._room.left(line.lock, line.limit), limit) + more)
            for line in lines
        ]
        heads = self._db.dialect.first_of(self._conn, self._db, self._source.queue, ranges, calm=calm)
        for n in set(range(len(lines))) - {head.place for head in heads}:
            self._end_line(lines[n])
        return [head._replace(place=IN_LINE) for head in heads]

    def _choose(
        self, waiting: Sequence[Waiting], end: Waiting | None, limit: int
    ) -> tuple[list[Waiting], list[Waiting], int]:
        """Return the records to claim, those that can't start, and the number of plain records between them.

        Nothing behind `end` is chosen, because there may be better records that weren't read.
        """
        self._room.look_up({record.limit for record in waiting})
        chosen, blocked, others = list[Waiting](), list[Waiting](), 0
        for record in waiting:
            if len(chosen) + others >= limit or (end is not None and _place(record) > _place(end)):
                break
            if record.id in self._locked or (record.suspect and self._suspects == 0):
                continue
            if record.lock is record.limit is None:
                others += 1
            elif self._room.left(record.lock, record.limit):
                self._room.take(record.lock, record.limit)
                chosen.append(record)
            else:
                if record.place != IN_LINE:
                    blocked.append(record)
                continue
            if record.suspect and self._suspects:
                self._suspects -= 1
        return chosen, blocked, others

    def _take(self, chosen: Sequence[Waiting]) -> list[Claimed]:
        """Claim these records, except for those that somebody has locked."""
        if not chosen:
            return []
        conn, db, wanted = self._conn, self._db, {record.id: record for record in chosen}
        claimed = db.dialect.claim_ids(conn, db, self._source, list(wanted))
        if lined := [record.id for record in claimed if len(record.fingerprint) > SIZE]:
            conn.execute(text(
                f"UPDATE rowlock_job {db.dialect.looking.by_id} SET {OUT_OF_LINE} WHERE id {db.dialect.in_ids(lined)}"
            ))  # fmt: skip
        for id_ in wanted.keys() - {record.id for record in claimed}:
            self._locked.add(id_)
            self._room.take(wanted[id_].lock, wanted[id_].limit, -1)
        self._room.started(wanted[record.id].limit for record in claimed)
        return [
            record._replace(
                fingerprint=plain(record.fingerprint), suspect=bool(wanted[record.id].suspect), limited=True
            )
            for record in claimed
        ]

    def _line_up(self, blocked: Sequence[Waiting]) -> None:
        """Move records that can't start into their lines."""
        conn, dialect, lines = self._conn, self._db.dialect, dict[int, Line]()
        for record in blocked:
            branch = with_limited(self._source).branches[record.place]
            fingerprint = in_line(branch.fingerprint, self._source.queue, branch.job, record.lock, record.limit)
            lines[record.id] = Line(fingerprint, branch.job, record.lock, record.limit)
        distinct = set(lines.values())
        self._set_opening({line: self._room.opens_at(line.limit) or ALWAYS for line in distinct})
        # Now, not within a minute: workers of a version without locks would block the records that just moved.
        note(conn, self._db, [Pair(line.job, line.fingerprint) for line in distinct][:MOST_ANNOUNCED])
        ids = list(lines)
        for start in range(0, len(ids), dialect.max_batch):
            part, still = dialect.in_ids(ids[start : start + dialect.max_batch]), dialect.is_still("pending")
            locked = f"SELECT id FROM rowlock_job {dialect.looking.by_id} WHERE id {part} AND {still}"
            if free := [row[0] for row in fetch(conn, text(f"{locked} {dialect.skip_locked()}"))]:
                there = " ".join(f"WHEN {id_} THEN '{lines[id_].fingerprint}'" for id_ in free)
                conn.execute(text(
                    f"UPDATE rowlock_job {dialect.looking.by_id} SET fingerprint = CASE id {there} END"
                    f" WHERE id {dialect.in_ids(free)}"
                ))  # fmt: skip

    def _set_opening(self, lines: Mapping[Line, datetime]) -> None:
        """Write when these lines may have room again. Make those that don't exist."""
        if lines:
            columns = (*_LINE, "queue", "opens_at")
            known = self._db.dialect.or_update("fingerprint", "opens_at")
            self._conn.execute(
                text(f"INSERT INTO rowlock_wait_list ({', '.join(columns)}) VALUES (:{', :'.join(columns)}) {known}"),
                [
                    dict(zip(columns, (*line, self._source.queue, self._db.dialect.to_db(at)), strict=True))
                    for line, at in lines.items()
                ],
            )

    def _end_line(self, line: Line) -> None:
        """Forget a line if nobody stands in it any more."""
        condition, values = self._db.dialect.in_pair(self._source.queue, line.job, line.fingerprint)
        anyone = f"SELECT 1 FROM rowlock_job {self._db.dialect.due_hint} WHERE {condition} LIMIT 1"
        if not fetch(self._conn, text(anyone), values):
            self._conn.execute(schema.wait_list.delete().where(schema.wait_list.c.fingerprint == line.fingerprint))


_LINE = ("fingerprint", "job", "lock_name", "limit_name")


class _Lines:
    """The lines of a queue that may have room, if it isn't paused. Reads without a lock."""

    def __init__(self, conn: Connection, db: Db, source: Source, room: Room) -> None:
        self.ready: list[Line] = []
        """Lines whose first records can start. If there are more than 64, some of them."""
        self.full: dict[Line, datetime] = {}
        """Lines whose limit is full, and when it may have room again."""
        known = {each.pair for each in with_limited(source).branches}
        most, seen = 2 * MOST_LINES, 0
        while True:
            rows = fetch(conn, text(
                f"SELECT {', '.join(_LINE)} FROM rowlock_wait_list WHERE queue = :queue"
                f" AND opens_at <= {db.dialect.scan_now(db)}"
                f" AND NOT EXISTS (SELECT 1 FROM rowlock_pause p WHERE p.queue = :queue) ORDER BY opens_at LIMIT {most}"
            ), {"queue": source.queue} | db.now_params())  # fmt: skip
            lines = [Line(*row) for row in rows[seen:] if (row[1], row[0][:SIZE]) in known]
            room.look_up(line.limit for line in lines)
            for line in lines:
                if room.left(line.lock, line.limit):
                    self.ready.append(line)
                elif (opens_at := room.opens_at(line.limit)) is not None:
                    self.full[line] = opens_at
            if len(self.ready) > MOST_LINES or len(rows) < most:
                return
            most, seen = 8 * most, len(rows)  # the others are held by records in work


def _place(record: Waiting) -> tuple[Any, ...]:
    """Return the sort key of the claim order."""
    return record[:3]
