"""Celery's own worker on Rowlock: what it claims, what it sends on a task's behalf, and what it leaves to others."""

import logging
import sys
import threading
from contextlib import ExitStack, suppress
from datetime import timedelta
from unittest.mock import Mock

import pytest
import sqlalchemy as sa
from celery import Celery, bootsteps, chord, signals
from celery.concurrency.base import BasePool
from celery.exceptions import Reject, Retry
from celery.worker import state
from sqlalchemy.orm import Session

from parity.test_parity import start_redis
from rowlock import current_context
from rowlock.celery import attach
from rowlock.errors import ArgumentError, DatabaseUnavailable, DeclarationError
from rowlock.store import schema
from rowlock.store.jobs.insert import Insertion
from rowlock.store.jobs.renew import reclaim_job, valid_leases
from rowlock.testing import TestApp
from support.celery_shop import Shop, shop  # noqa: F401
from support.jobtable import with_end
from support.races import Blocker
from support.waiting import BOUND, Signal, wait_until

# ruff: noqa: F811
on_sqlite = pytest.mark.databases("sqlite", reason="Y3: the adapter has no SQL of its own")
on_two = pytest.mark.databases("sqlite", "postgresql", reason="Y10: only SQLite's single writer makes a difference")
FOLLOW_UPS = ["retry", "replace", "chain", "link", "link_error", "chord"]


def idle():
    pass


def send_with_follow_up(shop: Shop, kind: str, ran: list, **options):
    """Send a task on whose behalf Celery sends another, which notes "follow-up"."""

    @shop.task()
    def note(text):
        ran.append(text)

    @shop.task(bind=True, **options)
    def first(self):
        if self.request.retries:
            return note("follow-up")
        ran.append("first")
        if kind == "retry":
            raise self.retry(countdown=0)
        if kind == "link_error":
            raise KeyError
        return self.replace(follow_up) if kind == "replace" else None

    follow_up = note.si("follow-up")
    if kind in ("chain", "chord"):
        return (first.si() | follow_up if kind == "chain" else chord([first.si()], follow_up)).delay()
    return first.apply_async(**({kind: follow_up} if kind.startswith("link") else {}))


@on_sqlite
@pytest.mark.parametrize(("disabled", "logger"), [(False, "celery.app.trace"), (True, "rowlock")])
def test_a_tasks_exception_is_logged_once(shop: Shop, caplog, monkeypatch, disabled, logger):
    # contract: Y2
    monkeypatch.setattr(logging.getLogger("celery.app.trace"), "disabled", disabled)  # as `dictConfig` does

    @shop.task()
    def fail():
        raise KeyError

    fail.delay()
    with shop.worker():
        shop.idle()
    assert [each.name for each in caplog.records if each.levelno >= logging.WARNING] == [logger]
    assert "KeyError" in caplog.text


@on_two
@pytest.mark.parametrize("kind", FOLLOW_UPS)
def test_a_follow_up_outlasts_the_rollback_of_the_tasks_transaction(shop: Shop, engine, request, kind):
    # contract: Y10
    ran, transaction = [], ExitStack()

    def begin(task, **_):
        if task.name == "first" and not task.request.retries:
            transaction.enter_context(shop.app.bind(transaction.enter_context(Session(engine))))
            own = shop.celery.signature("note", ["the task's own"], immutable=True)
            own.delay(), chord([own.clone()], own.clone())()  # on SQLite, this takes the write lock

    def roll_back(task, **_):
        if task.name == "first":
            transaction.close()

    for signal, receiver in ((signals.task_prerun, begin), (signals.task_postrun, roll_back)):
        signal.connect(receiver)
        request.addfinalizer(lambda signal=signal, receiver=receiver: signal.disconnect(receiver))
    send_with_follow_up(shop, kind, ran)
    with shop.worker(concurrency=1):
        shop.idle()
    assert ran == ["first", "follow-up"]


