"""The call that a schedule enqueues: check it, store it, and restore it for the job's current declaration."""

import json
from collections.abc import Mapping
from datetime import datetime, timedelta
from typing import Any

from msgspec.structs import replace

from rowlock.errors import ArgumentError
from rowlock.model.jobs.enqueue_options import CallOptions, EnqueueRequest
from rowlock.model.jobs.job import Call, CallBuilder, Job, as_call
from rowlock.model.jobs.stored_call import StoredCall, StoredOptions, check_stored
from rowlock.model.payload.fingerprint import without_marks
from rowlock.store.connections.caller import shared_connection

UNSUPPORTED_OPTIONS = ("run_at", "delay", "batch", "debounce", "debounce_max")


def checked_call(given: object, jobs: Mapping[str, Job[Any, Any]], *, where: str) -> Call:
    """Return a prepared call, or a job without arguments, as a call that can recur. Raises `ArgumentError`."""
    call = as_call(given)
    if call is None:
        raise ArgumentError(f"{where}: `call` is a {type(given).__name__}. Pass a job, or job.prepare(…).")
    shared_connection([call], jobs, None, False, who=where)
    for option, value in call._call_options.given.items():
        if option in UNSUPPORTED_OPTIONS:
            raise ArgumentError(
                f"{where}: a scheduled call can't have `{option}`. Remove it from using(…). If a Django task declares "
                "a debounce or a delay, pass False for it there."
            )
        if isinstance(value, datetime):
            raise ArgumentError(
                f"{where}: `{option}` can't be a fixed time, because the job runs repeatedly. Use a duration."
            )
    return call


def with_stored_headers(call: Call, request: EnqueueRequest) -> Call:
    """Return the call with the headers of `request` among the options that `encode_call` stores."""
    options = call._call_options
    return Call(call.job, request, replace(options, fields={**options.fields, "headers": request.headers}))


def encode_call(call: Call) -> str:
    """Return a call with only the options of `using`. Each run takes the others from the job's declaration."""
    request = call._request
    options = StoredOptions(**call._call_options.fields)
    return StoredCall(
        job=call.job.name, fingerprint=request.fingerprint, payload=request.payload, options=options
    ).encode()


def restore_call(job: Job[Any, Any], signature: str, text: str) -> Call:
    """Return a stored call, converted from the fingerprint `signature`. Raises whatever `accepts` functions raise."""
    stored = StoredCall.decode(text)
    fields = stored.options.fields()
    # Otherwise every run would lack the option, for example after a rollback. The schedule waits for a newer worker.
    if json.loads(text)["options"].keys() - fields.keys():
        raise ValueError("the call has an unknown option")
    payload = stored.payload
    if without_marks(signature) != job._definition.parameters.fingerprint:
        payload = job._definition.parameters.encode(job._definition.decode(signature, payload))
    call = CallBuilder(job, CallOptions(fields=fields)).from_payload(payload, json.loads(payload))
    if fields:
        check_stored(stored, call._request)
        _check_options(job, stored.options)
    return call


def _check_options(job: Job[Any, Any], options: StoredOptions) -> None:
    """Raise an exception if `using` refuses an option, such as damaged headers or a timeout that is now too long."""
    job.using(
        timeout=None if options.timeout_ms is None else timedelta(milliseconds=options.timeout_ms),
        expires=timedelta(milliseconds=options.expires) if isinstance(options.expires, int) else options.expires,
        headers=None if options.headers is None else json.loads(options.headers),
        lock=options.lock,
    )
