"""Declares a job for each Celery task, with the options that make it behave like the task."""

import inspect
import math
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import wraps
from typing import Any

from celery.utils.time import rate

from rowlock import App, Context, Job, adapters
from rowlock.celery.message import TaskPayload
from rowlock.errors import ArgumentError, DeclarationError

COMMAND = "celery worker"
DAY_S = 86_400
HOUR_S = 3_600
MAX_STARTS = 10
"""How often a task with `acks_late` starts at most. It ends a task that kills its worker each time."""
SPARE_ATTEMPTS = 2
"""After a crash or a timeout, one more attempt tells Celery that the task has failed. That attempt can crash, too."""
DEDUPE_FOR = "1h"
"""How long a task that runs again after a crash finds the messages that it has sent before."""
DEFAULT_PRIORITY = 100
MAX_PRIORITY = 32_767
_OPTIONS: Mapping[str, type] = {
    "lock": str,
    "limit": str,
    "detached": bool,
    "max_attempts": int,
    "drop_arguments": bool,
}
REPEATABLE = ("celery.chord_unlock", "celery.accumulate")
"""Celery's own tasks that run none of the user's code. If a crash ended one, its chord would never finish."""


def task_arguments(ctx: Context, args: list[Any], kwargs: dict[str, Any], message: dict[str, Any]) -> object:
    """Run a Celery task. This is the signature of all their jobs."""


@dataclass(frozen=True)
class TaskJob:
    """A Celery task and its job. `task` is None if this program knows only its name, from `send_task`."""

    job: Job[Any, Any]
    task: Any
    options: Mapping[str, Any]
    """The task's attribute `rowlock`."""
    max_starts: int

    def lock(self, args: list[Any], kwargs: dict[str, Any]) -> str:
        """Return the name of the task's lock for these arguments. Raises ArgumentError."""
        try:
            call = adapters.inspect_signature(self.task.run).bind(*args, **kwargs)
            call.apply_defaults()
            return self.options["lock"].format_map(call.arguments)
        except (TypeError, ValueError, LookupError, AttributeError) as error:
            raise ArgumentError(
                f"Task {self.job.name!r} has the lock {self.options['lock']!r}, which doesn't fit its arguments "
                f"({error!r}). Use only the task's parameters as placeholders."
            ) from error