@pytest.mark.core
@pytest.mark.parametrize("is_revoked", [False, True])
def test_a_chained_task_starts_without_a_search(shop: Shop, engine, monkeypatch, is_revoked):
    # contract: Y4
    with TestApp(shop.app, engine=engine) as kit:
        result = send_with_follow_up(shop, "chain", ran := [])
        if is_revoked:
            result.revoke()
        monkeypatch.setattr(type(shop.app.jobs), "list", search := Mock(wraps=shop.app.jobs.list))
        kit.drain()
    assert (ran, search.call_count) == (["first"] if is_revoked else ["first", "follow-up"], 0)


def fail_enqueues(shop: Shop, monkeypatch, error: Exception, times: float) -> None:
    enqueue, failed = shop.app.enqueue_many, []

    def fail(*args, **kwargs):
        if len(failed) < times:
            failed.append(error)
            raise error
        return enqueue(*args, **kwargs)

    monkeypatch.setattr(shop.app, "enqueue_many", fail)
    monkeypatch.setattr("rowlock.celery.publisher.OUTAGE_S", 0.01)


@on_two
@pytest.mark.parametrize("kind", ["retry", "chain"])
def test_a_follow_up_waits_for_the_database(shop: Shop, monkeypatch, kind):
    # contract: Y10
    send_with_follow_up(shop, kind, ran := [])
    fail_enqueues(shop, monkeypatch, DatabaseUnavailable("gone"), 5)
    with shop.worker():
        shop.idle()
    assert (ran, shop.jobs(state="dead")) == (["first", "follow-up"], [])


@pytest.mark.databases("postgresql", reason="Y13: one server shows that a task's write is repeated")
def test_a_tasks_own_message_waits_for_a_lock(shop: Shop, database, monkeypatch):
    # contract: Y13, C8
    ran, tries, write, is_locked = [], [], Insertion.write_alone, Signal("the table is locked")
    second = shop.task()(idle)

    @shop.task()
    def first():
        ran.append("begun")
        is_locked.wait()
        try:
            second.delay()
        finally:
            ran.append("ended")

    first.delay()
    monkeypatch.setattr(Insertion, "write_alone", lambda *args: (tries.append(args), write(*args)))
    with shop.worker():
        wait_until(lambda: ran)
        with Blocker(database) as blocker:
            blocker.execute("LOCK TABLE rowlock_job IN SHARE MODE")
            is_locked.set()
            wait_until(lambda: len(tries) > 1 or "ended" in ran)
        shop.idle()
    assert [job.state for job in shop.jobs()] == ["succeeded"] * 2


@on_two
@pytest.mark.parametrize("acks_late", [True, False])
def test_after_an_outage_as_long_as_the_lease_the_rules_for_a_crash_hold(shop: Shop, monkeypatch, acks_late):
    # contract: Y10
    clock = iter(range(0, 10**9, 10_000))  # each try takes longer than a lease
    monkeypatch.setattr("rowlock.celery.publisher.monotonic", lambda: next(clock))
    send_with_follow_up(shop, "chain", ran := [], acks_late=acks_late)
    fail_enqueues(shop, monkeypatch, DatabaseUnavailable("gone"), 1)
    with shop.worker():
        shop.idle()
    assert ran == (["first", "first", "follow-up"] if acks_late else ["first"])
    assert shop.jobs()[0].state == ("succeeded" if acks_late else "dead")


@pytest.mark.rest
@on_two
@pytest.mark.parametrize("acks_late", [True, False])
def test_a_chord_in_redis_gets_its_body_after_such_an_outage(shop: Shop, monkeypatch, tmp_path, dialect, acks_late):
    # contract: Y10
    with ExitStack() as stack:
        shop.celery.backend_cls = start_redis(stack, tmp_path)
        monkeypatch.setattr("celery.backends.redis.ResultConsumer.consume_from", lambda *_: None)  # Redis ends first
        monkeypatch.setattr("rowlock.celery.publisher.monotonic", iter(range(0, 10**9, 10_000)).__next__)
        send_with_follow_up(shop, "chord", ran := [], acks_late=acks_late)
        fail_enqueues(shop, monkeypatch, DatabaseUnavailable("gone"), 1)
        with shop.worker():
            shop.idle()
            for job in (dead := shop.jobs(state="dead")):
                shop.app.jobs.replay(job.id)
            shop.idle()
    assert bool(dead) == (dialect == "sqlite" and not acks_late)
    # Celery 5.6 counts the member when it reports the crash, so the body can run before the replay.
    assert (sorted(ran) if dead else ran) == ["first"] * (2 if acks_late or dead else 1) + ["follow-up"]


