"""Three jobs that have nothing to do with a test, as in every real database. See the fixture `bystanders`.

The helpers that list a test's jobs leave them out.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import Any

import sqlalchemy as sa

from rowlock.store import schema
from support.databases import Database

BYSTANDER = "bystander"
"""Their job's name, and their queue."""
NOT_A_BYSTANDER = schema.job.c.job != BYSTANDER
PAST = datetime(2020, 1, 1, tzinfo=UTC)
FUTURE = datetime(2090, 1, 1, tzinfo=UTC)
"""Later than any lease of a test, and than any clock that it moves."""


@contextmanager
def beside_bystanders(database: Database) -> Iterator[None]:
    """Add the three jobs, and fail if one has changed by the end of the block."""
    _add(database)
    before = _read(database)
    yield
    after = _read(database)
    assert after.keys() == before.keys(), "A bystander was deleted. If `TestApp` did that, add them after it starts."
    changes = [
        f"{id}: {column} was {value!r}, and is {after[id][column]!r}"
        for id, columns in before.items()
        for column, value in columns.items()
        if after[id][column] != value
    ]
    assert not changes, "A bystander was touched:\n" + "\n".join(changes)


def _add(database: Database) -> None:
    """Insert a job that another worker runs, one that waits, and one that is finished but not due for retention."""
    version = {"job": BYSTANDER, "fingerprint": "b" * 64}
    job = version | {"queue": BYSTANDER, "payload": "{}", "max_attempts": 3, "timeout_ms": 3_600_000}
    job |= {"created_at": PAST, "run_at": PAST}
    claimed = job | {"attempt": 1, "claimed_at": datetime.now(UTC), "claimed_by": "elsewhere:1", "token": BYSTANDER}
    with database.connect() as conn:
        conn.execute(schema.job.insert(), claimed | {"state": "running", "lease_expires_at": FUTURE})
        conn.execute(schema.job.insert(), job | {"state": "pending", "run_at": FUTURE})
        conn.execute(schema.job.insert(), claimed | {"state": "succeeded", "finished_at": FUTURE})
        # Their worker has announced the job. Otherwise the test's workers would warn that nobody runs it.
        conn.execute(schema.known_job.insert(), version | {"pair": BYSTANDER, "announced_at": FUTURE})


def _read(database: Database) -> dict[int, dict[str, Any]]:
    """Return their columns by id, with those of any cancel request and failed attempt that refers to them."""
    is_theirs = schema.job.c.job == BYSTANDER
    with_others = schema.job
    for table in schema.cancel, schema.attempt:
        with_others = with_others.outerjoin(table, table.c.job_id == schema.job.c.id)
    with database.connect() as conn:
        rows = conn.execute(sa.select(with_others).where(is_theirs))
        return {row.id: row._asdict() for row in rows}
