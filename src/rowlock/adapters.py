"""Run the tasks of another library as jobs. `rowlock.celery` needs these functions, besides the rest of the API."""

import asyncio
from collections.abc import Callable, Collection, Generator, Iterable
from contextlib import contextmanager
from datetime import timedelta
from types import FunctionType
from typing import Any, Unpack, cast

from msgspec.structs import replace

from rowlock.app import App
from rowlock.errors import DeclarationError
from rowlock.model.admin.problems import Problem
from rowlock.model.attempts.outcomes import Discarded, Lost, Retried
from rowlock.model.helpers.introspection import inspect_signature
from rowlock.model.helpers.source_location import site_of_function
from rowlock.model.jobs.enqueue_options import NOTES_QUEUE, TASK_HEADER
from rowlock.model.jobs.job import Call, Job
from rowlock.model.jobs.job_options import DeclareOptions, job_name
from rowlock.model.messages.log import log
from rowlock.model.payload.parameters import Parameters
from rowlock.model.payload.signature import read_parameters
from rowlock.model.settings.settings import Settings
from rowlock.store.admin.records import JobRecord, unfinished_under_key
from rowlock.store.connections.caller import AMBIENT, Async, Sync
from rowlock.store.connections.registry import current_or_main_schema, database_to_list
from rowlock.store.connections.targets import given_engines
from rowlock.worker.attempts import default_executor
from rowlock.worker.attempts.handler import NotReceivedError
from rowlock.worker.handler_processes.messages import Ended as PortableError
from rowlock.worker.host import (
    Host,
    HostedAttempt,
    cover_time_limit,
    lease_left_s,
    outlast_lease,
    requested_stop,
    since_outage_s,
)
from rowlock.worker.runtime import modules
from rowlock.worker.runtime.event_loop import new_event_loop
lazy from rowlock.worker.process import serve

__all__ = [
    "NOTES_QUEUE",
    "TASK_HEADER",
    "Discarded",
    "Host",
    "HostedAttempt",
    "Lost",
    "NotReceivedError",
    "PortableError",
    "Retried",
    "add_problems",
    "cover_time_limit",
    "current_or_main_schema",
    "declare_task",
    "has_unfinished",
    "hosting",
    "inspect_signature",
    "joined_connection",
    "lease_left_s",
    "log",
    "outlast_lease",
    "prepare_process",
    "requested_stop",
    "run_worker",
    "set_defaults",
    "since_outage_s",
    "undeclare",
    "unfinished_jobs",
    "with_new_key",
]


def declare_task(
    app: App,
    name: str,
    handler: Callable[..., Any] | None,
    *,
    command: str,
    signature: Callable[..., Any],
    source: Callable[..., Any] | None = None,
    time_limit: float = 0,
    **options: Unpack[DeclareOptions],
) -> Job[Any, Any]:
    """Declare the job that runs a task of another library.

    Unlike with `app.job`, the rules of `App(strict=True)` don't apply.

    Args:
        app: The application.
        name: The job's name, 1..1,024 bytes.
        handler: The function that runs the task, or None if another program does.
        command: The command of the `Host` that runs the job, such as "celery worker". `rowlock run` leaves it alone.
        signature: A function with the handler's parameters. It is never called.
        source: The user's function. Messages name its file and line, or else those of `signature`.
        time_limit: The seconds that the lease covers on SQLite, in place of the timeout. The host enforces them.
        **options: `DeclareOptions` has them with units and bounds.

    Returns:
        The `Job`.

    Raises:
        DeclarationError: An option is invalid, a parameter's type can't be stored, or the name is taken.
    """
    parameters = read_parameters(signature, job=f"task {name!r}", names={})
    site = site_of_function(source if isinstance(source, FunctionType) else cast("FunctionType", signature))
    where = f"task {name!r} ({site})"
    name = job_name(name, what=f"{where}: name")
    job = app._group._add_job(  # noqa: SLF001
        where, name, Parameters(parameters, where=where, names={}), options, {}, handler, site, can_be_typed=False
    )
    job._definition.command = command
    job._definition.time_limit = timedelta(seconds=min(time_limit, job.timeout.total_seconds()))
    return job


def undeclare(app: App, job: Job[Any, Any], *, limits: Collection[str] = ()) -> None:
    """Remove a job's declaration, so that its name can be declared again. Stored jobs and running workers keep theirs.

    Args:
        app: The application.
        job: A job from `declare_task`.
        limits: The names of limits to remove with it.

    Raises:
        DeclarationError: The job isn't declared on this application.
    """
    declared = app._group._jobs  # noqa: SLF001
    if job not in declared:
        raise DeclarationError(
            f"{job._definition.where} isn't declared on {app!r}. Pass a job that declare_task returned."
        )
    declared.remove(job)
    app._declared.reconfigure(app.settings.job, [job], limits)  # noqa: SLF001


