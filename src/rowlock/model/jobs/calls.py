"""Check that prepared calls can be written in one transaction."""

from collections.abc import Mapping, Sequence
from typing import Any

from rowlock.errors import ArgumentError, WrongDatabase
from rowlock.model.helpers.validation import check_flags
from rowlock.model.jobs.job import Call, Job


def shared_connection(
    calls: Sequence[Call],
    declared: Mapping[str, Job[Any, Any]],
    connection: Any,
    detached: bool,
    *,
    who: str = "enqueue_many",
) -> tuple[Any, bool]:
    """Check that one transaction can write all calls. Return their shared `connection` and `detached` options."""
    check_flags(detached=detached)
    job = options = None
    for index, call in enumerate(calls):
        if type(call) is not Call:
            raise ArgumentError(
                f"{who}: item {index} is of type {type(call).__name__}. Create each item with job.prepare(…)."
            )
        if call._placeholder is not None:
            hint = call._placeholder._hint()  # noqa: SLF001
            raise ArgumentError(
                f"Job {call.job.name!r}: parameter {call.job._definition.parameters.late!r} is missing ({hint})."
            )
        if call.job is job and call._call_options is options:
            continue  # the checks below have passed for the previous call
        job = call.job
        options = call._call_options
        first = calls[0].job
        if declared.get(job.name) is not job:
            raise ArgumentError(
                f"{who}: job {job.name!r} belongs to another application. Use that application to enqueue it."
            )
        if job.database != first.database:
            raise WrongDatabase(
                f"{who}: job {first.name!r} is on database {first.database!r}, and job {job.name!r} on "
                f"{job.database!r}. They can't commit together, so enqueue them separately."
            )
        own = connection if options.connection is None else options.connection
        has_other_connection = connection is not None and own is not connection
        has_other_detached = not detached and options.detached != calls[0]._call_options.detached
        if has_other_connection or has_other_detached:
            raise ArgumentError(
                f"{who}: item {index} (job {job.name!r}) was prepared for another transaction. Pass connection= or "
                f"detached= to {who}, not to the items."
            )
        connection = own
    return connection, detached or calls[0]._call_options.detached
