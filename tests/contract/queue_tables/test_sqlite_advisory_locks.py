"""On SQLite, one worker serves the queues with advisory locks, and keeps the locks itself (C6)."""

from collections.abc import Callable
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import AdvisoryLock, App, JobGroup, QueueTable
from rowlock.errors import StartRefused

pytestmark = pytest.mark.databases("sqlite", reason="C6: other databases use real advisory locks")

Make = Callable[..., App]


def keyed(jobs: JobGroup) -> sa.Table:
    """Subscribe `jobs` to a queue table that is claimed by advisory lock, and return the table."""
    table = sa.Table(
        "videos", sa.MetaData(), sa.Column("id", sa.Integer, primary_key=True), sa.Column("account", sa.Integer)
    )

    @jobs.subscribe(QueueTable(table, id="id", claim=AdvisoryLock("accounts-{account}")))
    def transcode(row: dict[str, Any]) -> None: ...

    return table


def test_a_second_worker_of_the_process_is_refused_until_the_first_has_stopped(
    app_factory: Make, jobs: JobGroup, engine: sa.Engine
) -> None:
    # contract: C6
    keyed(jobs).create(engine)
    app = app_factory(jobs)
    for _ in range(2):
        with (
            app.worker_thread(),
            pytest.raises(StartRefused, match=r"another worker of this process.*can't serve 'videos'"),
            app.worker_thread(),
        ):
            pass


async def test_embedded_workers_share_tables_without_keys(
    app_factory: Make, jobs: JobGroup, ping: Any, engine: sa.Engine
) -> None:
    # contract: C6
    keyed(jobs).create(engine)
    app = app_factory(jobs)
    async with app.worker(), app.worker(queues=["default"]):
        with pytest.raises(StartRefused, match="can't serve"):
            async with app.worker(queues=["videos"]):
                pass
    async with app.worker(queues=["videos"]):
        pass


def test_a_failed_start_releases_the_file_lock(app_factory: Make, jobs: JobGroup, engine: sa.Engine) -> None:
    # contract: C6, Q3
    table = keyed(jobs)
    app = app_factory(jobs)
    with pytest.raises(StartRefused, match=r"table 'videos' .* doesn't exist"), app.worker_thread():
        pass
    table.create(engine)
    with app.worker_thread():
        pass
