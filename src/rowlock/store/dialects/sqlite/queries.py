"""SQLite's statements, and its instants as sortable text: one function builds one statement."""

from __future__ import annotations

import re
from collections.abc import Sequence
from datetime import timedelta
from functools import lru_cache
from typing import Any

from rowlock.store.types import IS_CANCELLED, IS_SUSPECT, Records
from rowlock.store.utc_datetime import from_text, to_text


def plus_ms(instant: str, milliseconds: float) -> str:
    return to_text(from_text(instant) + timedelta(milliseconds=milliseconds))


@lru_cache(maxsize=32)
def levels(branches: int) -> str:
    """Find each branch's priorities with pending rows, by skipping, and the earliest run_at of each."""
    values = ", ".join(f"({n}, :job{n}, :fingerprint{n})" for n in range(branches))
    return f"""
WITH RECURSIVE branch(n, job, fingerprint) AS (VALUES {values}),
level(n, job, fingerprint, priority) AS (
  SELECT b.n, b.job, b.fingerprint,
         (SELECT t.priority FROM rowlock_job t
           WHERE t.state = 'pending' AND t.queue = :queue AND t.job = b.job AND t.fingerprint = b.fingerprint
           ORDER BY t.priority LIMIT 1)
    FROM branch b WHERE NOT EXISTS (SELECT 1 FROM rowlock_pause p WHERE p.queue = :queue)
  UNION ALL
  SELECT l.n, l.job, l.fingerprint,
         (SELECT t.priority FROM rowlock_job t
           WHERE t.state = 'pending' AND t.queue = :queue AND t.job = l.job AND t.fingerprint = l.fingerprint
             AND t.priority > l.priority
           ORDER BY t.priority LIMIT 1)
    FROM level l WHERE l.priority IS NOT NULL)
SELECT l.n, l.priority,
       (SELECT t.run_at FROM rowlock_job t
         WHERE t.state = 'pending' AND t.queue = :queue AND t.job = l.job AND t.fingerprint = l.fingerprint
           AND t.priority = l.priority
         ORDER BY t.run_at LIMIT 1) AS head
  FROM level l WHERE l.priority IS NOT NULL"""


@lru_cache(maxsize=2)
def candidates(*, calm: bool) -> str:
    """Read the due rows of one branch and priority: one index range, in order, no sorting. `calm`: no suspects.

    Columns whose values the condition gives aren't read. Texts are read as bytes, so that one that isn't valid UTF-8
    fails only its own record.
    """
    return f"""
SELECT id, run_at, CAST(payload AS BLOB), CAST(key AS BLOB), attempt, max_attempts, timeout_ms, CAST(headers AS BLOB),
       {IS_CANCELLED}, {IS_SUSPECT}
  FROM rowlock_job t
 WHERE state = 'pending' AND queue = ? AND job = ? AND fingerprint = ? AND priority = ? AND run_at <= ?
   AND attempt < max_attempts{f" AND NOT {IS_SUSPECT}" if calm else ""}
 ORDER BY run_at, id LIMIT ?"""


def due_among(in_ids: str) -> str:
    """Read those of some rows that are due."""
    return f"""
SELECT id, job, fingerprint, CAST(payload AS BLOB), CAST(key AS BLOB), queue, priority, run_at, attempt, max_attempts,
       timeout_ms, CAST(headers AS BLOB), {IS_CANCELLED}
  FROM rowlock_job t NOT INDEXED
 WHERE id {in_ids} AND state = 'pending' AND run_at <= ? AND attempt < max_attempts"""


def places(count: int) -> int:
    """Return the number of places in a statement for `count` values. The rest are NULL.

    There are few such numbers, so SQLite can reuse a compiled statement. To compile an update of the job table costs as
    much as to run it on twenty rows.
    """
    room = 1 << (count - 1).bit_length()
    return room if count > room * 3 // 4 else room * 3 // 4


def take(ids: Sequence[int]) -> tuple[str, tuple[Any, ...]]:
    """Make due rows running: the statement, and the parameters behind nonce, lease, claimed_by and claimed_at."""
    room = places(len(ids))
    return _take(room), (*ids, *[None] * (room - len(ids)))