@on_two
@pytest.mark.parametrize("kind", ["retry", "chord"])
def test_a_job_is_dead_if_its_follow_up_is_refused(shop: Shop, monkeypatch, kind):
    # contract: Y10
    send_with_follow_up(shop, kind, ran := [])
    fail_enqueues(shop, monkeypatch, OverflowError(), 1)
    with shop.worker(concurrency=1):
        shop.idle()
    assert (ran, [job.error_class for job in shop.jobs(state="dead")]) == (["first"], ["OverflowError"])


@on_sqlite
def test_a_job_is_dead_if_its_requeue_is_refused(shop: Shop, monkeypatch):
    # contract: Y10
    @shop.task(acks_late=True)
    def rejects():
        raise Reject(requeue=True)

    rejects.delay()
    fail_enqueues(shop, monkeypatch, OverflowError(), 1)
    with shop.worker():
        shop.idle()
    assert [(job.state, job.error_class) for job in shop.jobs()] == [("dead", "OverflowError")]


@on_sqlite
def test_a_job_says_that_the_error_callback_of_its_lost_process_was_refused(shop: Shop, monkeypatch):
    # contract: Y10
    @shop.task()
    def exits():
        sys.exit()

    exits.apply_async(link_error=shop.task()(idle).si())
    fail_enqueues(shop, monkeypatch, OverflowError(), 1)
    with shop.worker():
        shop.idle()
    assert [(job.state, job.error_class) for job in shop.jobs()] == [("dead", "OverflowError")]


@on_sqlite
def test_a_tasks_own_delay_waits_for_a_connection(shop: Shop, monkeypatch):
    # contract: Y13
    later = shop.task()(idle)

    @shop.task()
    def sends():
        later.delay()

    sends.delay()
    fail_enqueues(shop, monkeypatch, DatabaseUnavailable("too many connections"), 5)
    with shop.worker():
        shop.idle()
    assert [job.state for job in shop.jobs()] == ["succeeded"] * 2


@on_sqlite
def test_tasks_that_are_put_off_are_logged_once_for_each_spell(shop: Shop, monkeypatch, caplog):
    # contract: Y13
    task, now, refusals = shop.task()(idle), [0.0], [DatabaseUnavailable("too many connections")] * 3
    monkeypatch.setattr("rowlock.celery.runner.PAUSE_S", 0.01)
    monkeypatch.setattr("rowlock.celery.publisher.monotonic", lambda: now[0])
    with shop.worker():
        for spells in (1, 2):
            monkeypatch.setattr(shop.celery.rowlock.revocations, "is_revoked", Mock(side_effect=[*refusals, False]))
            task.delay()
            shop.idle()
            assert caplog.text.count("too many connections") == spells
            now[0] += 100
    assert [(job.state, job.attempt) for job in shop.jobs()] == [("succeeded", 1)] * 2


@on_two
def test_a_task_cant_swallow_the_loss_of_its_retry(shop: Shop, monkeypatch):
    # contract: Y10
    @shop.task(bind=True)
    def careless(self):
        with suppress(BaseException):
            self.retry()

    careless.delay()
    monkeypatch.setattr("rowlock.celery.publisher.monotonic", iter(range(0, 10**9, 10_000)).__next__)
    fail_enqueues(shop, monkeypatch, DatabaseUnavailable("gone"), 1)
    with shop.worker():
        shop.idle()
    assert [(job.state, job.attempt) for job in shop.jobs()] == [("dead", 2)]


