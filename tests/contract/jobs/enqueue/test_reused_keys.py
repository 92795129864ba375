"""An open transaction that reuses the key of an ended job makes InnoDB lock the adjacent entry of the key index."""

from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import App
from support.databases import Database
from support.live import Live

pytestmark = [pytest.mark.rest, pytest.mark.databases("mariadb", "mysql", reason="only InnoDB has next-key locks")]


@pytest.fixture
def live(app_factory: Callable[..., App], database: Database, engine: sa.Engine) -> Iterator[Live]:
    made = Live(app_factory, database, workers=4)
    with engine.connect() as reader:  # its snapshot keeps InnoDB from purging the index entries of ended jobs
        reader.exec_driver_sql("START TRANSACTION WITH CONSISTENT SNAPSHOT")
        yield made


def reuse_key(live: Live, job: Any, key: str, conn: sa.Connection) -> None:
    live.app.jobs.cancel(job.using(key=key).enqueue(key).id)
    assert job.using(conn, key=key).enqueue(key).created


async def test_an_adjacent_job_runs_once_and_delays_no_other(live: Live, engine: sa.Engine) -> None:
    # contract: L4, L6
    runs: list[str] = []

    @live.jobs.job(max_attempts=3, timeout=2, lease=5, overrun=0.1)
    async def work(key: str) -> None:
        runs.append(key)

    jobs = {key: work.using(key=key).enqueue(key) for key in "abde"}
    with engine.connect() as conn:
        reuse_key(live, work, "c", conn)
        async with live.worker():
            for key in "ae":
                await live.ended(jobs[key])
            # The server's version decides which of these is locked, if any. Its renewal must outlast the overrun.
            for key in "bd":
                await live.until(
                    jobs[key],
                    lambda job: (
                        job.state == "succeeded"
                        or (job.lease_expires_at and job.lease_expires_at - job.claimed_at > timedelta(seconds=7.6))
                    ),
                )
            conn.rollback()
            for job in jobs.values():
                assert (await live.ended(job)).state == "succeeded"
    assert sorted(runs) == list("abde")


async def test_jobs_without_a_key_are_not_adjacent(live: Live, engine: sa.Engine) -> None:
    # contract: E2
    @live.jobs.job(max_attempts=1, timeout=60)
    async def work(key: str) -> None: ...

    with engine.connect() as conn:
        if (10,) < (conn.dialect.server_version_info or ()) < (10, 8):
            pytest.skip("MariaDB has descending indexes since 10.8")
        oldest = work.enqueue("oldest")
        reuse_key(live, work, "only", conn)
        newest = work.enqueue("newest")
        async with live.worker():
            for job in (oldest, newest):
                assert (await live.ended(job)).state == "succeeded"
