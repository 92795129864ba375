"""A Celery task whose job is cancelled through Rowlock is revoked, once (Y4). `prefork` is in tests/kill."""

from __future__ import annotations

import subprocess
import sys
import threading
from collections.abc import Iterator

import pytest
from celery import chord, signals
from celery.exceptions import ChordError, TaskRevokedError

from rowlock.adapters import NOTES_QUEUE
from rowlock.celery.revocations import ANNOUNCE
from rowlock.store import schema
from rowlock.testing import TestApp
from support.celery_shop import Shop, shop  # noqa: F401
from support.waiting import BOUND, wait_until

# ruff: noqa: F811
on_sqlite = pytest.mark.databases("sqlite", reason="Y4: the other tests send the same statements")


@pytest.fixture
def revoked() -> Iterator[list[str]]:
    """The task ids of the signal `task_revoked`."""
    ids: list[str] = []

    def receiver(request, **_):
        ids.append(request.id)

    signals.task_revoked.connect(receiver)
    yield ids
    signals.task_revoked.disconnect(receiver)


def idle():
    pass


def settle(shop: Shop, engine) -> None:
    """Wait until the worker has handled all follow-ups, and has run their jobs."""

    def has_follow_ups() -> bool:
        with engine.connect() as conn:
            return conn.execute(schema.follow_up.select()).first() is not None

    shop.idle()
    wait_until(lambda: not has_follow_ups())
    shop.idle()


@pytest.mark.sql
def test_cancelled_tasks_are_revoked_and_no_others(shop: Shop, engine, revoked):
    task = shop.task()(idle)
    plain = shop.app.job(name="plain", max_attempts=1, timeout=30)(idle)
    one, *bulk = (task.apply_async(countdown=3_600, queue=queue) for queue in ("celery", "bulk", "bulk"))
    spared = task.apply_async(countdown=3_600)
    plain.using(key="keyed", queue="bulk", delay="1h").enqueue()
    shop.app.jobs.cancel(shop.jobs()[0].id)
    assert shop.app.jobs.cancel(queue="bulk").count == 3
    with shop.worker():
        settle(shop, engine)
    assert [each.state for each in (one, *bulk, spared)] == ["REVOKED"] * 3 + ["PENDING"]
    assert sorted(revoked) == sorted(each.id for each in (one, *bulk))
    assert len(shop.jobs(job=ANNOUNCE)) == 3


@on_sqlite
@pytest.mark.rest
def test_a_program_without_celery_can_cancel_a_task_and_take_its_follow_up(shop: Shop, database):
    result = shop.task()(idle).apply_async(countdown=3_600)
    program = f"""
import sys
from rowlock import App
app = App({database.url!r})
@app.job(name="other", max_attempts=1, timeout=30)
def other(): ...
app.jobs.cancel(job="idle")
app.run_burst()
assert "celery" not in sys.modules
"""
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=False)
    assert ended.returncode == 0, ended.stderr
    assert [job.state for job in shop.jobs(queue=NOTES_QUEUE)] == ["pending"]
    with shop.worker(), pytest.raises(TaskRevokedError):
        result.get(timeout=BOUND, interval=0.01)


@on_sqlite
def test_a_cancelled_member_fails_its_chord(shop: Shop):
    task = shop.task()(idle)
    result = chord([task.si(), task.si().set(countdown=3_600, queue="later")], task.si()).delay()
    shop.app.jobs.cancel(queue="later")
    with shop.worker(), pytest.raises((ChordError, TaskRevokedError)):
        result.get(timeout=BOUND, interval=0.01)


@pytest.mark.sql
def test_celerys_own_revocations_are_not_announced_again(shop: Shop, engine, revoked):
    task = shop.task()(idle)
    with shop.worker():
        waiting = task.apply_async(countdown=3_600)
        waiting.revoke()
        expired = task.apply_async(expires=-1)
        tail = task.si()
        shop.celery.control.revoke(tail.freeze().id)
        (task.si() | tail).delay()
        wait_until(lambda: len(revoked) >= 3)
        settle(shop, engine)
    assert sorted(revoked) == sorted([waiting.id, expired.id, tail.id])


@on_sqlite
def test_an_announcement_that_has_run_is_a_duplicate(shop: Shop, engine, revoked):
    result = shop.task()(idle).apply_async(countdown=3_600)
    result.revoke()
    with shop.worker():
        settle(shop, engine)
        with engine.begin() as conn:  # as if another worker had been slow with the same follow-up
            conn.execute(schema.follow_up.insert().values(job_id=shop.jobs()[0].id))
        settle(shop, engine)
    assert revoked == [result.id]


@on_sqlite
@pytest.mark.parametrize(("end", "state"), [("retry", "REVOKED"), ("return", "SUCCESS"), ("raise", "FAILURE")])
def test_a_task_on_a_thread_keeps_the_result_that_it_reaches(shop: Shop, engine, end, state):
    is_cancelled = threading.Event()

    @shop.task(bind=True)
    def slow(self):
        assert is_cancelled.wait(BOUND)
        if end != "return":
            raise self.retry(countdown=3_600) if end == "retry" else KeyError

    result = slow.delay()
    with shop.worker():
        wait_until(lambda: shop.jobs(state="running"))
        shop.app.jobs.cancel(job="slow")
        is_cancelled.set()
        wait_until(lambda: result.state == state)
        settle(shop, engine)
    assert result.state == state


@on_sqlite
def test_the_announcement_of_a_deleted_job_does_not_fail(shop: Shop):
    task = shop.task()(idle)
    with TestApp(shop.app) as kit:
        task.delay().revoke()
        with kit.engine().begin() as conn:  # as retention does
            assert conn.execute(schema.job.delete().where(schema.job.c.state == "cancelled")).rowcount == 1
        kit.drain()
        assert not kit.failures


@on_sqlite
def test_a_drain_revokes_a_cancelled_task(shop: Shop):
    task = shop.task()(idle)
    with TestApp(shop.app) as kit:
        result = task.delay()
        shop.app.jobs.cancel(job="idle")
        kit.drain()
        assert result.state == "REVOKED"