@pytest.mark.databases("postgresql", reason="Y10: on SQLite, a retry is stored only after its task has ended")
@pytest.mark.parametrize("outage", [False, True])
def test_a_task_that_dies_after_its_retry_is_stored_isnt_dead(shop: Shop, monkeypatch, outage):
    # contract: Y3
    @shop.task(bind=True)
    def unlucky(self):
        if not self.request.retries:
            self.retry(countdown=0, throw=False)
            sys.exit()

    if outage:
        monkeypatch.setattr(
            "rowlock.celery.runner.Runner._ended_before_crash", Mock(side_effect=DatabaseUnavailable("gone"))
        )
    unlucky.delay()
    with shop.worker():
        shop.idle()
    first, retry = shop.jobs()
    assert (first.state, retry.state) == ("dead" if outage else "succeeded", "succeeded")
    assert ("process ended" in (first.error_summary or "")) == outage


@on_sqlite
def test_a_task_that_raises_retry_without_sending_one_is_dead(shop: Shop):
    # contract: Y10
    @shop.task()
    def pretends():
        raise Retry

    pretends.delay()
    with shop.worker():
        shop.idle()
    assert [job.error_class for job in shop.jobs(state="dead")] == ["celery.exceptions.Retry"]


class UnpicklableError(KeyError):
    def __init__(self, first, second):
        super().__init__(threading.Lock())


@on_sqlite
def test_a_dead_job_has_the_class_of_the_tasks_own_exception(shop: Shop):
    # contract: Y2
    @shop.task()
    def fails():
        raise UnpicklableError(1, 2)

    fails.delay()
    with shop.worker():
        shop.idle()
    assert shop.jobs()[0].error_class.endswith(".UnpicklableError")


@on_sqlite
@pytest.mark.parametrize(("pool", "slots"), [("threads", 2), ("solo", 1)])
def test_a_worker_claims_only_what_its_pool_can_start(shop: Shop, pool, slots):
    # contract: Y3
    running, release = [], threading.Event()

    @shop.task()
    def hold():
        running.append(len(shop.jobs(state="running")))
        release.wait(BOUND)

    for queue in "abcabc":
        hold.apply_async(queue=queue)
    with shop.worker(pool=pool, concurrency=2, queues=list("abc")):
        wait_until(lambda: len(running) == slots and shop.celery.control.ping())
        assert len(shop.jobs(state="running")) == slots
        release.set()
        shop.idle()
    assert [(job.state, job.attempt) for job in shop.jobs()] == [("succeeded", 1)] * 6


@on_sqlite
def test_a_task_that_the_pool_hasnt_got_goes_back_at_no_cost(shop: Shop, request):
    # contract: Y3
    def shut_down(**_):
        state.should_stop = 0
        state.maybe_shutdown()

    signals.task_received.connect(shut_down)
    request.addfinalizer(lambda: (signals.task_received.disconnect(shut_down), setattr(state, "should_stop", None)))
    shop.task()(idle).delay()
    [before] = shop.jobs()
    with shop.worker() as worker:
        assert worker.blueprint.shutdown_complete.wait(BOUND)
    assert [(job.state, job.attempt, job.run_at) for job in shop.jobs()] == [("pending", 0, before.run_at)]


@on_sqlite
def test_only_rowlock_waits_for_a_countdown_or_a_rate_limit(shop: Shop):
    # contract: Y2
    etas = []

    @shop.task(bind=True, rate_limit="1/h")
    def note(self):
        etas.append(self.request.eta)

    note.apply_async(countdown=3_600), note.apply_async(countdown=3_600)
    with shop.worker():
        wait_until(shop.app.limits.list)
        shop.app.limits.set("note", rate=10)
        for job in shop.jobs():
            shop.app.jobs.run_now(job.id)
        wait_until(lambda: len(etas) == 2)
    assert all(etas)


