"""Another worker resumes a killed worker's sweep when the lease expires (N3)."""

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock.store import schema
from support.kill import KillKit, only_in_workers
from support.rows import LONG_AGO, count, insert, values
from support.story import mostly_slow
from support.waiting import wait_until

SOURCE = """
from rowlock.features.retention import sweeper
from rowlock.features.retention import sweep_lease

@jobs.job(name="work", max_attempts=3, timeout=30)
async def work(ctx: Context) -> None:
    note("ran", ctx)
""" + only_in_workers("sweeper.FIRST_PAUSE_S, sweep_lease.LEASE = 0.1, timedelta(seconds=2)")


@mostly_slow("mariadb")
def test_a_sweep_continues_after_a_kill(kill_kit: Callable[..., KillKit], engine: sa.Engine) -> None:
    # contract: N3, N2
    kit = kill_kit(SOURCE)
    kit.module.app.migrate()
    at = datetime.now(UTC) - timedelta(days=8)
    row: dict[str, Any] = {
        "job": "work",
        "fingerprint": "f" * 64,
        "payload": "{}",
        "queue": "default",
        "priority": 100,
        "run_at": at,
        "state": "succeeded",
        "attempt": 1,
        "max_attempts": 3,
        "timeout_ms": 1_000,
        "created_at": at,
        "handed_back": 0,
        "finished_at": at,
    }

    def left(state: str) -> int:
        with engine.connect() as conn:
            c = schema.job.c
            return conn.execute(sa.select(sa.func.count()).select_from(schema.job).where(c.state == state)).scalar_one()

    with engine.begin() as conn:
        for _ in range(8):
            conn.execute(schema.job.insert(), [row] * 1_000)
        conn.execute(schema.job.insert(), [row | {"state": "dead"}] * 20)
    first = kit.start().ready()
    wait_until(lambda: left("succeeded") < 8_000, 20, kit.story)
    first.kill()
    remained = left("succeeded")
    assert remained > 0
    kit.start().ready()
    wait_until(lambda: left("succeeded") == 0, 30, kit.story)
    assert left("dead") == 20
    done = kit.module.work.enqueue()
    assert kit.wait_for("ran")[0].record == done.id


ARCHIVING = """
import sqlalchemy as sa
from rowlock.features.retention import archive

deed, old_deed = (
    sa.Table(name, sa.MetaData(), sa.Column("id", sa.Integer, primary_key=True), sa.Column("created_at", sa.DateTime))
    for name in ("deed", "old_deed")
)
settings["database"]["old"] = {{"url": {archive_url!r}}}
app = App(settings=settings)
app.lifecycle(deed, Lifecycle("audit", archive=Archive(old_deed, "30d", database="old")))
""" + only_in_workers("""
def delete_when_released(*args, delete=archive.delete_locked):
    hold("copied")
    return delete(*args)

archive.delete_locked = delete_when_released
""")


@pytest.mark.sql
def test_a_move_between_databases_is_completed_after_a_kill(
    kill_kit: Callable[..., KillKit], engine: sa.Engine, tmp_path: Path
) -> None:  # contract: N7
    archive_url = f"sqlite:///{tmp_path / 'archive.db'}"
    archive = sa.create_engine(archive_url, poolclass=sa.NullPool)
    kit = kill_kit(SOURCE, after=ARCHIVING.format(archive_url=archive_url))
    deed, old_deed = kit.module.deed, kit.module.old_deed
    deed.create(engine)
    old_deed.create(archive)
    ids = list(range(1, 1_201))
    insert(engine, deed, [{"id": id_, "created_at": LONG_AGO} for id_ in ids])
    first = kit.start().ready()
    kit.wait_for("copied")
    first.kill()
    assert count(engine, deed) == len(ids)
    assert count(archive, old_deed) > 0
    kit.release("copied")
    kit.start().ready()
    wait_until(lambda: count(engine, deed) == 0, 60, kit.story)
    assert values(archive, old_deed.c.id) == ids
