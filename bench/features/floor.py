"""The floor of a row: its jobs, run by bare psycopg on Rowlock's table.

It keeps Rowlock's main guarantees. It claims only for free slots, commits each claim before the handler starts, and
checks token and lease in the settlement. It has no priorities, pauses, timeouts, renewals, limits, fairness or log.
"""

import secrets
import threading
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from queue import SimpleQueue
from typing import Any, override

import psycopg

SLOTS = 4
PLANNER = "-c plan_cache_mode=force_generic_plan -c enable_seqscan=off -c enable_bitmapscan=off -c jit=off"
FRONT = """
SELECT id, lock_name FROM rowlock_job
 WHERE state = 'pending' AND queue = 'default' AND run_at <= statement_timestamp() AND {condition}
 ORDER BY priority, run_at, id LIMIT %(free)s FOR UPDATE SKIP LOCKED"""
START = """
UPDATE rowlock_job
   SET state = 'running', attempt = attempt + 1, token = %(nonce)s || to_hex(id), claimed_by = 'floor',
       claimed_at = now(), lease_expires_at = clock_timestamp() + interval '30 s'
 WHERE id = ANY(ARRAY({ids})) RETURNING id, token, payload"""
SETTLE = """
UPDATE rowlock_job SET state = 'succeeded', lease_expires_at = NULL, finished_at = clock_timestamp()
 WHERE id = ANY(%(ids)s::bigint[]) AND token = ANY(%(tokens)s::text[]) AND (state || '') = 'running'
   AND lease_expires_at > clock_timestamp()"""
HELD_LOCKS = "SELECT lock_name FROM rowlock_job WHERE ('' || state) = 'running' AND lock_name IS NOT NULL"
PLAIN_FRONT = FRONT.format(condition="wait_key = ''")
LOCKED_FRONT = FRONT.format(condition=f"wait_key = 'limited' AND lock_name <> ALL(ARRAY({HELD_LOCKS}))")
SETTLE_AND_CLAIM = f"WITH settled AS ({SETTLE})" + START.format(ids=f"SELECT id FROM ({PLAIN_FRONT}) front")
CLAIM_LOCKED = START.format(ids=f"SELECT min(id) FROM ({LOCKED_FRONT}) front GROUP BY lock_name")

type Claimed = Sequence[tuple[int, str, str]]
"""The id, token and payload of each job."""


class Plain(ExitStack):
    """A worker whose one statement settles the last jobs and claims the next. `handler` runs on a slot's thread."""

    def __init__(self, url: str, handler: Callable[[], object]) -> None:
        super().__init__()
        self._url = url
        self._handler = handler
        self._conn = self._connect()
        self._started = SimpleQueue[object]()
        self._ended = SimpleQueue[object]()
        for _ in range(SLOTS):
            threading.Thread(target=self._new_slot(), daemon=True).start()

    def drain(self) -> None:
        """Run jobs until none is due. Raises AssertionError unless all have succeeded."""
        self._run_all()
        unfinished = "SELECT id FROM rowlock_job WHERE state = 'pending' OR state = 'running' LIMIT 1"
        assert self._conn.execute(unfinished).fetchone() is None, "The floor has left a job."

    def _run_all(self) -> None:
        jobs: Claimed = []
        while jobs := self._settle_and_claim(jobs):
            self._run_on_slots(len(jobs))  # the handlers are short, so one claim refills all slots

    def _settle_and_claim(self, done: Claimed) -> Claimed:
        return self._conn.execute(SETTLE_AND_CLAIM, _values(done, free=SLOTS)).fetchall()

    def _run_on_slots(self, count: int) -> None:
        for _ in range(count):
            self._started.put(None)
        for _ in range(count):
            self._ended.get(timeout=120)

    def _new_slot(self) -> Callable[[], None]:
        return lambda: self._serve(self._handler)

    def _serve(self, work: Callable[[], object]) -> None:
        while True:
            self._started.get()
            work()
            self._ended.put(None)

    def _connect(self) -> psycopg.Connection[Any]:
        return self.enter_context(psycopg.connect(self._url, autocommit=True, options=PLANNER))


class Locked(Plain):
    """A worker that sends three statements in one request. The claim needs a snapshot from after the lock."""

    @override
    def _settle_and_claim(self, done: Claimed) -> Claimed:
        values = _values(done, free=SLOTS)
        with self._conn.pipeline():
            self._conn.execute("SELECT pg_advisory_xact_lock(1)")
            self._conn.execute(SETTLE, values)
            claimed = self._conn.execute(CLAIM_LOCKED, values)
        return claimed.fetchall()


class Transactional(Plain):
    """A worker whose slots each settle their job and claim their next one in the handler's transaction."""

    @override
    def _run_all(self) -> None:
        self._run_on_slots(SLOTS)

    @override
    def _new_slot(self) -> Callable[[], None]:
        conn = self._connect()
        return lambda: self._serve(lambda: self._run_in_transactions(conn))

    def _run_in_transactions(self, conn: psycopg.Connection[Any]) -> None:
        jobs = conn.execute(SETTLE_AND_CLAIM, _values([], free=1)).fetchall()
        while jobs:
            with conn.transaction():
                self._handler()
                jobs = conn.execute(SETTLE_AND_CLAIM, _values(jobs, free=1)).fetchall()


def _values(done: Claimed, *, free: int) -> dict[str, object]:
    ids = [id for id, _, _ in done]
    tokens = [token for _, token, _ in done]
    return {"ids": ids, "tokens": tokens, "free": free, "nonce": secrets.token_hex(12)}
