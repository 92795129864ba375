"""The messages between a worker and its handler processes. Nobody else can write to their socket."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any, NamedTuple

from rowlock.model.context import StopReason


class Setup(NamedTuple):
    """Where the process finds the jobs. It answers with an `Ended` when it has imported them."""

    path: list[str]
    """`sys.path`."""
    modules: list[str]
    log_level: int


class Call(NamedTuple):
    """Run the handler of a job for one record. The answer is an `Ended`."""

    job: str
    record_job: str
    """The name that the record has, which can be an earlier one of the job."""
    fingerprint: str
    schemas: dict[str, str]
    """The stored schema of this fingerprint, if the worker has read it."""
    payload: bytes | str
    context: Mapping[str, Any]
    middleware: list[str]
    """The names of the worker's middleware."""


class Stop(NamedTuple):
    """The handler should end soon."""

    reason: StopReason | None


class Ping(NamedTuple):
    """Ask whether an idle process is alive. The answer is an `Ended`."""


class Flush(NamedTuple):
    """Run the `atexit` functions, because the process is about to be killed. The answer is an `Ended`."""


class Logged(NamedTuple):
    """A line that was logged there, by a program that doesn't configure its log itself."""

    line: logging.LogRecord


class Ended(NamedTuple):
    """The end of a handler, or of the import."""

    error: tuple[str, str, str] | None = None
    """The module, the name and the text of what was raised. None if all went well."""
    pickled: bytes = b""
    """The exception itself. Empty if it can't be sent."""
    place: str | None = None
    traceback: str = ""
    classes: frozenset[str] = frozenset()
    """The classes of the exception, for `retry_on`."""
    memory_mb: float = 0.0
    """The size of the process afterwards."""
