"""Call Django tasks in a worker, and send `task_started` and `task_finished`."""

import logging
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any, Protocol

from asgiref.sync import iscoroutinefunction, sync_to_async
from django.conf import settings
from django.tasks import TaskContext, TaskResultStatus, signals

from rowlock.django import results
from rowlock.django.config import get_config
from rowlock.django.database import DjangoDatabase
from rowlock.django.task_job import CallInfo, TaskJob, django_time
from rowlock.model.attempts.settlement import State
from rowlock.model.settings.settings import Settings
from rowlock.worker.attempts.stray_tasks import current_context
from rowlock.worker.monitoring.error_log import log_failure
from rowlock.worker.monitoring.events import Event, FollowUp
lazy from rowlock.worker.runtime import this_process

FINISHED = "task_finished"
"""The name of the `FollowUp` for a task that has succeeded or was cancelled."""


class RunnerApp(Protocol):
    """The part of the application that the runner uses."""

    @property
    def settings(self) -> Settings:
        """Rowlock's settings."""
        ...

    @property
    def database(self) -> DjangoDatabase:
        """The database of the jobs."""
        ...

    def find_task(self, name: str) -> TaskJob | None:
        """Return the task with this job name."""
        ...

    def task_result(self, id: int) -> Any:
        """Return a stored job as a `TaskResult`."""
        ...


class TaskRunner:
    """The handlers of an application's tasks."""

    def __init__(self, app: RunnerApp) -> None:
        self._app = app
        self._running: dict[int | None, Any] = {}
        """The `TaskResult` of each unsettled attempt, by job id. This saves a query on success."""
        self._workers = 0

    def handler(self, task_job: TaskJob) -> Callable[..., Any]:
        """Return the job's handler."""
        task = task_job.task

        def call(result: Any) -> Any:
            context = [TaskContext(task_result=result)] if task.takes_context else []
            return task.func(*context, *result.args, **result.kwargs)

        def outcome_of(result: Any, returned: Any) -> Any:
            outcome, value = task_job.outcome(returned, self._app.settings.job.payload_max)
            results.update(result, _return_value=value)
            if (ctx := current_context()) is not None:
                ctx.result = value
            return outcome

        def run(*args: Any, **kwargs: Any) -> Any:
            result = self._start(task_job, args, kwargs)
            return outcome_of(result, call(result))

        async def arun(*args: Any, **kwargs: Any) -> Any:
            result = await sync_to_async(self._start)(task_job, args, kwargs)
            return outcome_of(result, await call(result))

        handler = arun if iscoroutinefunction(task.func) else run  # pyright: ignore[reportDeprecated]
        handler.__qualname__ = task.func.__qualname__
        return handler

    def _start(self, task_job: TaskJob, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        ctx = current_context()
        assert ctx is not None
        if ctx.attempt > 1:  # only a retry has earlier errors to read
            result = self._app.task_result(ctx.id)
        else:
            info = CallInfo.read(ctx.headers)
            now = self._app.database.clock.host_now()
            result = task_job.result(
                ctx.id,
                ctx.queue,
                info,
                args,
                kwargs,
                status=TaskResultStatus.RUNNING,
                enqueued_at=info.enqueued_at or ctx.run_at,
                started_at=now,
                last_attempted_at=now,
                worker_ids=[this_process.name()],
            )
        if self._workers:  # a handler subprocess has none, so `on_event` would never remove the entry
            self._running[ctx.id] = result
        _send(signals.task_started, result)
        return result

    def on_event(self, event: Event) -> FollowUp | None:
        """Return a follow-up if a task has succeeded or was cancelled. This runs on the worker's event loop."""
        if event.is_row:  # a task can have the same id
            return None
        result = self._running.pop(event.id, None)
        has_ended = event.state in (State.SUCCEEDED, State.CANCELLED)
        if has_ended and (result is not None or self._app.find_task(event.job or "")):
            return FollowUp(FINISHED, event.id, event.job, state=event.state, database=event.database, value=result)
        return None

    def send_task_finished(self, event: FollowUp) -> None:
        """Send the signal for a task that has succeeded or was cancelled. This runs on a listener's thread."""
        self._send_finished(event, event.value)

    def send_task_finished_after_failure(self, event: Event) -> None:
        """Send the signal for a dead or blocked task. This runs on a listener's thread."""
        if event.is_row or not self._app.find_task(event.job or ""):
            return
        if event.error is None:
            self._send_finished(event, None)
            return
        traceback = event.error.__traceback__
        try:
            raise event.error  # noqa: TRY301 - Django's receivers expect the exception in `sys.exc_info()`
        except BaseException as error:  # noqa: BLE001
            # This frame refers to the error. In its traceback, it would keep the task's local variables in a cycle.
            error.with_traceback(traceback)
            self._send_finished(event, None)

    @asynccontextmanager
    async def lifespan(self) -> AsyncGenerator[None]:
        """Count the workers that run in this process."""
        self._workers += 1
        try:
            yield
        finally:
            self._workers -= 1

    def _send_finished(self, event: Event, result: Any) -> None:
        assert event.id is not None
        if result is not None and event.state == State.SUCCEEDED:
            now = django_time(self._app.database.clock.host_now())
            results.update(result, status=TaskResultStatus.SUCCESSFUL, finished_at=now)
        else:
            result = self._app.task_result(event.id)
        _send(signals.task_finished, result)


def silence_duplicate_logs() -> None:
    """Drop Django's two INFO lines for each attempt, unless the project configures logging. The worker logs its own."""
    if settings.LOGGING_CONFIG and not settings.LOGGING and signals.logger.level == logging.NOTSET:
        signals.logger.setLevel(logging.WARNING)


def _send(signal: Any, result: Any) -> None:
    backend = get_config().backends.get(result.backend)
    for _, error in signal.send_robust(backend and backend.backend_class, task_result=result):
        if isinstance(error, Exception) and not logging.getLogger("django.dispatch").isEnabledFor(logging.ERROR):
            log_failure(error, "task %s: a receiver of Django's signal failed", result.id)
