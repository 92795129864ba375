"""Each attempt that didn't succeed leaves a row, which goes with its record (S8), and says where it failed (S6)."""

import asyncio
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import App, Context, JobGroup, SafeError
from rowlock.model.attempts.settlement import ErrorCategory, Settlement, State
from rowlock.store.failed_attempts import FailedAttempt, last_of
from rowlock.store.jobs.settle import settle
from rowlock.testing import TestApp
from support.databases import Database
from support.jobtable import JobTable, statements
from support.live import Live


def kept(db: Any, id_: int) -> list[FailedAttempt]:
    return db.run(last_of, id_, 100)


@pytest.mark.sql
def test_only_unsuccessful_attempts_leave_a_row(frozen_table: JobTable) -> None:
    # contract: S8
    leases = frozen_table.running(7, claimed_by="host:1")
    began, now = frozen_table.now(), frozen_table.clock.move(seconds=3)
    ends = [
        (
            "failed",
            State.PENDING,
            {"category": ErrorCategory.FAILED, "error_class": "Boom", "location": "shop/pay.py:7 pay"},
        ),
        ("retry", State.PENDING, {}),
        ("dead", State.DEAD, {"category": ErrorCategory.REJECTED, "summary": "card refused"}),
        ("interrupted", State.PENDING, {"refund": True, "handed_back": True}),  # a shutdown has cut it off
        ("interrupted", State.PENDING, {"refund": True}),  # it never started
        ("snooze", State.PENDING, {"refund": True}),
        ("succeeded", State.SUCCEEDED, {}),
    ]
    settlements = [
        Settlement(lease.id, lease.token, state, outcome, **more)  # type: ignore[arg-type]
        for lease, (outcome, state, more) in zip(leases, ends, strict=True)
    ]
    frozen_table.db.run(settle, settlements)
    rows = [kept(frozen_table.db, lease.id) for lease in leases]
    assert [[each.outcome for each in found] for found in rows] == [
        ["failed"],
        ["retry"],
        ["dead"],
        ["interrupted"],
        [],
        [],
        [],
    ]
    assert rows[0] == [
        FailedAttempt(1, "host:1", began, now, "failed", "failed", "Boom", "shop/pay.py:7 pay", None, leases[0].token),
    ]
    assert rows[2][0].error_text == "card refused"
    assert rows[3][0].attempt == 1
    # Whoever has lost the record writes nothing.
    [late] = frozen_table.running(lease=timedelta(seconds=-1))
    frozen_table.db.run(settle, [Settlement(late.id, late.token, State.DEAD, "failed", category=ErrorCategory.FAILED)])
    assert kept(frozen_table.db, late.id) == []


def test_a_success_writes_no_attempt_row(frozen_table: JobTable) -> None:
    # contract: S8
    leases = frozen_table.running(20)
    with statements(frozen_table.db.engine()) as sent:
        frozen_table.db.run(
            settle, [Settlement(lease.id, lease.token, State.SUCCEEDED, "succeeded") for lease in leases]
        )
    assert not [statement for statement in sent if "rowlock_attempt" in statement]


def test_an_attempt_that_ended_with_its_worker_leaves_a_row(frozen_table: JobTable) -> None:
    # contract: S8, L7
    again, last = frozen_table.running(2, claimed_by="gone:1", max_attempts=2)
    frozen_table.change(last.id, attempt=2)
    frozen_table.clock.move(minutes=2)
    frozen_table.rescue()
    assert frozen_table.states([again.id, last.id]) == ["pending", "dead"]
    for lease, attempt in ((again, 1), (last, 2)):
        [row] = kept(frozen_table.db, lease.id)
        assert (row.attempt, row.worker, row.outcome) == (attempt, "gone:1", "lost")


def pay(error: BaseException) -> None:
    raise error


