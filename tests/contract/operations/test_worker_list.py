"""`rowlock workers`: which processes are alive, which queues they serve, and which jobs they run (H7)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from rowlock import App
from rowlock.store.admin.explain import explain
from rowlock.store.admin.runnable import KnownJob
from rowlock.store.jobs.known_jobs import announce
from rowlock.store.jobs.rescue import end_leases
from rowlock.store.types import JobVersion
from rowlock.store.workers import list_, write_alive
from rowlock.types import Reason
from rowlock.worker.runtime import this_process
from support.databases import Database
from support.jobtable import FINGERPRINT, JobTable
from support.live import Live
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


def test_idle_workers_that_skip_a_job_are_reported_as_not_knowing_it(
    migrated_database: Database,
) -> None:  # contract: H4, H7
    with JobTable(migrated_database) as table:
        pair = JobVersion("a", FINGERPRINT)
        table.db.run(announce, {pair})  # by a worker that has ended a moment ago
        table.db.run(write_alive, "one:1", "1.0", {"default": 2})
        [id_] = table.add(run_at=table.now())

        def why() -> Reason:
            return table.db.run(explain, id_, {pair: KnownJob(("a",), None)}, 3_600_000).reason

        assert why() is Reason.DUE
        table.clock.move(seconds=6)
        assert why() is Reason.NO_WORKER
        table.running(2, claimed_by="one:1")
        assert why() is Reason.DUE  # all its slots are taken
