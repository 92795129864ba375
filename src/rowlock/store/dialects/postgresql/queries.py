"""PostgreSQL's statements: one function builds one."""

from __future__ import annotations

import hashlib
import random
import re
import struct
import time
from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache

from sqlalchemy import text
from sqlalchemy.engine import Connection
from sqlalchemy.exc import DBAPIError

from rowlock.errors import EnqueueBusy
from rowlock.store.types import IS_CANCELLED, IS_SUSPECT, PARAMETERS, Row, error_number

_TYPES = {"instant": "timestamptz"}
MOST_RESERVED = 1_000
"""More keys than this in one call of a caller's transaction are left to the unique index: each reserved key is a
lock in the server's shared table, which has room for a few thousand."""
OUT_OF_MEMORY = "53200"


# A claim reads one index range for each priority of each pair of job and fingerprint, best priority first. It finds the
# priorities by skipping: one index probe each, however many rows wait. `starts.py` says where it begins to read.
#
# The partial index `rowlock_job_due` serves only statements that repeat its condition, `state = 'pending'`, word for
# word.
#
# Where rows are named by id, the condition is `(state || '') = …`. It hides the indexes of all rows in that state from
# the planner, which prefers them to the primary key at small numbers, and then reads every record in work.

_BRANCHES = """
branch AS MATERIALIZED (
  SELECT b.job, b.fingerprint, b.n
    FROM unnest(CAST(:jobs AS text[]), CAST(:fingerprints AS text[])) WITH ORDINALITY AS b(job, fingerprint, n)
   WHERE NOT EXISTS (SELECT 1 FROM rowlock_pause p WHERE p.queue = :queue))"""
_LEVELS = f"""{_BRANCHES},
level(job, fingerprint, n, priority) AS (
  SELECT b.job, b.fingerprint, b.n,
         (SELECT t.priority FROM rowlock_job t
           WHERE t.state = 'pending' AND t.queue = :queue AND t.job = b.job AND t.fingerprint = b.fingerprint
           ORDER BY t.priority LIMIT 1)
    FROM branch b
  UNION ALL
  SELECT l.job, l.fingerprint, l.n,
         (SELECT t.priority FROM rowlock_job t
           WHERE t.state = 'pending' AND t.queue = :queue AND t.job = l.job AND t.fingerprint = l.fingerprint
             AND t.priority > l.priority
           ORDER BY t.priority LIMIT 1)
    FROM level l WHERE l.priority IS NOT NULL)"""
_LEVELS_FROM = f"""{_BRANCHES},
found(job, fingerprint, n, priority, high) AS (
  SELECT b.job, b.fingerprint, b.n,
         (SELECT t.priority FROM rowlock_job t
           WHERE t.state = 'pending' AND t.queue = :queue AND t.job = b.job AND t.fingerprint = b.fingerprint
             AND t.priority > g.low AND t.priority < g.high
           ORDER BY t.priority LIMIT 1), g.high
    FROM branch b JOIN unnest(CAST(:gap_of AS bigint[]), CAST(:lows AS integer[]), CAST(:highs AS integer[]))
      AS g(n, low, high) ON g.n = b.n
  UNION ALL
  SELECT f.job, f.fingerprint, f.n,
         (SELECT t.priority FROM rowlock_job t
           WHERE t.state = 'pending' AND t.queue = :queue AND t.job = f.job AND t.fingerprint = f.fingerprint
             AND t.priority > f.priority AND t.priority < f.high
           ORDER BY t.priority LIMIT 1), f.high
    FROM found f WHERE f.priority IS NOT NULL),
level(job, fingerprint, n, priority, run_at, id) AS (
  SELECT job, fingerprint, n, priority, CAST('-infinity' AS timestamptz), CAST(0 AS bigint) FROM found
  UNION ALL
  SELECT b.job, b.fingerprint, b.n, s.priority, s.run_at, s.id
    FROM branch b JOIN unnest(CAST(:start_of AS bigint[]), CAST(:priorities AS integer[]),
                              CAST(:run_ats AS timestamptz[]), CAST(:last_ids AS bigint[]))
      AS s(n, priority, run_at, id) ON s.n = b.n)"""
