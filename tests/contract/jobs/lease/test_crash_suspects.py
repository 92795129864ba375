"""How the records of a crashed worker run again (C5). `tests/kill/test_poison_jobs.py` has real crashes."""

import asyncio
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any

import pytest

from rowlock import Context
from rowlock.features.queue_tables.sql import start_log
from rowlock.features.queue_tables.sql.advisory_lock import AdvisoryLockedRows
from rowlock.store.jobs.claim import claim
from rowlock.store.jobs.rescue import rescue
from rowlock.worker.claim.claimers import JobClaimer
from rowlock.worker.claim.fetcher import Fetcher
from rowlock.worker.registry import JobRegistry
from support.live import Live
from support.queue_tables import FORMS, Queue, skip_missing
from support.waiting import Signals, wait_until_async

PAST = datetime(2020, 1, 1, tzinfo=UTC)


@pytest.fixture
def live(live_factory: Callable[..., Live], bystanders: None) -> Live:
    return live_factory(workers=8)


class Handler:
    """Runs each record until its name is released."""

    def __init__(self) -> None:
        self.started: list[str] = []
        self.released = Signals()

    async def run(self, name: str) -> None:
        self.started.append(name)
        await self.released[name].wait_async()

    async def has_started(self, *names: str) -> None:
        await wait_until_async(lambda: len(self.started) >= len(names))
        assert sorted(self.started) == sorted(names)

    def release(self, *names: str) -> None:
        for name in names:
            self.released[name].set()

    def job(self, live: Live, **options: Any) -> Any:
        async def work(name: str) -> None:
            await self.run(name)

        return live.jobs.job(**{"name": "work", "max_attempts": 5, "timeout": 60} | options)(work)


def crash(live: Live, queue: str = "default") -> None:
    """Claim all jobs of the queue for a worker that dies."""
    for record in live.store.run(claim, JobRegistry(live.app, live.store).scope(queue), 10):
        live.change(record.id, lease_expires_at=PAST)
    assert live.store.run(rescue)


async def test_jobs_restart_together_after_a_first_crash(live: Live) -> None:
    # contract: C5
    handler = Handler()
    job, mail = handler.job(live), handler.job(live, name="mail", queue="mail")
    live.change(job.enqueue("failed before"), attempt=2, token="its own")
    job.enqueue("export")
    mail.enqueue_many(["a", "b", "c"])
    crash(live)
    crash(live, "mail")
    async with live.worker():
        await handler.has_started("failed before", "export", *"abc")
        handler.release(*handler.started)


@pytest.mark.parametrize("why", ["second crash", "last attempt"])
@pytest.mark.parametrize("first", ["isolated", "a"])
async def test_a_job_runs_apart_from_all_other_suspects(live: Live, why: str, first: str) -> None:
    # contract: C5
    handler = Handler()
    job = handler.job(live)
    isolated = job.using(priority=1 if first == "isolated" else 101).enqueue("isolated")
    if why == "second crash":
        crash(live)
    else:
        live.change(isolated, max_attempts=2)
    job.enqueue_many(["a", "b"])
    crash(live)
    together = ["isolated"] if first == "isolated" else ["a", "b"]
    async with live.worker():
        await handler.has_started(*together)
        job.using(priority=200).enqueue("new")
        await handler.has_started(*together, "new")
        handler.release(*together)
        await handler.has_started("isolated", "a", "b", "new")
        handler.release(*handler.started)


async def test_a_busy_queue_does_not_delay_the_suspects_of_another(live: Live, monkeypatch: pytest.MonkeyPatch) -> None:
    # contract: C5
    handler, send, claiming = Handler(), JobClaimer._send, asyncio.Event()
    job = handler.job(live, queue="mail")
    handler.job(live, name="busy")

    async def always_claiming(self: JobClaimer, *args: Any) -> Any:
        if self._slots.queue == "mail":
            return await send(self, *args)
        claiming.set()
        await asyncio.sleep(0)
        return []

    async def claim_without_a_pause(self: Fetcher) -> float:
        if self.slots.queue == "mail":
            await claiming.wait()
            return await work(self)
        await self.claimer.claim(1)
        while not handler.started and not self.slots.resources.draining:
            await self.claimer.take(self._jobs, 1)  # type: ignore[attr-defined]
        return 60

    work = Fetcher.work
    job.enqueue("suspect")
    crash(live, "mail")
    monkeypatch.setattr(JobClaimer, "_send", always_claiming)
    monkeypatch.setattr(Fetcher, "work", claim_without_a_pause)
    async with live.worker():
        await handler.has_started("suspect")
        handler.release("suspect")


def crashed_rows(live: Live, form: str, handler: Handler, **crashes: int) -> Queue:
    """Return a queue table with a row for each name, as that many crashes have left it."""
    mail = Queue(live, form, "attempt")

    @mail.subscribe(max_attempts=5, dead_letter=mail.letters(), workers=8)
    async def send(body: str, ctx: Context) -> None:
        await handler.run(body)

    for name, times in crashes.items():
        lease = {"locked_until": PAST} if form == "lease" else {}
        ids = mail.add(name, attempt=1 if form == "row lock" else 1 + times, **lease)
        for _ in range(times if form == "row lock" else 0):
            live.store.run(start_log.record_starts, send.name, ids)
    return mail


@pytest.mark.parametrize("form", FORMS)
async def test_rows_restart_together_except_after_a_second_crash(live: Live, form: str, dialect: str) -> None:
    # contract: C5
    handler = Handler()
    mail = crashed_rows(live, skip_missing(form, dialect), handler, a=1, b=1, c=1)
    async with live.worker():
        await handler.has_started(*"abc")
        lease = {"locked_until": PAST} if form == "lease" else {}
        if form != "row lock":  # its crashes can't be inserted together with the row
            mail.add("isolated", attempt=3, **lease)
        mail.add("new", attempt=1)
        await handler.has_started(*"abc", "new")
        handler.release(*"abc", "new", "isolated")
        await mail.until_empty()


@pytest.mark.databases("postgresql", "mariadb", "mysql", reason="C1: SQLite has no locks of a session")
@pytest.mark.parametrize("form", ["row lock", "advisory"])
async def test_a_suspect_that_has_to_wait_is_never_counted_as_started(
    live: Live, form: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: C5
    handler, counted = Handler(), list[Any]()
    mail = crashed_rows(live, form, handler, a=2, b=2)
    record_starts, count = start_log.record_starts, AdvisoryLockedRows._count
    monkeypatch.setattr(start_log, "record_starts", lambda *args: counted.extend(args[-1]) or record_starts(*args))
    monkeypatch.setattr(AdvisoryLockedRows, "_count", lambda *args: counted.append(args[-1]) or count(*args))
    async with live.worker():
        await handler.has_started("a")
        [new] = mail.add("new", attempt=1)
        await handler.has_started("a", "new")
        assert counted == [mail.rows()[0].id, new], "a crash at any moment would have counted against row b"
        handler.release("a", "b", "new")
        await mail.until_empty()
