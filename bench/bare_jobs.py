"""The bare loop for `bench/drain.py`: what a job needs of the database, by the drivers alone.

`python -m bench.bare_jobs URL SLOTS LOOP` works until it is killed. It takes what its slots have room for, does nothing
with each row, and settles together what has ended. A settlement needs the claim's token, so that a worker that was too
slow changes nothing.
"""

from __future__ import annotations

import asyncio
import json
import secrets
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

from sqlalchemy.engine import make_url

from bench.program import Calls, run
from bench.sessions import MariaDB, among, connection

IDLE_HEARTBEAT_S = 0.02
"""How long the loop rests that found nothing."""
TIMEOUT_S = 30
LEASE_S = 60
TOGETHER = {"postgresql": 500, "mariadb": 200, "sqlite": 500}
"""So many rows settle together."""

COLUMNS = """
  queue varchar(64) NOT NULL DEFAULT 'bench', state varchar(12) NOT NULL DEFAULT 'pending',
  priority int NOT NULL DEFAULT 100, attempt int NOT NULL DEFAULT 0, payload text NOT NULL"""
DUE = "bench_jobs_due ON bench_jobs (queue, priority, run_at, id) WHERE state = 'pending'"
HELD = "bench_jobs_held ON bench_jobs (lease_until) WHERE state = 'running'"
TABLE = {
    "postgresql": (
        f"""CREATE TABLE bench_jobs (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, {COLUMNS},
          run_at timestamptz NOT NULL DEFAULT now(), token uuid, lease_until timestamptz, finished_at timestamptz)""",
        f"CREATE INDEX {DUE}",
        f"CREATE INDEX {HELD}",
    ),
    "mariadb": (
        f"""CREATE TABLE bench_jobs (id bigint AUTO_INCREMENT PRIMARY KEY, {COLUMNS},
          run_at datetime(6) NOT NULL DEFAULT now(6), token char(32), lease_until datetime(6), finished_at datetime(6),
          KEY due (queue, state, priority, run_at, id), KEY held (state, lease_until))""",
    ),
    "sqlite": (
        f"""CREATE TABLE bench_jobs (id integer PRIMARY KEY, {COLUMNS},
          run_at real NOT NULL DEFAULT 0, token text, lease_until real, finished_at real)""",
        f"CREATE INDEX {DUE}",
        f"CREATE INDEX {HELD}",
    ),
}
UNSETTLED = "SELECT count(*) FROM bench_jobs WHERE state <> 'succeeded'"


Row = Any
"""Its id, the token of its claim, and its payload."""


class Queue(NamedTuple):
    """Takes at most so many rows; settles those that ended."""

    claim: Callable[[int], Awaitable[Sequence[Row]]]
    settle: Callable[[list[Row]], Awaitable[object]]


async def on_postgres(url: str) -> Queue:
    import asyncpg

    claims, settles = await asyncpg.connect(url), await asyncpg.connect(url)
    claim = await claims.prepare(f"""
        UPDATE bench_jobs SET state = 'running', attempt = attempt + 1, token = gen_random_uuid(),
               lease_until = clock_timestamp() + interval '{LEASE_S} s'
         WHERE id = ANY(ARRAY(
               SELECT id FROM bench_jobs
                WHERE state = 'pending' AND queue = 'bench' AND run_at <= (SELECT clock_timestamp())
                ORDER BY priority, run_at, id LIMIT $1 FOR UPDATE SKIP LOCKED))
        RETURNING id, token, payload""")
    settle = await settles.prepare("""
        WITH held AS MATERIALIZED (
               SELECT id, token FROM bench_jobs WHERE id = ANY($1) AND state = 'running' ORDER BY id FOR UPDATE)
        UPDATE bench_jobs SET state = 'succeeded', finished_at = clock_timestamp()
         WHERE id = ANY(ARRAY(
               SELECT id FROM held JOIN unnest($1::bigint[], $2::uuid[]) AS ended (id, token) USING (id, token)))
           AND lease_until > clock_timestamp()""")
    return Queue(claim.fetch, lambda rows: settle.fetch([row[0] for row in rows], [row[1] for row in rows]))