"""Like `_LEVELS`, but known priorities begin at their last claimed record. Others are looked for between them."""
_OF_LEVEL = """t.state = 'pending' AND t.queue = :queue AND t.job = l.job AND t.fingerprint = l.fingerprint
        AND t.priority = l.priority"""


def _levels(starts: bool) -> tuple[str, str]:
    """Return the levels, and the condition for the records of one."""
    if starts:
        return _LEVELS_FROM, f"{_OF_LEVEL} AND (t.run_at, t.id) >= (l.run_at, l.id)"
    return _LEVELS, _OF_LEVEL


@lru_cache(maxsize=16)
def levels(scan_now: str, *, starts: bool) -> str:
    """Find the first record of each branch and priority, and the seconds until it is due."""
    ctes, of_level = _levels(starts)
    return f"""
WITH RECURSIVE {ctes}
SELECT h.n, h.priority, extract(epoch FROM h.head - {scan_now})
  FROM (SELECT l.n, l.priority,
               (SELECT t.run_at FROM rowlock_job t
                 WHERE {of_level}
                 ORDER BY t.run_at, t.id LIMIT 1) AS head
          FROM level l WHERE l.priority IS NOT NULL) h
 WHERE h.head IS NOT NULL"""


@lru_cache(maxsize=64)
def front(most: int, scan_now: str, *, calm: bool) -> str:
    """Read the first due records in claim order, without locks. `calm`: no suspects."""
    return f"""
WITH RECURSIVE {_LEVELS}
SELECT l.priority, due.run_at, due.id, l.n - 1, due.lock_name, due.limit_name, due.suspect
  FROM (SELECT * FROM level WHERE priority IS NOT NULL ORDER BY priority) l
 CROSS JOIN LATERAL (
   SELECT t.id, t.run_at, t.lock_name, t.limit_name, {IS_SUSPECT} AS suspect FROM rowlock_job t
    WHERE {_OF_LEVEL} AND t.run_at <= {scan_now} AND t.attempt < t.max_attempts
      {f"AND NOT {IS_SUSPECT}" if calm else ""}
    ORDER BY t.run_at, t.id LIMIT {most}) due
 ORDER BY l.priority, due.run_at, due.id LIMIT {most}"""


FIRST_SUSPECT = "(SELECT id FROM candidate WHERE suspect LIMIT 1)"


@lru_cache(maxsize=256)
def claim(over: int, scan_now: str, now: str, suspects: int | None, *, starts: bool) -> str:
    """Claim due records, best first.

    `over` is how many candidates to read. `suspects` is how many records may be claimed whose last attempt never
    ended: none, one, or any number if it is None.

    Candidates are read without locks, so only the rows that are returned get locked. `id = ANY(ARRAY(…))` keeps
    the primary key's index at every batch size; a join flips to a full scan.
    """
    calm = f" AND NOT {IS_SUSPECT}" if suspects == 0 else ""
    alone = f"\n     AND (NOT {IS_SUSPECT} OR t.id = {FIRST_SUSPECT})" if suspects else ""
    ctes, of_level = _levels(starts)
    return f"""
WITH RECURSIVE {ctes},
candidate AS (
  SELECT due.id, due.suspect
    FROM (SELECT * FROM level WHERE priority IS NOT NULL ORDER BY priority) l
   CROSS JOIN LATERAL (
     SELECT t.id, t.run_at, {IS_SUSPECT} AS suspect FROM rowlock_job t
      WHERE {of_level} AND t.run_at <= {scan_now} AND t.attempt < t.max_attempts{calm}
      ORDER BY t.run_at, t.id LIMIT {over}) due
   ORDER BY l.priority, due.run_at, due.id LIMIT {over}),
held AS (
  SELECT t.id FROM rowlock_job t
   WHERE t.id = ANY(ARRAY(SELECT id FROM candidate))
     AND (t.state || '') = 'pending' AND t.run_at <= {scan_now} AND t.attempt < t.max_attempts{calm}{alone}
   ORDER BY t.priority, t.run_at, t.id LIMIT CAST(:limit AS bigint) FOR UPDATE SKIP LOCKED)
{_take(now, f"coalesce(t.id = {FIRST_SUSPECT}, false)" if suspects else "false")}"""