@pytest.mark.foundation("Only a category and a safe summary of an error are stored")
async def test_only_error_location_and_safe_messages_are_stored(
    app_factory: Callable[..., App], database: Database
) -> None:
    # contract: S6, S8
    live = Live(app_factory, database)

    @live.jobs.job(max_attempts=2, timeout=30, name="charge")
    async def charge(safe: bool) -> None:
        pay(SafeError("the bank answered 503") if safe else ValueError("S3CR3T"))

    @live.jobs.job(max_attempts=1, timeout=0.05, name="slow")
    async def slow() -> None:
        await asyncio.Event().wait()

    async with live.worker():
        secret, safe, late = [
            await live.ended(each) for each in (charge.enqueue(False), charge.enqueue(True), slow.enqueue())
        ]
    rows = kept(live.store, secret.id)
    assert [row.attempt for row in rows] == [2, 1]
    for row in rows:
        assert (row.category, row.error_class, row.error_text) == ("failed", "ValueError", None)
        inner, outer = (row.error_location or "").split(" <- ")
        assert "test_failed_attempts.py:" in inner
        assert (inner.split()[1], outer.split()[1]) == ("pay", "charge")
        assert row.started_at is not None
        assert row.started_at <= row.ended_at
    assert kept(live.store, safe.id)[0].error_text == "the bank answered 503"
    [row] = kept(live.store, late.id)
    assert (row.outcome, row.error_text) == ("timed_out", None)
    assert (row.error_location or "").endswith(" slow")  # where the handler was when its time was over


async def test_an_exception_group_has_the_location_of_its_first_error(
    app_factory: Callable[..., App], database: Database
) -> None:
    # contract: S6
    live = Live(app_factory, database)

    async def transfer() -> None:
        pay(ValueError())

    @live.jobs.job(max_attempts=1, timeout=30, name="charge")
    async def charge() -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(transfer())

    async with live.worker():
        ended = await live.ended(charge.enqueue())
    [row] = kept(live.store, ended.id)
    assert row.error_class == "ExceptionGroup"
    assert [frame.split()[1] for frame in (row.error_location or "").split(" <- ")] == ["pay", "transfer", "charge"]


async def test_errors_full_keeps_text_and_traceback_clean_and_within_8_kb(
    app_factory: Callable[..., App], database: Database
) -> None:
    # contract: S6
    live = Live(app_factory, database, errors="full")

    @live.jobs.job(max_attempts=1, timeout=30, name="charge")
    def charge(text: str) -> None:
        pay(ValueError(eval(text)))

    async with live.worker():
        plain, odd, long = [
            await live.ended(charge.enqueue(text)) for text in ("'404'", r"'a\0b\ud800c'", "'ä' * 100_000")
        ]
    assert plain.error_summary == "404"
    [row] = kept(live.store, plain.id)
    assert row.error_text is not None
    assert row.error_text.startswith("Traceback (most recent call last):\n")
    assert row.error_text.endswith("in pay\n    raise error\nValueError: 404\n")
    assert r"a\x00b\ud800c" in (kept(live.store, odd.id)[0].error_text or "")
    text = kept(live.store, long.id)[0].error_text or ""
    assert "in pay\n" in text
    assert len(text.encode()) <= 8_192


def test_attempts_are_deleted_with_their_job(engine: sa.Engine, jobs: JobGroup) -> None:
    # contract: S8, O2, N2
    @jobs.job(max_attempts=2, timeout=30, name="flaky")
    def flaky(dies: bool, ctx: Context) -> None:
        if dies or ctx.attempt == 1:
            raise ValueError

    app = App(engine, include=[jobs])
    with TestApp(app, engine=engine) as t:
        swept, purged = flaky.enqueue(False).id, flaky.enqueue(True).id
        t.drain()
        t.advance(minutes=1)
        t.drain()
        t.failures.clear()
        db = t._test_databases["default"]
        assert [len(kept(db, id_)) for id_ in (swept, purged)] == [1, 2]
        t.jobs.purge(purged)
        assert [len(kept(db, id_)) for id_ in (swept, purged)] == [1, 0]
        t.advance(days=8)
        assert t.sweep().swept == 1
        assert kept(db, swept) == []
    app.close()