@lru_cache(maxsize=64)
def _take(room: int) -> str:
    """Make due rows running. A row's token is the claim's nonce and its id."""
    return f"""
UPDATE rowlock_job
   SET state = 'running', attempt = attempt + 1, token = ? || printf('%x', id), lease_expires_at = ?, claimed_by = ?,
       claimed_at = ?
 WHERE id IN ({",".join("?" * room)})"""


@lru_cache(maxsize=64)
def _owned(room: int) -> str:
    """Return the condition that a row is held by its pair of id and token, with an unexpired lease."""
    ids, pairs = ",".join("?" * room), ",".join(["(?,?)"] * room)
    return f"id IN ({ids}) AND (id, token) IN (VALUES {pairs}) AND state = 'running' AND lease_expires_at > ?"


def _owners(records: Records, room: int, now: str) -> list[Any]:
    """Return the parameters of `_owned`."""
    none = [None] * (room - len(records))
    values: list[Any] = [record["id"] for record in records] + none
    for record in records:
        values += (record["id"], record["token"])
    return [*values, *none, *none, now]


def holding(records: Records, now: str) -> tuple[str, tuple[Any, ...]]:
    """Find the ids that are held. They come in one value, because fetching many rows is slow in Python."""
    room = places(len(records))
    return f"SELECT group_concat(id) FROM rowlock_job WHERE {_owned(room)}", tuple(_owners(records, room, now))


def fenced(assignments: str, records: Records, now: str) -> tuple[str, tuple[Any, ...]]:
    """Update records whose values are all the same."""
    room = places(len(records))
    changes, names = _marked(assignments)
    values = [now if name == "now" else records[0][name] for name in names]
    return f"UPDATE rowlock_job AS t SET {changes} WHERE {_owned(room)}", (*values, *_owners(records, room, now))


def fenced_each(assignments: str) -> str:
    """Update one record, for values that differ."""
    return (
        f"UPDATE rowlock_job AS t SET {_changes(assignments)}"
        " WHERE id = :id AND token = :token AND state = 'running' AND lease_expires_at > :rl_now"
    )


@lru_cache(maxsize=64)
def _marked(assignments: str) -> tuple[str, tuple[str, ...]]:
    """Return the assignments with a mark for each value, and the values' names in the order of the marks."""
    return re.sub(r"\{\w+\}", "?", assignments), tuple(re.findall(r"\{(\w+)\}", assignments))


@lru_cache(maxsize=64)
def _changes(assignments: str) -> str:
    return re.sub(r"\{(\w+)\}", lambda match: ":rl_now" if match[1] == "now" else f":{match[1]}", assignments)


@lru_cache(maxsize=4)
def insert(*, one: bool, limited: bool) -> str:
    """Insert rows. `limited`: with the columns that only records with a lock or a limit have."""
    return f"""
INSERT INTO rowlock_job (job, fingerprint, payload, key, queue, priority, state, run_at, attempt, max_attempts,
                         timeout_ms, headers, token, created_at{", lock_name, limit_name" if limited else ""})
VALUES (?, ?, ?, ?, ?, ?, 'pending', ?, 0, ?, ?, ?, ?, ?{", ?, ?" if limited else ""})
    ON CONFLICT (job, key) WHERE state IN ('pending', 'running') AND key IS NOT NULL DO NOTHING
{"RETURNING token, id" if one else ""}"""


@lru_cache(maxsize=512)
def find_recent(keys: int) -> str:
    """Find the last succeeded record of each key, with a probe for each."""
    return f"""
SELECT wanted.column1, (SELECT id FROM rowlock_job INDEXED BY rowlock_job_done_key
                    WHERE job = ?{keys + 1} AND key = wanted.column1 AND state = 'succeeded' AND key IS NOT NULL
                      AND created_at > ?{keys + 2} ORDER BY created_at DESC LIMIT 1)
  FROM (VALUES {", ".join(f"(?{n})" for n in range(1, keys + 1))}) wanted"""
