"""`rowlock workers`: which processes are alive, which queues they serve, and which jobs they run (H7)."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from rowlock import App
from rowlock.store.admin.explain import explain
from rowlock.store.jobs.known_jobs import announce
from rowlock.store.jobs.rescue import end_leases
from rowlock.store.types.versions import JobVersion, KnownJob
from rowlock.store.workers import list_, write_alive
from rowlock.types import Reason
from rowlock.worker.maintenance import row_reporter
from rowlock.worker.runtime import this_process
from support.cli import commands
from support.databases import Database
from support.jobtable import FINGERPRINT, JobTable
from support.live import Live
from support.queue_tables import Queue
from support.visitor import Visitor, by_name
from support.waiting import wait_until_async


async def test_a_worker_lists_its_queues_and_running_jobs(app_factory: Callable[..., App], database: Database) -> None:
    # contract: H7, H4
    live = Live(app_factory, database, workers=3)
    go_on = asyncio.Event()

    @live.jobs.job(max_attempts=1, timeout=30, name="export", queue="reports")
    async def export() -> None:
        await go_on.wait()

    @live.jobs.job(max_attempts=1, timeout=30, name="mail")
    async def mail() -> None: ...

    assert live.app.workers.list() == ()
    running = [export.enqueue(), export.enqueue()]
    unserved = mail.enqueue()
    async with live.worker(queues=["reports"]):
        for each in running:
            await live.until(each, lambda record: record.state == "running")

        async def known() -> bool:
            return bool(await asyncio.to_thread(live.app.workers.list))

        await wait_until_async(known)
        [worker] = await asyncio.to_thread(live.app.workers.list)
        assert (worker.name, worker.queues, worker.running) == (this_process.name(), {"reports": 3}, {"export": 2})
        assert worker.is_alive
        why = await asyncio.to_thread(live.app.jobs.explain, unserved.id)
        assert (why.reason, why.facts["queue"]) == (Reason.NO_WORKER, "default")
        assert "no running worker serves queue 'default'" in why.sentence
        go_on.set()
        for each in running:
            await live.ended(each)
    assert live.app.workers.list() == ()  # it has said that it ends


@pytest.mark.sql
@pytest.mark.parametrize("batch_size", [None, 5])
async def test_a_worker_that_runs_rows_does_not_look_idle(
    live_factory: Callable[..., Live],
    form: str,
    batch_size: int | None,
    capsys: Any,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:  # contract: H7
    monkeypatch.setattr(row_reporter, "PAUSE_S", 0.02)
    monkeypatch.setattr(row_reporter.RowReporter, "first_pause_s", 0.02)
    live = live_factory(workers=3)
    mail = Queue(live, form)
    go_on = asyncio.Event()

    async def send(body: str) -> None:
        await go_on.wait()

    async def send_all(bodies: list[str]) -> None:
        await go_on.wait()

    if batch_size:
        mail.subscribe(batch_size=batch_size)(send_all)
    else:
        mail.subscribe()(send)

    async def has_reported(count: int) -> bool:
        workers = await asyncio.to_thread(live.app.workers.list)
        return [each.running_rows for each in workers] == [{"mail": count}]

    def page() -> str:
        return Visitor(live.app.dashboard(authorize=by_name)).text("/workers")

    (tmp_path / "post.py").write_text(f"from rowlock import App\napp = App({live.database.url!r})")
    monkeypatch.chdir(tmp_path)
    mail.add("a", "b")
    async with live.worker():
        await wait_until_async(lambda: has_reported(2))
        assert "mail 2 rows" in await asyncio.to_thread(page)
        with commands(capsys, tmp_path) as cli:
            assert (await asyncio.to_thread(cli, "workers", "post:app")).out.rstrip().endswith("mail 2")
        go_on.set()
        await wait_until_async(lambda: has_reported(0))
        assert "no job, and no row reported" in await asyncio.to_thread(page)
    assert live.app.workers.list() == ()


def test_a_worker_that_fell_silent_is_listed_for_an_hour(migrated_database: Database) -> None:  # contract: H7
    with JobTable(migrated_database) as table:
        db = table.db
        for name in ("one:1", "two:2", "three:3"):
            db.run(write_alive, name, "0.9", {"mail": 5})
        for minutes, alive in ((2, True), (1, False), (56, False)):
            table.clock.move(minutes=minutes)
            db.run(write_alive, "one:1", "1.0", {"mail": 7})  # it started again
            found = {worker.name: worker for worker in db.run(list_)}
            assert {name: worker.is_alive for name, worker in found.items()} == {
                "one:1": True,
                "two:2": alive,
                "three:3": alive,
            }
        assert (found["one:1"].version, found["one:1"].queues) == ("1.0", {"mail": 7})
        db.run(end_leases, ["three:3"])  # its supervisor knows that it is dead
        assert [worker.name for worker in db.run(list_)] == ["one:1", "two:2"]
        table.clock.move(minutes=2)
        assert [worker.name for worker in db.run(list_)] == ["one:1"]


@pytest.mark.parametrize("running", [0, 2], ids=["killed, stopping or hung", "full"])
def test_a_job_that_a_listed_worker_skips_is_not_blamed_on_a_deploy(migrated_database: Database, running: int) -> None:
    # contract: H4, H7
    with JobTable(migrated_database) as table:
        pair = JobVersion("a", FINGERPRINT)
        table.db.run(announce, {pair})  # by a worker that has ended a moment ago
        table.db.run(write_alive, "one:1", "1.0", {"default": 2})
        [id_] = table.add(run_at=table.now())
        table.running(running, claimed_by="one:1")
        table.clock.move(seconds=6)
        why = table.db.run(explain, id_, {pair: KnownJob(("a",), None)}, 3_600_000)
        assert why.reason is Reason.DUE
        assert "a worker may be full, stopping or gone, or may lack this job" in why.sentence
