"""Polling batches stays cheap, whatever their number and size (P3, S5)."""

from collections.abc import Iterator

import pytest
import sqlalchemy as sa

from rowlock import App, Batch, BatchEnded
from rowlock.features.batches.callbacks import begin, end_batches
from rowlock.features.batches.sql import add, keep_open
from rowlock.store import schema
from support.databases import Database
from support.jobtable import NOON, JobTable
from support.plans import measure
from support.signatures import taking

MANY = 20_000


@pytest.fixture
def frozen_table(database: Database) -> Iterator[JobTable]:
    with JobTable(database, wait_ms=60_000) as made:
        yield made


def test_a_poll_reads_only_the_jobs_of_open_batches(frozen_table: JobTable, engine: sa.Engine) -> None:
    # contract: P3, K3, S5
    last = App().declare("last", signature=taking(BatchEnded), max_attempts=1, timeout=5).prepare()
    with engine.begin() as connection:
        ended = {"job": "last", "request": "{}", "created_at": NOON, "ended_at": NOON}
        for _ in range(MANY // 1_000):
            connection.execute(schema.batch.insert(), [ended] * 1_000)
    batch = frozen_table.db.run(begin, last)
    records = frozen_table.add(MANY)
    frozen_table.db.run(add, [(Batch(batch), record) for record in records])
    with engine.begin() as connection:
        connection.execute(
            schema.job.update()
            .where(schema.job.c.id > records[-20])
            .values(state="succeeded", finished_at=schema.job.c.run_at)
        )

    def steps(conn: sa.Connection, db: object) -> None:
        for act in (end_batches, end_batches, lambda conn, db: keep_open(conn, db, [batch])):
            read = measure(conn, lambda act=act: act(conn, db))
            assert read.rows <= 100, read.plans
            assert read.complaints == []

    frozen_table.db.run(steps)
    with engine.connect() as connection:
        waits_for = connection.execute(sa.select(schema.batch.c.waits_for_id).where(schema.batch.c.id == batch))
        assert waits_for.scalar_one() == records[-20]
