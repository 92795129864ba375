"""What a job keeps of what its handler returns: the type, for how long, and how it is encoded."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import timedelta
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import Any, cast

from rowlock.errors import CorruptPayload, EncodeError, ResultError
from rowlock.model.attachments import Attachment
from rowlock.model.durations import whole_ms
from rowlock.model.outcomes import AckWith, Outcome
from rowlock.model.payload.codec import WireType, wire_type
from rowlock.model.settlement import is_outcome


def ignore_result(value: object, _max_bytes: int) -> object:
    """Return the outcome of a handler whose result nobody keeps: None, which is success, for an ordinary value.

    Two mistakes are passed on, and fail the attempt: a coroutine or generator that never ran, and `return Retry`.
    """
    if value is None or issubclass(type(value), (Outcome, CoroutineType, GeneratorType, AsyncGeneratorType)):
        return value
    return value if issubclass(type(value), type) and issubclass(cast("type", value), Outcome) else None


def result_attachment(json: str, keep_ms: int) -> Attachment:
    """Return an encoded result as an attachment. It expires `keep_ms` after the settlement."""
    return Attachment("results", (json, keep_ms))


class KeptResult:
    """The result of a job. `tp` is its type, and `keep` how long it is there after the job has succeeded.

    `job` begins each message. Raises `DeclarationError` if values of this type can't be stored.
    """

    def __init__(self, tp: Any, keep: timedelta, *, job: str, names: Mapping[str, Any]) -> None:
        self._wire: WireType[Any] = wire_type(tp, where=f"{job}: the result", localns=names)
        self._keep_ms = whole_ms(keep)

    def outcome_of(self, value: Any, max_bytes: int) -> Any:
        """Return what the handler returned as an outcome. Raises `ResultError` if it can't be stored."""
        if is_outcome(value):
            return value
        try:
            return AckWith(result_attachment(self._wire.encode(value, max_bytes), self._keep_ms))
        except EncodeError as error:
            raise ResultError(f"the handler's result can't be kept: {error}") from None

    def decode(self, text: bytes | str) -> Any:
        """Return a stored result. Raises `CorruptPayload` if it doesn't fit the type that the handler returns now."""
        try:
            return self._wire.decode(text)
        except CorruptPayload as error:
            why = str(error).partition("; ")[0].replace("stored payload", "stored result", 1)
            raise CorruptPayload(f"{why}; the job returned another type then, so run it again") from None
