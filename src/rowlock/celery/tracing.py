"""Calls Celery's tracer in a process or a thread of its pool, and finds out how the task has ended.

A task can change any global of its process. So `in_pool` finds its bootstep by an id that comes with the task, and the
database's address is fixed before the first task.
"""

import logging
import sys
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from functools import partial
from typing import Any, Literal, NamedTuple

from billiard.einfo import ExceptionInfo
from celery.exceptions import Ignore, Reject, Retry

from rowlock.adapters import HostedAttempt, PortableError
from rowlock.celery.message import TaskMessage
from rowlock.celery.publisher import Publisher, Sender, Unsent

type NotStarted = Literal["unstarted", "postponed", "discarded"]
type How = Literal["succeeded", "ignored", "retried", "failed", "rejected", "requeued", "lost", "crashed", NotStarted]
_raised: ContextVar[dict[str, BaseException | None] | None] = ContextVar("rowlock_celery_raised", default=None)
bootsteps: dict[int, Any] = {}
"""The running bootsteps by id. Celery's `current_app` would lead to the last application that a task has created."""


class TaskOutcome(NamedTuple):
    """How a task has ended. It is "lost" if Celery has reported the end of its process, and "crashed" if nobody has."""

    how: How
    reason: str = ""
    error: PortableError | None = None
    """The exception of a task that has failed, or the cause of its retry."""
    retry: tuple[str, str] | None = None
    """The name and the key of the retry's job."""
    timed_out: bool = False
    is_logged: bool = False
    """Whether the tracer has logged `error`. A `dictConfig` may have disabled its logger, even in one process only."""
    is_announced: bool = False
    """Whether Celery's worker has announced that the task is revoked."""
    follow_ups: Sequence[tuple[TaskMessage, str]] = ()
    """The deferred messages and their keys. The sidecar stores them, because a time limit would end the task's wait."""


def in_pool(
    bootstep: int, slot: int, attempt: HostedAttempt, trace: Callable[..., Any], name: str, task_id: str, *more: Any
) -> Any:
    """Run a task. Celery's pool calls this in place of `trace`, with that function's arguments."""
    publisher = bootsteps[bootstep].before_task()
    lease_s = attempt.record.lease_ms / 1000
    call = partial(trace, name, task_id, *more)
    outage_end = partial(bootsteps[bootstep].outage_end, slot)
    return call_traced(publisher, attempt, task_id, call, max_wait_s=lease_s, outage_end=outage_end)


def call_traced(
    publisher: Publisher, attempt: HostedAttempt, task_id: str, trace: Callable[[], Any], **options: Any
) -> tuple[Any, TaskOutcome]:
    """Call `trace`, which returns Celery's `(failed, value, runtime)`. Return that, and how the task has ended.

    If the tracer itself raises, the first is an `ExceptionInfo`. If a message couldn't be stored in time, it is None.
    The `options` are those of `Publisher.sending_as`.
    """
    raised: dict[str, BaseException | None] = {}
    result = None
    follow_ups = ()
    try:
        with (
            _raised.set(raised),
            attempt.running(),
            publisher.sending_as(attempt.context(), task_id, **options) as sender,
        ):
            try:
                result = trace()
                error = exception_of(result[1]) if result[0] else None
            except Exception as escaped:  # noqa: BLE001 - the pool `threads` would report it to nobody
                result = ExceptionInfo()
                error = escaped
            follow_ups = sender.deferred or ()
            sender.deferred = None
    except Unsent as unsent:
        return None, TaskOutcome("crashed", str(unsent))
    except Exception as refusal:  # noqa: BLE001 - it becomes the job's error
        return result, TaskOutcome("failed", error=portable(refusal), follow_ups=follow_ups)
    is_logged = task_id in raised and logging.getLogger("celery.app.trace").isEnabledFor(logging.ERROR)
    return result, _ended(sender, raised.get(task_id) or error)._replace(follow_ups=follow_ups, is_logged=is_logged)


def exception_of(info: Any) -> BaseException:
    """Return the exception in an `ExceptionInfo`, which may have wrapped it for pickling."""
    error = info.exception
    return error.exc if type(error).__name__ == "ExceptionWithTraceback" else error


def _ended(sender: Sender, error: Any) -> TaskOutcome:
    if sender.retry is not None:  # it runs again, whatever has happened since
        cause = error.exc if isinstance(error, Retry) else error
        return TaskOutcome("retried", error=None if cause is None else portable(cause), retry=sender.retry)
    if error is None:
        return TaskOutcome("succeeded")
    if isinstance(error, Ignore) or (isinstance(error, Retry) and sender.sent):
        return TaskOutcome("ignored")
    if isinstance(error, Reject):
        return TaskOutcome("requeued" if error.requeue else "rejected", "the task raised Reject")
    return TaskOutcome("failed", error=portable(error))


def portable(error: BaseException) -> PortableError:
    """Start the traceback at the task. The package of its first frame counts as the user's code in a job's location."""
    whole = first = error.__traceback__
    while first and first.tb_next and str(first.tb_frame.f_globals.get("__name__")).startswith("celery."):
        first = first.tb_next
    try:
        return PortableError.of(BaseException.with_traceback(error, first))
    finally:
        BaseException.with_traceback(error, whole)


def remember_exception(task_id: str, **_: Any) -> None:
    """Keep a failed task's own exception. The tracer returns another one if it can't pickle it."""
    if (raised := _raised.get()) is not None:
        raised[task_id] = sys.exception()