async def on_mariadb(url: str) -> Queue:
    claims, settles = await MariaDB.open(url), await MariaDB.open(url)
    for session in (claims, settles):
        await session.run("SET autocommit = 0")

    async def claim(most: int) -> Sequence[Row]:
        found = await claims.fetch(
            "SELECT id, payload FROM bench_jobs FORCE INDEX (due) WHERE queue = 'bench' AND state = 'pending'"
            f" AND run_at <= now(6) ORDER BY priority, run_at, id LIMIT {most} FOR UPDATE SKIP LOCKED"
        )
        rows = [(id, secrets.token_hex(16), payload) for id, payload in found]
        if rows:
            tokens = " ".join(f"WHEN {id} THEN '{token}'" for id, token, _ in rows)
            await claims.run(
                f"UPDATE bench_jobs SET state = 'running', attempt = attempt + 1, token = CASE id {tokens} END,"
                f" lease_until = now(6) + INTERVAL {LEASE_S} SECOND WHERE id IN ({among(rows)})"
            )
        await claims.run("COMMIT")
        return rows

    async def settle(rows: list[Row]) -> None:
        pairs = ",".join(f"({id},'{token}')" for id, token, _ in rows)
        await settles.run(
            "UPDATE bench_jobs SET state = 'succeeded', finished_at = sysdate(6) WHERE state = 'running'"
            f" AND lease_until > sysdate(6) AND (id, token) IN ({pairs})"
        )
        await settles.run("COMMIT")

    return Queue(claim, settle)


async def on_sqlite(url: str) -> Queue:
    """A thread of its own, as the driver blocks. SQLite has one writer, so claims and settlements take turns in it."""
    thread, loop = ThreadPoolExecutor(1), asyncio.get_running_loop()
    conn = await loop.run_in_executor(thread, connection, url)

    def claim(most: int) -> Sequence[Row]:
        conn.execute("BEGIN IMMEDIATE")
        now = time.time()
        found = conn.execute(
            "SELECT id, payload FROM bench_jobs WHERE state = 'pending' AND queue = 'bench' AND run_at <= ?"
            " ORDER BY priority, run_at, id LIMIT ?",
            (now, most),
        ).fetchall()
        rows = [(id, secrets.token_hex(16), payload) for id, payload in found]
        conn.executemany(
            "UPDATE bench_jobs SET state = 'running', attempt = attempt + 1, token = ?, lease_until = ? WHERE id = ?",
            [(token, now + LEASE_S, id) for id, token, _ in rows],
        )
        conn.execute("COMMIT")
        return rows

    def settle(rows: list[Row]) -> None:
        conn.execute("BEGIN IMMEDIATE")
        now = time.time()
        conn.executemany(
            "UPDATE bench_jobs SET state = 'succeeded', finished_at = ?"
            " WHERE id = ? AND token = ? AND state = 'running' AND lease_until > ?",
            [(now, id, token, now) for id, token, _ in rows],
        )
        conn.execute("COMMIT")

    return Queue(
        lambda most: loop.run_in_executor(thread, claim, most), lambda rows: loop.run_in_executor(thread, settle, rows)
    )


ON = {"postgresql": on_postgres, "mariadb": on_mariadb, "sqlite": on_sqlite}


async def handler(payload: str) -> None:
    json.loads(payload)
    Calls.one()


class Loop:
    def __init__(self, queue: Queue, slots: int, together: int) -> None:
        self.queue, self.free, self.together = queue, slots, together
        self.ended: list[Row] = []
        self.room, self.some_ended = asyncio.Event(), asyncio.Event()
        self.attempts: set[asyncio.Task[None]] = set()

    async def attempt(self, row: Row) -> None:
        async with asyncio.timeout(TIMEOUT_S):
            await handler(row[2])
        self.ended.append(row)
        self.free += 1
        self.room.set()
        self.some_ended.set()

    async def claims(self) -> None:
        while True:
            if not self.free:
                self.room.clear()
                await self.room.wait()
            rows = await self.queue.claim(self.free)
            self.free -= len(rows)
            for row in rows:
                task = asyncio.create_task(self.attempt(row))
                self.attempts.add(task)
                task.add_done_callback(self.attempts.discard)
            if not rows:
                await asyncio.sleep(IDLE_HEARTBEAT_S)

    async def settlements(self) -> None:
        while True:
            await self.some_ended.wait()
            self.some_ended.clear()
            while self.ended:
                rows, self.ended = self.ended[: self.together], self.ended[self.together :]
                await self.queue.settle(rows)


async def work(url: str, slots: int) -> None:
    kind = make_url(url).get_backend_name()
    loop = Loop(await ON[kind](url), slots, TOGETHER[kind])
    await asyncio.gather(loop.claims(), loop.settlements())


if __name__ == "__main__":
    run(work(sys.argv[1], int(sys.argv[2])), sys.argv[3])
