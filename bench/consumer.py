"""A queue table and its no-op consumer. `python -m bench.consumer URL FORM SLOTS BATCH` works until it is killed."""

from __future__ import annotations

import asyncio
import sys
from dataclasses import dataclass
from typing import Any

import sqlalchemy as sa

from bench.program import Calls
from rowlock import AdvisoryLock, App, JobGroup, Lease, QueueTable, RowLock

TABLE = sa.Table(
    "bench_rows",
    sa.MetaData(),
    sa.Column("id", sa.BigInteger().with_variant(sa.Integer, "sqlite"), primary_key=True),
    sa.Column("body", sa.Text, nullable=False),
    sa.Column("account", sa.Integer, nullable=False),
    sa.Column("attempt", sa.Integer, nullable=False),
    sa.Column("locked_until", sa.DateTime(timezone=True)),
    sa.Column("token", sa.String(32)),
)
FORMS = ("row lock", "lease", "advisory")


@dataclass(frozen=True)
class Body:
    n: int


def description(form: str) -> QueueTable:
    roles: dict[str, Any] = {"id": "id", "payload": "body", "attempt": "attempt"}
    if form == "lease":
        return QueueTable(TABLE, **roles, lease="locked_until", token="token", claim=Lease())
    return QueueTable(TABLE, **roles, claim=RowLock() if form == "row lock" else AdvisoryLock("account-{account}"))


async def work(url: str, form: str, slots: int, batch: int) -> None:
    jobs = JobGroup()
    table = description(form)
    if batch > 1:

        @jobs.subscribe(table, workers=slots, batch_size=batch, timeout=30)
        async def consume_many(bodies: list[Body]) -> None:
            for _ in bodies:
                Calls.one()

    else:

        @jobs.subscribe(table, workers=slots, timeout=30)
        async def consume(body: Body) -> None:
            Calls.one()

    async with App(url, include=[jobs]).worker():
        await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(work(sys.argv[1], sys.argv[2], int(sys.argv[3]), int(sys.argv[4])))