def set_defaults(app: App, *, timeout_max_ms: int | None = None, payload_max: int | None = None) -> None:
    """Change the defaults of settings, before a worker starts. A value from the settings or the command line wins.

    Args:
        app: The application.
        timeout_max_ms: The default of `job.timeout_max_ms`, from an hour to a day. None changes nothing.
        payload_max: The default of `job.payload_max`, in bytes, up to 24 MiB. None changes nothing.

    Raises:
        SettingsError: A value has a wrong type or is out of bounds.
    """
    given = {"timeout_max_ms": timeout_max_ms, "payload_max": payload_max}
    defaults = {name: value for name, value in given.items() if value is not None}
    Settings.load({"job": defaults})
    app._set_job_defaults(defaults)  # noqa: SLF001


@contextmanager
def hosting(app: App) -> Generator[None]:
    """Check that a host can run the application's jobs. Call `run_worker` during the block.

    Args:
        app: The application.

    Returns:
        A context manager. In Django's tests, Rowlock has connections of its own while it lasts.

    Raises:
        StartRefused: The declarations or the settings don't allow a start.
    """
    modules.load_all()  # before the host forks
    with app._hosted():  # noqa: SLF001
        app._check_start()
        yield


def run_worker(app: App, host: Host) -> None:
    """Claim and settle a host's jobs on this thread, until the host has closed and all of its jobs have ended.

    The worker waits for a database that is down, does the upkeep, and handles no signals.

    Args:
        app: The application.
        host: The other library's worker.

    Raises:
        StartRefused: The declarations, the settings or the database don't allow a start.
    """
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        default_executor.install(runner.get_loop())
        runner.run(serve.hosted(app, host))


def prepare_process(app: App, *, pool: int | None = None) -> None:
    """Set up the sync connections of a process that belongs to a host, before it runs a task or a worker.

    Those to a server are closed within a second of their use, or ten after a slow login, because other processes may
    need them. Those to a URL ignore later changes of the working directory and of libpq's environment variables.

    Args:
        app: The application.
        pool: The default of `database.<name>.pool` in this process, at least 2.
    """
    for db in app.databases.values():
        if db.dialect.has_server:
            db.pool = db.pool or pool
            db.max_idle_s = 1.0
        if db.tenant is None and not given_engines(db.target):
            db.pinned_recipe = db.dialect.connector.pinned_recipe(db)
    app.close()


def joined_connection(app: App, job: Job[Any, Any] | None = None) -> Sync | Async | None:
    """Return the session or connection that an enqueue joins here: that of `app.bind`, or of a transactional handler.

    Args:
        app: The application.
        job: The job that would be enqueued. By default, any job of the default database.

    Returns:
        A value for `connection=`, or None if there is none. Django's connection is joined without being named.

    Raises:
        WrongDatabase: The running transactional handler works in another database than the job's.
    """
    db = app.databases[job.database] if job else database_to_list(app.databases, None)
    chosen = app._binding.choose(db, None, detached=False, who="The job")
    return None if chosen is AMBIENT else chosen


def with_new_key(call: Call) -> Call:
    """Mark a call's key as one that no job has had. Alone, it is enqueued as fast as one without a key.

    Args:
        call: What `job.using(key=…).prepare(…)` returns, for example with a random key.

    Returns:
        A call for `app.enqueue_many`. If the key isn't new after all, an unfinished job with it is still a
        duplicate, but a succeeded one may not be, despite `dedupe_for`. If your transaction can't see that job,
        the enqueue may raise `TransactionConflict` or `DatabaseBusy`.
    """
    return replace(call, _request=replace(call._request, has_new_key=True))


def unfinished_jobs(app: App, task_id: str, *more_ids: str, database: str | None = None) -> list[JobRecord]:
    """Return the pending and running jobs of one or more tasks, by an index.

    Args:
        app: The application.
        task_id: The part of their keys before the last colon.
        *more_ids: The ids of further tasks.
        database: As for `app.jobs.get`.

    Returns:
        The jobs, newest first.
    """
    return app.jobs._database(database).run(unfinished_under_key, task_id, *more_ids)  # noqa: SLF001


def has_unfinished(app: App, job: str, keys: list[str]) -> bool:
    """Return whether `app` has a pending or running job with the name `job` and one of the `keys`, by an index."""
    database = app.jobs._database(None)  # noqa: SLF001
    return bool(database.run(lambda conn, db: db.dialect.enqueue.find_active(conn, [job], keys)))


def add_problems(app: App, find: Callable[[str], Iterable[Problem]]) -> None:
    """Add to what `app.status()`, `rowlock status` and the dashboard report.

    Args:
        app: The application.
        find: Called with the name of each database. It may use `app.jobs`, and must only read.
    """
    app._hooks.problems.append(find)
