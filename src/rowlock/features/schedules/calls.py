"""The call that a schedule enqueues: check it, store it, and restore it for the job's current declaration."""

from __future__ import annotations

import json
from collections.abc import Mapping
from datetime import datetime, timedelta
from typing import Any

import msgspec

from rowlock.errors import ArgumentError
from rowlock.model.calls import shared_connection
from rowlock.model.job import Call, Job, as_call
from rowlock.model.payload.fingerprint import without_marks

_UNSUPPORTED = ("run_at", "delay", "batch", "debounce", "debounce_max")


class StoredCall(msgspec.Struct, gc=False, omit_defaults=True):
    """The encoded arguments, and the options of `using`. All other options come from the job's declaration."""

    payload: str
    options: dict[str, Any] = {}


decode_call = msgspec.json.Decoder(StoredCall).decode


def checked_call(given: object, jobs: Mapping[str, Job[Any, Any]], *, where: str) -> Call:
    """Return a prepared call, or a job without arguments, as a call that can recur. Raises `ArgumentError`."""
    call = as_call(given)
    if call is None:
        raise ArgumentError(f"{where}: `call` is a {type(given).__name__}. Pass a job, or job.prepare(…).")
    shared_connection([call], jobs, None, False, who=where)
    for option, value in call._call_options.items():
        if option in _UNSUPPORTED and value is not None:
            raise ArgumentError(f"{where}: a scheduled call can't have `{option}`. Remove it from using(…).")
        if isinstance(value, datetime):
            raise ArgumentError(
                f"{where}: `{option}` can't be a fixed time, because the job runs repeatedly. Use a duration."
            )
    return call


def encode_call(call: Call) -> str:
    """Return a call as ASCII JSON, because the caller's connection may use a limited character set."""
    given = {**call._call_options, "key": call._request.key, "headers": json.loads(call._request.headers or "null")}
    options = {
        name: value.total_seconds() if isinstance(value, timedelta) else value
        for name, value in given.items()
        if value is not None and name not in ("connection", "detached", "schema")
    }
    return json.dumps(msgspec.to_builtins(StoredCall(call._request.payload, options)))


def restore_call(job: Job[Any, Any], signature: str, text: str) -> Call:
    """Return a stored call, converted from the fingerprint `signature`. Raises whatever `accepts` functions raise."""
    stored = decode_call(text)
    payload = stored.payload
    if without_marks(signature) != job._parameters.fingerprint:
        payload = job._parameters.encode(job._decode(signature, payload))
    configured = job.using(**stored.options) if stored.options else job
    return Call(job, configured._request(payload, json.loads(payload)), stored.options)