def _take(now: str, suspect: str) -> str:
    """Make the rows of `held` running, and return them."""
    return f"""UPDATE rowlock_job AS t
   SET state = 'running', attempt = t.attempt + 1,
       token = replace(CAST(gen_random_uuid() AS text), '-', ''),
       lease = {now} + (CAST(:leases AS bigint[]))[array_position(CAST(:jobs AS text[]), t.job)]
         * interval '1 millisecond',
       claimed_by = :claimed_by, claimed_at = {now}
 WHERE t.id = ANY(ARRAY(SELECT id FROM held))
RETURNING t.id, t.job, t.fingerprint, t.payload, t.key, t.queue, t.priority, t.run_at, t.attempt, t.max_attempts,
          t.timeout_ms, t.headers, t.token, {IS_CANCELLED},
          CAST(extract(epoch FROM {now} - t.run_at) AS double precision),
          {suspect}"""


@lru_cache(maxsize=4)
def claim_ids(scan_now: str, now: str) -> str:
    """Claim those of some records that are still due."""
    return f"""
WITH held AS (
  SELECT t.id FROM rowlock_job t
   WHERE t.id = ANY(CAST(:ids AS bigint[]))
     AND (t.state || '') = 'pending' AND t.run_at <= {scan_now} AND t.attempt < t.max_attempts
   FOR UPDATE SKIP LOCKED)
{_take(now, "false")}"""


def type_of(name: str) -> str:
    """Return PostgreSQL's type for a value of `PARAMETERS`."""
    return _TYPES.get(PARAMETERS[name], PARAMETERS[name])


def parameters_of(assignments: str) -> list[str]:
    return [name for name in PARAMETERS if f"{{{name}}}" in assignments]


@lru_cache(maxsize=256)
def fenced_update(assignments: str, now: str, varying: tuple[str, ...], wait: bool) -> str:
    """Update the records that the pairs of id and token still own.

    The clock is the output of an aggregate over the locked rows, so it is read after the last lock, whatever the plan.
    As a plain condition beside them, a sequential scan reads it first, and revives a lease that ended during the wait.
    The deadline that counts is the locked row's, since the statement's own snapshot may be older than the wait.
    """

    def value(match: re.Match[str]) -> str:
        name = match[1]
        if name == "now":
            return "(SELECT now FROM clock)"
        kind = type_of(name)
        if name in varying:
            return f"(CAST(:{name} AS {kind}[]))[array_position(CAST(:ids AS bigint[]), t.id)]"
        return f"CAST(:{name} AS {kind})"

    changes = re.sub(r"\{(\w+)\}", value, assignments)
    return f"""
WITH pair AS MATERIALIZED (
  SELECT p.id, p.token FROM unnest(CAST(:ids AS bigint[]), CAST(:tokens AS text[])) AS p(id, token)),
held AS MATERIALIZED (
  SELECT t.id, t.token, t.lease FROM rowlock_job t
   WHERE t.id = ANY(CAST(:ids AS bigint[])) AND (t.state || '') = 'running'
   ORDER BY t.id FOR UPDATE{"" if wait else " SKIP LOCKED"}),
clock AS MATERIALIZED (SELECT {now} AS now, count(*) AS locked FROM held)
UPDATE rowlock_job AS t SET {changes}
 WHERE t.id = ANY(ARRAY(SELECT h.id FROM held h JOIN pair p ON p.id = h.id AND p.token = h.token
                         WHERE h.lease > (SELECT now FROM clock)))
RETURNING t.id"""


