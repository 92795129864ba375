"""Each batch callback runs once with the right counts, despite kills and operator actions (P3)."""

import json
import random
import time
from collections import Counter
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any

import sqlalchemy as sa

from rowlock.errors import InvalidState, NotFound
from rowlock.store import schema
from support.kill import only_in_workers
from support.story import mostly_slow
from support.waiting import wait_until

QUICK_SWEEPS = """
from rowlock.features.retention import sweeper
from rowlock.features.retention import sweep_lease

sweeper.FIRST_PAUSE_S, sweeper.LONGEST_PAUSE_S, sweeper.SWEEP_INTERVAL = 0.1, 0.3, timedelta(seconds=0.3)
sweep_lease.LEASE = timedelta(seconds=1)
"""
SOURCE = """
import random

@jobs.job(name="work", max_attempts=6, timeout=1, backoff=Backoff(base=0.05, cap=0.1))
def work(depth: int, ctx: Context) -> Dead | None:
    time.sleep(random.random() * 0.05)
    if depth and random.random() < 0.7:
        work.enqueue_many([depth - 1] * random.randint(1, 3), batch=ctx.batch)
    if random.random() < 0.15:
        raise ConnectionError
    return Dead("rejected") if random.random() < 0.15 else None

@jobs.job(name="last", max_attempts=50, timeout=1, queue="last")
def last(ended: BatchEnded) -> None: ...
"""
ENDED = ("succeeded", "dead", "cancelled")
C = schema.job.c


class Operator:
    """Pauses and resumes the queue, and of even batches cancels, replays, purges and lets the sweeper take records."""

    def __init__(self, app: Any, engine: sa.Engine, chance: random.Random) -> None:
        self.app, self.engine, self.chance = app, engine, chance
        self.deleted: dict[int, int] = {}
        """The batches of records that were purged or are old enough for the sweeper, by record."""

    def rows(self, job: str) -> list[Any]:
        with self.engine.connect() as connection:
            return list(connection.execute(sa.select(schema.job).where(C.job == job)))

    def interfere(self) -> None:
        (self.app.queues.pause if self.chance.random() < 0.2 else self.app.queues.resume)("default")
        found = [row for row in self.rows("work") if batch_of(row) % 2 == 0]
        if not found:
            return
        row = self.chance.choice(found)
        with suppress(InvalidState, NotFound):  # its state has changed since
            if row.state == "dead" and self.chance.random() < 0.5:
                self.app.jobs.purge(row.id)
                self.deleted[row.id] = batch_of(row)
            elif row.state == "dead":
                self.app.jobs.replay(row.id)
            elif row.state in ("pending", "running"):
                self.app.jobs.cancel(row.id)
            else:
                self.deleted[row.id] = batch_of(row)
                old = datetime.now(UTC) - timedelta(days=8)
                with self.engine.begin() as connection:
                    connection.execute(
                        schema.job.update().where(C.id == row.id).values(created_at=old, finished_at=old)
                    )

    def ends(self) -> dict[int, dict[str, int]]:
        """What each last job got."""
        found = [json.loads(row.payload)["ended"] for row in self.rows("last")]
        assert len(found) == len({end["id"] for end in found})  # never two of one batch
        return {end["id"]: end for end in found}


def batch_of(row: Any) -> int:
    return row.batch_id


# contract: P3, L1
@mostly_slow("postgresql")
def test_every_callback_runs_once_with_the_right_counts(kill_kit: Any, engine: sa.Engine) -> None:
    # On a busy machine, four workers can keep SQLite's write lock from the operator for seconds.
    job = {"lease_ms": 1_000, "poll_ms": 20, "workers": 6, "lock_wait_ms": 10_000}
    kit = kill_kit(SOURCE, after=only_in_workers(QUICK_SWEEPS), job=job)
    module, chance = kit.module, random.Random(7)
    operator = Operator(module.app, engine, chance)
    batches: list[int] = []
    workers = [kit.start() for _ in range(4)]
    until = time.monotonic() + 12
    while time.monotonic() < until or len(batches) <= 10:
        with module.app.batch(then=module.last) as batch:
            module.work.enqueue_many([2] * chance.randint(0, 6), batch=batch)
        batches.append(batch.id)
        for _ in range(4):
            operator.interfere()
        if chance.random() < 0.2:
            workers.pop(0).kill()
            workers.append(kit.start())
    module.app.queues.resume("default")
    wait_until(lambda: len(operator.ends()) == len(batches), 60, lambda: f"{len(batches)} batches. {kit.story()}")
    wait_until(lambda: {row.state for row in operator.rows("last")} == {"succeeded"}, 60, kit.story)
    for worker in workers:
        worker.term()
        worker.wait()

    there = {id: Counter[str]() for id in batches}
    for row in operator.rows("work"):
        there[batch_of(row)][row.state] += 1
        operator.deleted.pop(row.id, None)
    gone = Counter(operator.deleted.values())
    assert gone
    for id, end in operator.ends().items():
        assert sum(end[state] for state in (*ENDED, "purged")) == there[id].total() + gone[id], (id, end, there[id])
        if id % 2:
            assert [end[state] for state in ENDED] == [there[id][state] for state in ENDED], (id, end, there[id])
