"""Read a stored job as Django's `TaskResult`."""

import json
from collections.abc import Callable
from typing import Any

from django.tasks import TaskResultStatus
from django.tasks.base import TaskError
from sqlalchemy import Connection

from rowlock.django.task_job import CallInfo, TaskJob
from rowlock.errors import JobFailed, LeaseLost, NotFound, ResultError
from rowlock.features.results import sql as results
from rowlock.model.attempts.settlement import State
from rowlock.model.helpers.lazy_objects import imported_class
from rowlock.model.jobs.job_options import MAX_ATTEMPTS
from rowlock.model.messages.error_text import class_path
from rowlock.model.payload import tags
from rowlock.store import failed_attempts
from rowlock.store.admin import records
from rowlock.store.connections.database import Database
from rowlock.store.sql_context import database_now

_STATUS = {
    State.PENDING: TaskResultStatus.READY,
    State.RUNNING: TaskResultStatus.RUNNING,
    State.SUCCEEDED: TaskResultStatus.SUCCESSFUL,
}
_CLASS_OF_OUTCOME = {"timed_out": TimeoutError, failed_attempts.LOST: LeaseLost}


class StoredError(TaskError):
    """A `TaskError` that never imports the exception's module, because its name comes from the database."""

    __slots__ = ()

    @property
    def exception_class(self) -> type[BaseException]:
        """The exception's class. Raises ValueError if this process hasn't imported it."""
        parts = self.exception_class_path.split(".")
        for split in range(len(parts) - 1, 0, -1):
            cls = imported_class(".".join(parts[:split]), parts[split:])
            if cls is not None and issubclass(cls, BaseException):
                return cls
        raise ValueError(
            f"{self.exception_class_path!r} does not reference a valid exception. Its module may not be imported yet."
        )


def load(conn: Connection, db: Database, id: int, find: Callable[[str], TaskJob | None]) -> Any:
    """Return a job's `TaskResult`. Raises `NotFound`, also if the job isn't a known task, or its result has expired."""
    record = records.get_without_warnings(conn, db, id) if 0 <= id <= records.MAX_ID else None
    if record is None or (task_job := find(record.job)) is None:
        raise NotFound(f"Job {id} doesn't exist, or isn't a task of this project. Check the id.")
    failed = failed_attempts.last_of(conn, db, id, MAX_ATTEMPTS)[::-1] if record.claimed_at else []
    errors = [_error(each) for each in failed if each.outcome != "interrupted"]
    if record.state in (State.BLOCKED, State.CANCELLED) or (record.state is State.DEAD and not errors):
        reason = f"the job is {record.state} ({record.category})"
        errors.append(StoredError(exception_class_path=class_path(JobFailed), traceback=reason))
    workers = {each.attempt: each.worker for each in failed} | {record.attempt: record.worker}
    info = CallInfo.read(record.headers)
    result = task_job.result(
        id,
        record.queue,
        info,
        *_arguments(task_job, record.fingerprint, records.payload(conn, db, id), db),
        status=_STATUS.get(record.state, TaskResultStatus.FAILED),
        enqueued_at=info.enqueued_at or record.created_at,
        started_at=failed[0].started_at if failed else record.claimed_at,
        last_attempted_at=record.claimed_at,
        finished_at=record.finished_at,
        errors=errors,
        worker_ids=[workers.get(number) or "" for number in range(1, min(record.attempt, MAX_ATTEMPTS) + 1)],
    )
    if record.state is State.SUCCEEDED:
        stored = results.stored(conn, db, id)  # a result of None isn't stored
        if (
            stored is None
            and record.finished_at
            and record.finished_at + task_job.keep_result <= database_now(conn, db)
        ):
            raise NotFound(f"The result of job {id} has expired. Read results sooner, or set a longer keep_result.")
        update(result, _return_value=tags.unwrap(json.loads(stored or "null")))
    return result


def update(result: Any, **fields: Any) -> None:
    """Change a `TaskResult`. It is frozen, and Django's own backends change it this way."""
    for name, value in fields.items():
        object.__setattr__(result, name, value)


def _arguments(task_job: TaskJob, fingerprint: str, payload: bytes, db: Database) -> tuple[Any, Any]:
    def collect(*args: Any, **kwargs: Any) -> tuple[Any, Any]:
        return args, kwargs

    job = task_job.job
    parameters = task_job.job._definition.parameters
    try:
        is_known = job._definition.knows(fingerprint, db.payload_schemas)
        return parameters.call(
            collect, job._definition.decode(fingerprint, payload) if is_known else parameters.decode(payload), None
        )
    except Exception:  # noqa: BLE001 - the signature has changed since, or a function in `accepts` has failed
        return (), {}


def _error(attempt: failed_attempts.FailedAttempt) -> StoredError:
    path = attempt.error_class or class_path(_CLASS_OF_OUTCOME.get(attempt.outcome, JobFailed))
    if path == class_path(ResultError):  # Django reports a non-JSON return value as TypeError
        path = "TypeError"
    summary = f"{path} at {attempt.error_location}" if attempt.error_location else f"{path} ({attempt.outcome})"
    return StoredError(
        exception_class_path=path if "." in path else f"builtins.{path}", traceback=attempt.error_text or summary
    )
