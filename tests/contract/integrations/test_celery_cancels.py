"""A Celery task whose job is cancelled through Rowlock is revoked, once (Y4). `prefork` is in tests/kill."""

import json
import subprocess
import sys
import threading
from collections.abc import Iterator
from uuid import uuid4

import pytest
from celery import chord, signals
from celery.exceptions import ChordError, TaskRevokedError
from sqlalchemy.orm import Session

from rowlock.adapters import NOTES_QUEUE
from rowlock.celery.revocations import ANNOUNCE, BATCH_SIZE, REMEMBER
from rowlock.errors import TransactionMisuse
from rowlock.store import schema
from rowlock.testing import TestApp
from support.celery_shop import Shop, shop  # noqa: F401
from support.statements import all_statements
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


def tasks_of(shop: Shop, job: str, state: str) -> set[str]:
    return {(each.key or "").split(":")[0] for each in shop.jobs(job=job, state=state)}


@pytest.mark.sql
def test_a_batch_of_ids_takes_as_many_statements_as_two(shop: Shop, database):
    # contract: Y4
    task = shop.task()(idle)
    # Descending, because an enqueue of keys that happen to be sorted saves a statement.
    sent = sorted((task.apply_async(countdown=3_600).id for _ in range(4 + BATCH_SIZE // 2)), reverse=True)

    def revoke(ids: list[str]) -> int:
        with all_statements(database) as statements:
            shop.celery.control.revoke([*ids, *(f"unsent-{each}" for each in ids)])
        return len(statements)

    revoke(sent[:2])  # the first call also stores the notes' signatures
    assert revoke(sent[4:]) == revoke(sent[2:4])


@pytest.mark.sql
@pytest.mark.rest
def test_a_long_list_revokes_each_of_its_tasks_once(shop: Shop, engine, revoked):
    # contract: Y4
    task = shop.task()(idle)
    spared, *results = (task.apply_async(countdown=3_600) for _ in range(BATCH_SIZE + 4))
    ids = [each.id for each in results]
    unsent = str(uuid4())
    jobs = {each.id for each in shop.jobs()[1:]}
    shop.celery.control.revoke([ids[-1], unsent, *ids, unsent, ids[0]])
    assert {each.state for each in (*results, shop.celery.AsyncResult(unsent))} == {"REVOKED"}
    assert (spared.state, tasks_of(shop, "idle", "pending")) == ("PENDING", {spared.id})
    assert tasks_of(shop, REMEMBER, "pending") == {unsent}
    with engine.connect() as conn:
        details = [json.loads(row.detail) for row in conn.execute(schema.audit.select())]
    assert {int(id) for each in details for id in each["ids"].split()} == jobs
    with shop.worker():
        settle(shop, engine)
    assert sorted(revoked) == sorted(ids)


@on_sqlite
@pytest.mark.parametrize("terminate", [False, True])
def test_a_list_stops_its_running_task_only_with_terminate(shop: Shop, engine, terminate):
    # contract: Y4
    started, release = threading.Event(), threading.Event()

    @shop.task()
    def hold():
        started.set()
        release.wait(BOUND)

    running, waiting = hold.delay(), hold.apply_async(countdown=3_600)
    with shop.worker():
        assert started.wait(BOUND)
        first, second = shop.jobs(job="hold")
        shop.celery.control.revoke([running.id, waiting.id], terminate=terminate, signal="KILL")
        notes = {each.key: json.loads(shop.app.jobs.payload(each.id)) for each in shop.jobs(job=ANNOUNCE)}
        with engine.connect() as conn:
            requests = [row.job_id for row in conn.execute(schema.cancel.select())]
        release.set()
    assert notes.pop(str(second.id)) == {"job": second.id}
    assert list(notes.values()) == [{"job": first.id, "signal": "KILL"}] * terminate
    assert requests == [first.id] * terminate
    assert (waiting.state, shop.app.jobs.get(second.id).state) == ("REVOKED", "cancelled")


@pytest.mark.sql
@pytest.mark.parametrize("commits", [True, False])
def test_a_list_is_revoked_with_the_callers_transaction(shop: Shop, engine, commits):
    # contract: Y4 E2
    task = shop.task()(idle)
    with Session(engine) as session, shop.app.bind(session):
        rolled_back = task.delay()
    committed = [task.delay(), task.delay()]
    unsent = str(uuid4())
    with Session(engine) as session, shop.app.bind(session):
        results = [committed[0], task.delay(), rolled_back, shop.celery.AsyncResult(unsent), committed[1]]
        shop.celery.control.revoke([each.id for each in results])
        assert {each.state for each in results} == {"PENDING"}
        if commits:
            session.commit()
    assert [job.state for job in shop.jobs(job="idle")] == (["cancelled"] * 3 if commits else ["pending"] * 2)
    assert len(shop.jobs(job=ANNOUNCE)) == (3 if commits else 0)
    assert {each.key for each in shop.jobs(job=REMEMBER)} == ({rolled_back.id, unsent} if commits else set())


@pytest.mark.sql
@pytest.mark.parametrize("is_task", [True, False])
def test_a_rolled_back_task_is_not_confused_with_the_job_that_gets_its_id(shop: Shop, engine, is_task):
    # contract: Y4 E2
    task = shop.task()(idle)
    with Session(engine) as session, shop.app.bind(session):
        rolled_back = task.delay()
    with Session(engine) as session, shop.app.bind(session):
        if is_task:
            task.delay()  # SQLite reuses the id
        else:
            shop.app.declare("plain", max_attempts=1, timeout=5).enqueue()
        rolled_back.revoke()
        session.commit()
    assert [(each.job, each.state) for each in shop.jobs()] == [
        ("idle" if is_task else "plain", "pending"),
        (REMEMBER, "pending"),
    ]
    with pytest.raises(TransactionMisuse, match="hasn't committed"):
        rolled_back.get(timeout=1)


@on_sqlite
def test_a_task_is_not_confused_with_a_job_that_a_listener_enqueues(shop: Shop, engine):
    # contract: Y4 E2
    task = shop.task()(idle)
    plain = shop.app.declare("plain", max_attempts=1, timeout=5)

    @shop.app.on("enqueued")
    def follow(event):
        if event.job == "idle":
            plain.enqueue()

    with Session(engine) as session, shop.app.bind(session):
        task.delay().revoke()
        session.commit()
    assert [(each.job, each.state) for each in shop.jobs()] == [
        ("idle", "cancelled"),
        ("plain", "pending"),
        (ANNOUNCE, "pending"),
    ]
