"""What tasks of other libraries need when they become plain jobs."""

from contextlib import contextmanager
from unittest import mock

import pytest

from rowlock import App, Context, Enqueued, JobGroup, Retry, State
from rowlock.errors import DeclarationError, EncodeError, InvalidState
from rowlock.testing import TestApp
from support.signatures import taking
from support.waiting import wait_until


@pytest.fixture
def app():
    return App("sqlite:///never.db", max_attempts=2, timeout=30)


def test_annotations_can_be_ignored(app):
    # contract: Y8
    seen, group = [], JobGroup(typed=False)

    @group.job
    def load(ctx: Context, book: int, shelf: NotImportedYet):  # noqa: F821
        seen.append((ctx.attempt, book, shelf))

    @group.job(typed=True)
    def checked(book: int): ...

    app.include(group)
    with TestApp(app) as t:
        load.enqueue("7", [1])
        t.drain()
        with pytest.raises(EncodeError):
            checked.enqueue("7")
    assert seen == [(1, "7", [1])]


@pytest.mark.parametrize("is_async", [False, True])
def test_middleware_sees_the_arguments_and_the_result(app, is_async):
    # contract: Y8
    seen = []

    @app.middleware
    @contextmanager
    def track(ctx):
        before = ctx.result
        yield
        seen.append((dict(ctx.arguments), before, ctx.result))

    def double(n, unused=0):
        return 2 * n if n else Retry("1h")

    async def adouble(n, unused=0):
        return double(n)

    job = app.job(adouble if is_async else double)
    with TestApp(app) as t:
        job.enqueue_many([4, 0])
        t.drain()
    assert seen == [({"n": 4}, None, 8), ({"n": 0}, None, None)]


def test_a_job_that_enqueues_its_own_call_gets_a_warning(app, caplog):
    # contract: Y8
    @app.job
    def page(n):
        page.using(key="sync").enqueue(n)

    with TestApp(app) as t:
        page.using(key="sync").enqueue(1)
        page.using(key="sync").enqueue(1)
        assert "its own key" not in caplog.text
        t.drain()
    assert "a job with its own key" in caplog.text


def test_every_enqueue_can_be_patched_in_one_place(app):
    job = app.declare("mail", signature=taking(int))
    with mock.patch.object(app, "enqueue_many", return_value=[Enqueued(1, True, State.PENDING)]) as enqueue:
        job.enqueue(1), job.using(queue="a").enqueue(2), job.enqueue_many([3])
    assert enqueue.call_count == 3


def test_a_soft_timeout_needs_a_process(app):
    # contract: Y8
    def work(): ...

    with pytest.raises(DeclarationError, match='needs executor="process"'):
        app.job(work, soft_timeout=1)


@pytest.mark.databases("sqlite", reason="Y8: the hooks use no SQL")
def test_a_hook_declares_late_jobs(app_factory):
    app, seen = app_factory(max_attempts=1, timeout=30), []

    def late():
        seen.append("job")

    @app.on_load
    def declare():
        if "late" not in app.declared_jobs:
            app.job(late, name="late").enqueue()

    with app.worker_thread():
        wait_until(lambda: "job" in seen)
    assert seen == ["job"]


@pytest.mark.sql
@pytest.mark.parametrize("options", [{}, {"transactional": True}, {"keep_result": "1h"}], ids=str)
def test_a_job_drops_its_arguments_when_it_succeeds(app_factory, options):
    # contract: Y8
    app = app_factory()

    @app.job(name="reset", max_attempts=1, timeout=30, drop_arguments=True, **options)
    def reset(token: str):
        if token == "bad":
            raise ValueError
        return 7 if "keep_result" in options else None

    *good, bad = [reset.enqueue(token).id for token in [*["secret"] * 6, "bad"]]
    with app.worker_thread():
        wait_until(lambda: all(job.finished_at for job in app.jobs.list().items))
    assert {(app.jobs.get(id).state, app.jobs.payload(id)) for id in good} == {("succeeded", b"")}
    assert b"bad" in app.jobs.payload(bad)
    with pytest.raises(InvalidState, match="arguments were erased"):
        app.jobs.rerun(good[0])
    assert (app.jobs.rerun(job="reset").count, app.jobs.replay(bad).count) == (0, 1)