@on_sqlite
def test_the_test_worker_runs_a_task_that_is_declared_after_its_start(shop: Shop):
    # contract: Y3
    with shop.worker(pool="solo", use_eventloop=True) as worker:

        @shop.task()
        def double(n):
            return 2 * n

        worker.reload()
        assert double.delay(4).get(timeout=BOUND, interval=0.01) == 8


@on_sqlite
@pytest.mark.parametrize("missing", ["celery worker", "rowlock run"])
def test_each_command_of_a_mixed_program_leaves_the_others_jobs_alone(
    shop: Shop, app_factory, database, caplog, missing
):
    # contract: Y11
    app = app_factory(settings={"database": {"default": {"url": database.url}}, "job": {"unknown_ms": 0}})
    mixed = Shop(Celery("mixed", backend="cache+memory://", fixups=[]), app)
    attach(mixed.celery, app)

    @app.job(name="plain", queue="celery", max_attempts=1, timeout=5)
    def plain() -> None: ...

    mixed.task()(idle).delay()
    plain.enqueue()
    assert "`celery worker` and one with `rowlock run`" in app.status().problems[0].advice
    with app.worker_thread() if missing == "celery worker" else mixed.worker():
        wait_until(lambda: mixed.jobs(state="succeeded") and app.workers.list())
        wait_until(lambda: "start `" + missing in str(app.jobs.explain(mixed.jobs(state="pending")[0].id)))
        assert [each.summary for each in app.status().problems] == [
            f"No `{missing}` serves queue 'celery': 1 job is due"
        ]
        assert bool(mixed.celery.control.ping()) == (missing == "rowlock run")
    assert [job.job for job in mixed.jobs(state="pending")] == ["idle" if missing == "celery worker" else "plain"]
    assert f"to `{missing}`" in caplog.text


@on_sqlite
def test_rowlock_run_does_the_upkeep_of_a_program_that_has_only_tasks(shop: Shop, engine):
    # contract: Y11
    shop.task()(idle).delay()
    with engine.begin() as connection:
        connection.execute(sa.text("UPDATE rowlock_job SET attempt = max_attempts"))
    with shop.app.worker_thread():
        wait_until(lambda: shop.jobs(state="dead"))


@on_sqlite
@pytest.mark.parametrize("how", ["worker", "drain"])
def test_a_task_knows_its_job_but_cant_take_steps(shop: Shop, how):
    # contract: Y5
    seen = []

    @shop.task()
    def stepping():
        current_context().raise_if_stopping()
        seen.append(current_context().job)
        current_context().step("first", seen.append, "step")

    with TestApp(shop.app, allow_failures=True) if how == "drain" else shop.worker() as t:
        result = stepping.delay()
        t.drain() if how == "drain" else shop.idle()
        [job] = shop.jobs()
    assert (seen, result.state, job.state) == (["stepping"], "FAILURE", "dead")
    assert "can't run steps" in job.error_summary


@on_sqlite
def test_a_task_has_no_idempotency_key_because_its_retry_is_a_new_job(shop: Shop):
    # contract: R7
    @shop.task()
    def charge():
        return current_context().idempotency_key

    with TestApp(shop.app, allow_failures=True) as t:
        charge.delay()
        t.drain()
        assert [job.error_class for job in shop.jobs()] == ["rowlock.errors.NotShared"]