_INSERT = """
INSERT INTO rowlock_job (job, fingerprint, payload, key, queue, priority, state, run_at, attempt, max_attempts,
                         timeout_ms, headers, token, created_at{more})"""
_CONFLICT = """
    ON CONFLICT (job, key) WHERE state IN ('pending', 'running') AND key IS NOT NULL DO NOTHING
RETURNING token, id"""


_ROW_TYPES = {
    "fingerprint": "text",
    "payload": "text",
    "key": "text",
    "queue": "text",
    "priority": "integer",
    "run_at": "timestamptz",
    "delay_ms": "bigint",
    "headers": "text",
    "lock_name": "text",
    "limit_name": "text",
}
"""The values of a row that may differ within one INSERT, and their types."""


def _due(run_at: str, delay_ms: str, now: str, exact: bool) -> str:
    return run_at if exact else f"COALESCE({now} + {delay_ms} * interval '1 millisecond', GREATEST({run_at}, {now}))"


@lru_cache(maxsize=8)
def insert_one(now: str, exact: bool, limited: bool) -> str:
    value = {name: f"CAST(:{name} AS {kind})" for name, kind in _ROW_TYPES.items()}
    columns, values = _limited(value) if limited else ("", "")
    return f"""{_INSERT.format(more=columns)}
VALUES (:job, :fingerprint, :payload, {value["key"]}, :queue, :priority, 'pending',
        {_due(value["run_at"], value["delay_ms"], now, exact)}, 0, :max_attempts, :timeout_ms, {value["headers"]},
        CAST(:nonce AS text), {now}{values}){_CONFLICT}"""


@lru_cache(maxsize=64)
def insert_many(now: str, varying: tuple[str, ...], exact: bool, limited: bool) -> str:
    """Many rows; only the values that differ between them travel as arrays."""
    value = {name: f"r.{name}" if name in varying else f"CAST(:{name} AS {kind})" for name, kind in _ROW_TYPES.items()}
    arrays = ", ".join(f"CAST(CAST(:{name} AS text) AS {_ROW_TYPES.get(name, 'text')}[])" for name in varying)
    columns, values = _limited(value) if limited else ("", "")
    return f"""{_INSERT.format(more=columns)}
SELECT CAST(:job AS text), {value["fingerprint"]}, {value["payload"]}, {value["key"]}, {value["queue"]},
       {value["priority"]}, 'pending', {_due(value["run_at"], value["delay_ms"], now, exact)}, 0,
       CAST(:max_attempts AS integer), CAST(:timeout_ms AS integer), {value["headers"]}, r.nonce, {now}{values}
  FROM unnest({arrays}) WITH ORDINALITY AS r({", ".join(varying)}, n)
 ORDER BY r.n{_CONFLICT}"""


AND_NOTIFY = """,
  (SELECT count(pg_notify(:channel, name)) FROM unnest(CAST(CAST(:notify AS text) AS text[])) AS name)"""
"""One more column for an insert's RETURNING. It runs once if a row was inserted, and is delivered at the commit."""


def _limited(value: Mapping[str, str]) -> tuple[str, str]:
    """Return the columns that only records with a lock or a limit have, and their values."""
    return ", lock_name, limit_name", f", {value['lock_name']}, {value['limit_name']}"


def arrays_of(rows: Sequence[Row]) -> dict[str, str]:
    """Return the values that differ between rows, as arrays; payload and nonce always count as such."""
    columns = dict(zip(Row._fields, zip(*rows, strict=True), strict=True))
    always = ("payload", "nonce")
    return {
        name: array_text(columns[name])
        for name in (*_ROW_TYPES, "nonce")
        if name in always or len(set(columns[name])) > 1
    }


def array_text(values: Iterable[object]) -> str:
    """Return an array as PostgreSQL writes it. Drivers convert value by value, which takes longer than the insert."""
    parts = ["NULL" if v is None else '"' + str(v).replace("\\", "\\\\").replace('"', '\\"') + '"' for v in values]
    return "{" + ",".join(parts) + "}"


