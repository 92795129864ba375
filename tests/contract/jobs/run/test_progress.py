"""Progress updates don't block the handler, and are stored within two seconds (P2)."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import App, Context, JobGroup
from rowlock.errors import ArgumentError
from rowlock.features.progress.sql import of
from rowlock.model.attempts.attachments import Attachment
from rowlock.store.attachments import save_if_current
from rowlock.store.feature import Attached
from rowlock.testing import TestApp, context
from rowlock.types import Progress
from rowlock.worker.process.serve import workers
from support.cli import commands
from support.databases import Database
from support.jobtable import JobTable
from support.live import Live
from support.visitor import EVE, Visitor, by_name
from support.waiting import wait_until_async


def of_record(table: JobTable, id_: int) -> Progress | None:
    return table.db.run(lambda conn, _db: of(conn, [id_]).get(id_))


def test_only_the_last_attempt_counts(frozen_table: JobTable) -> None:
    # contract: P2 L1
    [lease] = frozen_table.running()
    frozen_table.db.run(
        save_if_current, [Attached(lease.id, lease.token, Attachment("progress", Progress(1, 10, "a")))]
    )
    frozen_table.db.run(
        save_if_current, [Attached(lease.id, lease.token, Attachment("progress", Progress(2, 10, "b")))]
    )
    said = Progress(2, 10, "b", frozen_table.now())
    assert of_record(frozen_table, lease.id) == said
    frozen_table.change(lease.id, token="next")
    assert of_record(frozen_table, lease.id) is None  # another attempt has begun, and has said nothing
    frozen_table.db.run(
        save_if_current,
        [
            Attached(lease.id, "next", Attachment("progress", Progress(5))),
            Attached(lease.id, lease.token, Attachment("progress", Progress(9))),
        ],
    )
    assert of_record(frozen_table, lease.id) == Progress(5, None, None, frozen_table.now())
    frozen_table.db.run(save_if_current, [Attached(lease.id + 1, "no job", Attachment("progress", Progress(1)))])
    assert of_record(frozen_table, lease.id + 1) is None


def test_lists_show_the_progress_of_running_jobs(
    app_factory: Callable[..., App],
    frozen_table: JobTable,
    database_url: str,
    tmp_path: Path,
    capsys: Any,
    monkeypatch: Any,
) -> None:  # contract: P2 D3
    app = app_factory()
    for lease, report in zip(frozen_table.running(2), (Progress(3, 10, "page three"), Progress(4_711)), strict=True):
        frozen_table.db.run(save_if_current, [Attached(lease.id, lease.token, Attachment("progress", report))])
    assert [job.progress.done for job in app.jobs.list(state="running").items] == [4_711, 3]
    page = Visitor(app.dashboard(authorize=by_name), EVE).get("/jobs?state=running").text
    assert ('<progress value="3" max="10">' in page, "4,711" in page, "page three" in page) == (True, True, False)
    (tmp_path / "reports.py").write_text(f"from rowlock import App\napp = App({database_url!r})")
    monkeypatch.chdir(tmp_path)
    with commands(capsys, tmp_path) as cli:
        assert "running (3 of 10)" in cli("jobs", "list", "reports:app").out
        assert [job["progress"]["done"] for job in cli("jobs", "list", "reports:app", "--json").json["items"]] == [
            4_711,
            3,
        ]


@pytest.mark.rest
async def test_progress_is_written_within_two_seconds_and_throttled(
    app_factory: Callable[..., App], database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: P2
    live, now, contexts, done = Live(app_factory, database), 1_000.0, list[Context](), asyncio.Event()
    monkeypatch.setattr("rowlock.worker.state.job_hooks.monotonic", lambda: now)

    @live.jobs.job(max_attempts=1, timeout=60)
    async def crawl(ctx: Context) -> None:
        contexts.append(ctx)
        await done.wait()
        ctx.progress(9, 9, "the end")

    async def note_after_a_round() -> str | None:
        for _ in range(2):  # the first may have begun earlier
            await wait_until_async(lambda before=renewer.health.beat.at: renewer.health.beat.at != before)
        return (await live.app.jobs.aget(job.id)).progress.note

    job = crawl.enqueue()
    async with live.worker():
        [ctx] = await wait_until_async(lambda: contexts)
        services = workers(live.app)[0].database_workers[0].renewal_services
        [renewer] = [each for each in services if each.health.beat.name == "renewer"]
        assert renewer.pace_s <= 1  # the throttle takes the other second
        renewer.pace_s = 0.01
        ctx.progress(1, 9, "page 1")
        assert await note_after_a_round() == "page 1"
        now += 0.9
        for page in (2, 3):
            ctx.progress(page, 9, f"page {page}")
            assert await note_after_a_round() == "page 1"
        now += 0.1
        assert await note_after_a_round() == "page 3"
        done.set()
        await live.ended(job)
        now += 1
        assert await note_after_a_round() == "the end"


@pytest.mark.parametrize("transactional", [False, True], ids=["plain", "transactional"])
def test_the_kit_shows_progress_after_a_drain(
    app_factory: Callable[..., App], jobs: JobGroup, engine: sa.Engine, transactional: bool
) -> None:
    # contract: P2 X1
    @jobs.job(max_attempts=2, timeout=30, transactional=transactional)
    def crawl(ctx: Context) -> None:
        ctx.progress(3, 10, "a\0b\ud800" + "x" * 1_000)
        if ctx.attempt == 1:
            raise ConnectionError

    app = app_factory(jobs)
    with TestApp(app, engine=engine, allow_failures=True) as case:
        record = crawl.enqueue().id
        assert case.jobs.get(record).progress is None
        case.drain()
        found = case.jobs.get(record)
        assert found.state == "pending"
        assert found.progress is not None
        assert (found.progress.done, found.progress.total, found.progress.updated_at) == (3, 10, case.now)
        assert str(found.progress.note).startswith("a\\x00b\\ud800xxx")
        assert len(str(found.progress.note)) == 500


@pytest.mark.parametrize("said", [(-1,), (2**63,), (1.5,), ("1",), (True,), (1, -1), (1, 2, 3), (None,)])
def test_invalid_progress_is_refused(said: Any) -> None:
    # contract: P2 Z1
    with pytest.raises(ArgumentError, match=r"ctx\.progress: `(done|total|note)` (is|must be) "):
        context().progress(*said)
    context().progress(12, 10)  # a total can be an estimate