class TaskJobs:
    """The jobs of a Celery application. Each is declared on first use, and all of them before a worker starts."""

    def __init__(self, celery: Any, app: App, run: Callable[[Context, TaskPayload], object]) -> None:
        self.celery = celery
        self.app = app
        self._run = run
        self._lock = threading.RLock()
        self._jobs: dict[str, TaskJob] = {}

    def __contains__(self, name: str) -> bool:
        return name in self._jobs

    def __getitem__(self, name: str) -> TaskJob:
        if (own := self._jobs.get(name)) is not None and own.task is not None:
            return own
        task = self.celery.tasks.get(name)  # outside of the lock, because Celery takes its own to finalize
        with self._lock:
            if task is not None and name in self._jobs and self._jobs[name].task is None:
                self._forget(name)  # it was sent by name before its module was imported
            if name not in self._jobs:
                self._jobs[name] = self._declare_name(name) if task is None else self._declare(task)
            return self._jobs[name]

    def is_plain_job(self, name: str) -> bool:
        """Return whether a name is that of a job which isn't a Celery task."""
        if name in self._jobs or name in self.celery.tasks:
            return False
        try:
            return name in self.app.declared_jobs  # in Django, this imports the project's tasks
        except Exception:  # noqa: BLE001 - a program may send by name because it lacks the workers' dependencies
            return False

    def switch_to(self, celery: Any) -> None:
        """Use the tasks of this Celery application from now on."""
        with self._lock:
            for name in list(self._jobs):
                self._forget(name)
            self.celery = celery

    def declare_all(self) -> None:
        """Declare the jobs of all registered tasks."""
        for name in list(self.celery.tasks):
            _ = self[name]

    def add(self, name: str, handler: Callable[..., Any] | None, **options: Any) -> Job[Any, Any]:
        """Declare a job that `celery worker` runs. Celery enforces time limits, so the timeout is the longest one."""
        options = {"signature": task_arguments, "dedupe_for": DEDUPE_FOR, **options}
        timeout = self.app.settings.job.timeout_max_ms / 1000
        return adapters.declare_task(self.app, name, handler, command=COMMAND, timeout=timeout, **options)

    def priority(self, given: int | None) -> int:
        """Return the job's priority. On RabbitMQ a larger number runs first, and on Redis a smaller one."""
        if not given:
            return DEFAULT_PRIORITY
        queues = self.celery.amqp.queues.values()
        if any("x-max-priority" in (queue.queue_arguments or ()) or queue.max_priority for queue in queues):
            given = -int(given)
        return min(max(DEFAULT_PRIORITY + int(given), 0), MAX_PRIORITY)

    def _forget(self, name: str) -> None:
        own = self._jobs.pop(name)
        rate_limits = [name] if own.job.limit and "limit" not in own.options else []
        adapters.undeclare(self.app, own.job, limits=rate_limits)

    def _declare_name(self, name: str) -> TaskJob:
        job = self.add(name, None, max_attempts=MAX_STARTS + SPARE_ATTEMPTS)
        return TaskJob(job, None, {}, MAX_STARTS)

    def _declare(self, task: Any) -> TaskJob:
        @wraps(task_arguments)
        def handler(ctx: Context, args: list[Any], kwargs: dict[str, Any], message: dict[str, Any]) -> object:
            return self._run(ctx, TaskPayload(args, kwargs, message))

        options = _options_of(task)
        repeats = task.acks_late or task.name in REPEATABLE
        max_starts = options.get("max_attempts", MAX_STARTS if repeats else 1)
        job = self.add(
            task.name,
            handler,
            source=_function_of(task),
            time_limit=task.time_limit or max(task.soft_time_limit or 0, HOUR_S),
            queue=self._queue(task),
            max_attempts=max_starts + SPARE_ATTEMPTS,
            retry_on=(),  # a retry is a new message, as in Celery
            backoff=0.1,
            count_interruptions=max_starts == 1,
            drop_arguments=options.get("drop_arguments", False),
            limit=self._limit(task, options.get("limit")),
        )
        return TaskJob(job, task, options, max_starts)

    def _queue(self, task: Any) -> str:
        given = {"queue": task.queue} if getattr(task, "queue", None) else {}
        with suppress(Exception):  # a router function may need a call's arguments
            return self.celery.amqp.router.route(given, task.name, (), {}, task)["queue"].name
        return self.celery.conf.task_default_queue

    def _limit(self, task: Any, own: str | None) -> str | None:
        """Declare a task's `rate_limit`. Celery spreads the starts evenly, so the window is as short as possible."""
        per_second = 0 if self.celery.conf.worker_disable_rate_limits else rate(task.rate_limit)
        if not per_second:
            return own
        if own is not None:
            raise DeclarationError(
                f"Task {task.name!r} can't have both a rate_limit and a limit. Remove rate_limit, and set the rate on "
                f"{own!r}."
            )
        starts = math.ceil(per_second)
        self.app.limit(task.name, rate=starts, every=starts / per_second)
        return task.name


def _function_of(task: Any) -> Any:
    function = inspect.unwrap(getattr(task, "_orig_run", task.run))  # `autoretry_for` replaces `run`
    return getattr(function, "__func__", function)


def _options_of(task: Any) -> Mapping[str, Any]:
    options: Any = getattr(task, "rowlock", {})
    if not isinstance(options, Mapping):
        raise DeclarationError(
            f'Task {task.name!r} has rowlock={options!r}. Pass a dict, such as {{"lock": "report"}}.'
        )
    if "transactional" in options:
        raise DeclarationError(
            f"The task {task.name!r} can't be transactional, because Celery's pool runs it and another process settles "
            f"its job. Declare it as a plain job with `@app.job(transactional=True)`."
        )
    for name, value in options.items():
        if name not in _OPTIONS:
            raise DeclarationError(
                f"Task {task.name!r} has the unknown option {name!r} in rowlock=. Use one of {', '.join(_OPTIONS)}."
            )
        if type(value) is not _OPTIONS[name] or (name == "max_attempts" and not 1 <= value <= 100 - SPARE_ATTEMPTS):
            expected = "a number from 1 to 98" if name == "max_attempts" else f"a {_OPTIONS[name].__name__}"
            raise DeclarationError(f"Task {task.name!r}: rowlock[{name!r}] is {value!r}, but it must be {expected}.")
    return options