FIND_ACTIVE = """
SELECT found.key, found.id, found.state
  FROM unnest(CAST(:jobs AS text[])) AS j(job) CROSS JOIN unnest(CAST(:keys AS text[])) AS k(key)
 CROSS JOIN LATERAL (
   SELECT t.key, t.id, t.state FROM rowlock_job t
    WHERE t.job = j.job AND t.key = k.key AND t.state IN ('pending', 'running') AND t.key IS NOT NULL LIMIT 1) found"""
"""A probe for each key. With `key = ANY(…)` and old statistics all keys of the job are read, and then compared."""


@lru_cache(maxsize=4)
def find_recent(now: str) -> str:
    return f"""
SELECT found.key, found.id, found.state
  FROM unnest(CAST(:jobs AS text[])) AS j(job) CROSS JOIN unnest(CAST(:keys AS text[])) AS k(key)
 CROSS JOIN LATERAL (
   SELECT t.key, t.id, t.state, t.created_at FROM rowlock_job t
    WHERE t.job = j.job AND t.key = k.key AND t.state = 'succeeded' AND t.key IS NOT NULL
    ORDER BY t.created_at DESC LIMIT 1) found
 WHERE found.created_at > {now} - CAST(:window_ms AS bigint) * interval '1 millisecond'"""


def reserve_keys(conn: Connection, job: str, keys: Sequence[str], wait_ms: int, installation: str) -> None:
    """Take a transaction-scoped advisory lock on each key, and poll until `wait_ms` are over.

    To wait inside the INSERT and be cancelled there would abort the caller's transaction. The locks of a round
    that failed are released with its savepoint, so two batches can't hold parts of each other. In autocommit
    mode the locks end with the statement that takes them, which still tells that somebody else has one.
    """
    if len(keys) > MOST_RESERVED:
        return
    hashes = sorted(_hash(job, key) for key in keys)
    autocommit = bool(getattr(conn.connection.dbapi_connection, "autocommit", False))
    deadline = time.monotonic() + wait_ms / 1000
    while not _reserved(conn, hashes, installation, savepoint=len(hashes) > 1 and not autocommit):
        if time.monotonic() >= deadline:
            raise EnqueueBusy(
                f"job {job!r}: another transaction has enqueued the same key and did not end within {wait_ms} ms ("
                f"job.enqueue_wait_ms); nothing was written, try again, or end that transaction sooner"
            )
        # On the server, so that a coroutine's loop is not blocked.
        conn.execute(_PAUSE, {"seconds": 0.01 + random.random() * 0.03})  # noqa: S311 - a pause, no secret


def _reserved(conn: Connection, hashes: Sequence[int], installation: str, *, savepoint: bool) -> bool:
    try_locks = text(
        "SELECT 1 FROM unnest(CAST(:hashes AS bigint[])) AS k(hash)"
        f" WHERE NOT pg_try_advisory_xact_lock(k.hash # (SELECT {installation})) LIMIT 1"
    )
    if not savepoint:
        return conn.execute(try_locks, {"hashes": hashes}).first() is None
    conn.exec_driver_sql("SAVEPOINT rowlock_keys")
    try:
        busy = conn.execute(try_locks, {"hashes": hashes}).first() is not None
        full = False
    except DBAPIError as error:
        busy = full = error_number(error) == OUT_OF_MEMORY
        if not full:
            raise
    if busy:
        conn.exec_driver_sql("ROLLBACK TO SAVEPOINT rowlock_keys")
    conn.exec_driver_sql("RELEASE SAVEPOINT rowlock_keys")
    return full or not busy  # no room for so many locks: as with more keys than are reserved


_PAUSE = text("SELECT pg_sleep(CAST(:seconds AS double precision))")


def _hash(job: str, key: str) -> int:
    digest = hashlib.sha256(b"rowlock enqueue\0" + job.encode() + b"\0" + key.encode()).digest()
    return struct.unpack(">q", digest[:8])[0]
