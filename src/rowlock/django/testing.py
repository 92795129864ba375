"""Run and inspect tasks in Django's tests, with `manage.py test` or pytest-django."""

from datetime import datetime
from typing import Any, Unpack

from asgiref.sync import sync_to_async

from rowlock.django.application import get_app
from rowlock.django.drain import Drain
from rowlock.django.real_database import refuse_if_real
from rowlock.django.shared_database import SharedDatabase
from rowlock.errors import ArgumentError, KitError
from rowlock.model.helpers.durations import Duration
from rowlock.model.jobs.job import Job
from rowlock.model.messages.log import log
from rowlock.testing import job_matching
from rowlock.testing.case import MAX_LIMIT
from rowlock.testing.clock import FrozenClock, Parts

__all__ = ["aadvance", "adrain", "advance", "drain", "enqueued"]


def drain(limit: int = MAX_LIMIT, *, task: Any = None, schedules: bool = True, allow_failures: bool = False) -> int:
    """Run due tasks and jobs on the test's connection until none is due, including those that they enqueue.

    Examples:
        ```python
        result = welcome.enqueue(user.pk)
        drain()  # => 1
        result.refresh()
        result.status  # => "SUCCESSFUL"
        ```

    Args:
        limit: The maximum number of attempts, 1..10,000.
        task: Run only this task or job.
        schedules: False enqueues no scheduled runs. They only become due by `advance`.
        allow_failures: Don't raise the exceptions of tasks.

    Returns:
        The number of attempts.

    Raises:
        BaseException: The first exception of a task, after all due tasks have run.
        KitError: This isn't called by a test, or the test runs on the real database and finds jobs there.
    """
    app = get_app()
    db = _database()
    app.load_tasks()
    run = Drain(app, db)
    attempts = run.run(limit, None if task is None else _job_of(task), schedules=schedules)
    if run.errors and not allow_failures:
        log.error("A task has raised an exception. If the test expects that, call drain(allow_failures=True).")
        raise run.errors[0]
    return attempts


def advance(delta: Duration | None = None, /, **parts: Unpack[Parts]) -> datetime:
    """Move Rowlock's clock forward until the end of the test. `timezone.now()` doesn't change.

    Examples:
        ```python
        welcome.using(delay="1h").enqueue(user.pk)
        drain()  # => 0
        advance(hours=1)
        drain()  # => 1
        ```

    Args:
        delta: The step, up to 100 years: seconds, a timedelta or a string such as "5m".
        **parts: The step as keywords of `timedelta`, such as `hours=2`.

    Returns:
        Rowlock's new time, in UTC.

    Raises:
        KitError: The step is invalid, or this isn't called by a test.
    """
    db = _database()
    if db.frozen_at is not None:
        raise KitError("advance() can't be called in a task. Call it in the test, between two drains.")
    refuse_if_real(get_app(), db)
    now = db.now()
    db.advance(FrozenClock(now).time_after(delta, parts) - now)
    return db.now()


def enqueued(task: Any) -> list[Any]:
    """Return all stored calls of a task or a job, in any state, oldest first.

    Returns:
        A `TaskResult` for each call of a task, or an `EnqueuedJob` for each call of a job.

    Raises:
        KitError: `task` is something else, or this isn't called by a test.
    """
    calls = job_matching.read_enqueued(_database(), _job_of(task))
    return calls if isinstance(task, Job) else [get_app().task_result(each.record.id) for each in calls]


adrain = sync_to_async(drain)
"""`drain` for async tests."""
aadvance = sync_to_async(advance)
"""`advance` for async tests."""


def _database() -> SharedDatabase:
    db = get_app().database
    if not isinstance(db, SharedDatabase):
        raise KitError(
            "rowlock.django.testing only works under `manage.py test` or pytest-django, so that it can't touch real "
            "jobs. To run real jobs, use `manage.py rowlock run`."
        )
    return db


def _job_of(task: Any) -> Job[Any, Any]:
    if isinstance(task, Job):
        return task
    if (task_job := get_app().find_task(getattr(task, "module_path", ""))) is None:
        raise ArgumentError(f"{task!r} is neither a task nor a job. Pass a function that is decorated with @task.")
    return task_job.job