@on_sqlite
@pytest.mark.parametrize("url", ["memory://", "redis://127.0.0.1:1"], ids=["up", "down"])
def test_events_go_to_their_broker_and_never_fail_a_task(shop: Shop, app_factory, caplog, url):
    # contract: Y12
    watched, seen = Shop(Celery("watched", backend="cache+memory://", fixups=[]), app_factory()), []
    watched.celery.conf.update(task_send_sent_event=True, worker_send_task_events=True)
    attach(watched.celery, watched.app, event_broker=url)
    flower = Celery("flower", broker="memory://", fixups=[], set_as_current=False)
    with flower.connection(transport_options={"polling_interval": 0.01}) as connection:
        receiver = flower.events.Receiver(connection, handlers={"*": lambda event: seen.append(event["type"])})
        receiver.queue(connection.default_channel).declare()
        result = (task := watched.task()(idle)).delay()
        with watched.worker():
            watched.idle()
            task.apply_async(expires=-1)
            task.apply_async(countdown=3_600).revoke()
            watched.idle()
        if url == "memory://":
            receiver.capture(limit=8, timeout=BOUND, wakeup=False)
            assert seen[:4] == ["task-sent", "task-received", "task-started", "task-succeeded"]
            assert sorted(seen[4:]) == ["task-revoked", "task-revoked", "task-sent", "task-sent"]
    assert (result.state, "events will be dropped" in caplog.text) == ("SUCCESS", url != "memory://")


@on_sqlite
def test_a_time_limit_of_more_than_a_day_gets_a_warning(shop: Shop, caplog):
    # contract: Y6
    shop.celery.conf.task_time_limit = 90_000
    shop.task(time_limit=timedelta(days=2).total_seconds())(idle)
    shop.app.check()
    with shop.worker(time_limit=100_000):
        pass
    warned = [each.getMessage().partition(" is ")[0] for each in caplog.records if each.levelno == logging.WARNING]
    assert warned == ["task_time_limit", "The time limit of task 'idle'", "--time-limit"]


@on_sqlite
def test_other_pools_and_other_consumers_are_refused(shop: Shop):
    # contract: Y6
    with pytest.raises(DeclarationError, match="can't use the pool"), shop.worker(pool=BasePool):
        pass
    with shop.worker() as worker, pytest.raises(ArgumentError, match="pass the queue to it with -Q"):
        worker.consumer.add_task_queue("later")
    shop.celery.steps["consumer"].add(type("Listener", (bootsteps.ConsumerStep,), {}))
    with pytest.raises(DeclarationError, match="The bootstep Listener consumes"):
        shop.app._check_start()


@pytest.mark.rest
@pytest.mark.parametrize(
    ("state", "token", "attempt", "category", "expected"),
    [
        ("running", "own", 1, None, True),
        ("pending", None, 1, None, True),
        ("running", "reporter", 2, None, True),
        ("dead", "reporter", 2, "attempts_exhausted", True),
        ("running", "replay", 1, None, False),
        ("dead", "replay", 1, "timed_out", False),
        ("dead", "own", 1, "attempts_exhausted", False),
        ("pending", "own", 1, None, False),
        ("succeeded", "own", 1, None, False),
        ("cancelled", None, 1, "cancelled", False),
    ],
)
def test_a_reclaim_undoes_only_the_loss(shop: Shop, engine, state, token, attempt, category, expected):
    # contract: Y16
    shop.task()(idle).delay()
    row = {"state": state, "token": token, "attempt": attempt, "error_category": category}
    with engine.begin() as connection:
        connection.execute(schema.job.update().values(**with_end(row), lease_expires_at=schema.job.c.created_at))
    db, record = shop.app.databases["default"], Mock(id=shop.jobs()[0].id, token="own", attempt=1, lease_ms=600_000)
    assert db.run(reclaim_job, record, "worker") == bool(db.run(valid_leases, [(record.id, "own")])) == expected


@pytest.mark.rest
@pytest.mark.databases("postgresql", "mysql", "mariadb", reason="Y16: SQLite has no row locks")
def test_a_reclaim_does_not_wait_for_a_locked_row(shop: Shop, database):  # contract: Y16
    shop.task()(idle).delay()
    db, record = shop.app.databases["default"], Mock(id=shop.jobs()[0].id, token="own", attempt=1, lease_ms=600_000)
    with Blocker(database) as blocker:
        blocker.lock_row("rowlock_job", id=record.id)
        assert db.run(reclaim_job, record, "worker") is None
    assert db.run(reclaim_job, record, "worker") is True
    record.id += 1
    assert db.run(reclaim_job, record, "worker") is False
