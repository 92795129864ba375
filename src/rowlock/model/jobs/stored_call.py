"""The format of a call that is stored now and enqueued later: by a batch, a debounce, a saga or a schedule.

Releases read each other's rows, so the JSON names here never change, and a new field needs a default. To rename an
attribute, keep its JSON name with `msgspec.field(name=…)`. Decoding ignores unknown fields.
"""

import json
from datetime import UTC
from functools import cached_property
from typing import Annotated, Any, Self

import msgspec
from msgspec import Meta

from rowlock.model.helpers.durations import MAX_DELAY, whole_ms
from rowlock.model.helpers.stored_times import StoredTime, to_builtins
from rowlock.model.helpers.validation import KEY_BYTES, NAME_BYTES, PRIORITY_MAX, QUEUE_BYTES, check_text
from rowlock.model.jobs.enqueue_options import EARLIEST, EnqueueRequest, without_none
from rowlock.model.jobs.job_options import MAX_ATTEMPTS, TIMEOUT_MAX, InsertPolicy
from rowlock.model.payload.fingerprint import MAX_LENGTH

_Milliseconds = Annotated[int, Meta(ge=0, le=whole_ms(MAX_DELAY))]
_NOT_OPTIONS = ("payload", "fingerprint", "batch", "has_new_key")
"""The fields of a request that `StoredOptions` lacks. The last two describe only one insert."""


class StoredOptions(msgspec.Struct, kw_only=True, omit_defaults=True):
    """The options of a stored call, with the meanings of `EnqueueRequest`. Decoding checks the numbers' bounds."""

    queue: str | None = None
    priority: Annotated[int, Meta(ge=0, le=PRIORITY_MAX)] | None = None
    max_attempts: Annotated[int, Meta(ge=1, le=MAX_ATTEMPTS)] | None = None
    timeout_ms: Annotated[int, Meta(ge=1, le=whole_ms(TIMEOUT_MAX))] | None = None
    key: str | None = None
    run_at: StoredTime | None = None
    delay_ms: _Milliseconds | None = None
    expires: _Milliseconds | StoredTime | None = None
    debounce_ms: _Milliseconds | None = None
    debounce_max_ms: _Milliseconds | None = None
    headers: str | None = None
    lock: str | None = None
    limit: str | None = None
    ordered: bool | None = None

    def fields(self) -> dict[str, Any]:
        """Return the fields of an `EnqueueRequest` that these options set."""
        return without_none(msgspec.structs.asdict(self))


class StoredCall(msgspec.Struct, kw_only=True, omit_defaults=True, dict=True):
    """A call as it is stored. A feature adds its own fields in a subclass."""

    job: str
    aliases: tuple[str, ...] = ()
    fingerprint: str
    payload: str
    options: StoredOptions

    @classmethod
    def of(cls, job: InsertPolicy, request: EnqueueRequest, **more: Any) -> Self:
        """Return the call with all its options, because the worker that enqueues it may not know the job."""
        options = {name: value for name, value in msgspec.structs.asdict(request).items() if name not in _NOT_OPTIONS}
        return cls(
            job=job.name,
            aliases=job.names[1:],
            fingerprint=request.fingerprint,
            payload=request.payload,
            options=StoredOptions(**options),
            **more,
        )

    @property
    def names(self) -> tuple[str, ...]:
        """The job's name and its aliases."""
        return (self.job, *self.aliases)

    @property
    def policy(self) -> InsertPolicy:
        """The policy of the insert. It has no `dedupe_for`, or an earlier run would count for this call."""
        return InsertPolicy(self.job, self.names, dedupe_ms=0)

    @cached_property
    def request(self) -> EnqueueRequest:
        """The request that was passed to `of`. Raises TypeError if a required option is missing."""
        return EnqueueRequest(payload=self.payload, fingerprint=self.fingerprint, **self.options.fields())

    def encode(self, *, ensure_ascii: bool = True) -> str:
        """Return JSON. By default it is ASCII, because a caller's connection may use a limited character set."""
        return json.dumps(to_builtins(self), ensure_ascii=ensure_ascii, separators=(",", ":"))

    @classmethod
    def decode(cls, stored: str) -> Self:
        """Return the call that `encode` has stored. Raises `msgspec.MsgspecError`."""
        return msgspec.json.decode(stored, type=cls)


def check_stored(call: StoredCall, request: EnqueueRequest) -> None:
    """Raise an exception if the insert could refuse a string or a time of this call, or of the request made from it."""
    for name in call.names:
        check_text(name, what="a name", high=NAME_BYTES)
    for text, high in ((request.fingerprint, MAX_LENGTH), (request.queue, QUEUE_BYTES), (request.key, KEY_BYTES)):
        if text is not None:
            check_text(text, what="an option", high=high)
    if any("\0" in value for value in msgspec.structs.astuple(request) if isinstance(value, str)):
        raise ValueError("a string has a NUL character")
    if any(len(text) > KEY_BYTES for text in (request.lock, request.limit) if text):
        raise ValueError("a lock or a limit is too long")
    for when in (request.run_at, request.expires):
        if not isinstance(when, int | None) and when.astimezone(UTC) < EARLIEST:
            raise ValueError("a time is before 1970")
