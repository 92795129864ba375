"""Keep a converter from running a stored Celery task that a plain job would misread, or run only in part."""

from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any, cast

from rowlock.errors import CorruptPayload

_ADVICE = "make it a Celery task again, and replay it"
_TYPED_VALUE = '"__type__":'
"""How kombu marks a value that JSON lacks, such as a `Decimal`."""


def is_task(arguments: Mapping[str, Any]) -> bool:
    """Return whether a converter's arguments are those that the Celery adapter stores."""
    message = arguments.get("message")
    is_message = isinstance(message, dict) and {"headers", "properties"} <= cast("dict[str, Any]", message).keys()
    return is_message and set(arguments) == {"args", "kwargs", "message"}


def check_message(message: Mapping[str, Any]) -> None:
    """Raise `CorruptPayload` if the call is more than its `args` and `kwargs`."""
    if "body" in message:
        raise CorruptPayload("the Celery task", "has arguments that are masked, or aren't JSON", _ADVICE)
    if any(message.get("canvas", {}).values()):  # the last task of a chain has an empty list
        raise CorruptPayload("the Celery task", "has callbacks, or belongs to a chain or a chord", _ADVICE)
    if (expires := message["headers"].get("expires")) and _has_passed(datetime.fromisoformat(expires)):
        raise CorruptPayload("the Celery task", "has expired", "purge it")


def check_converted(payload: str) -> None:
    """Raise `CorruptPayload` if the converter has passed on one of kombu's encoded values."""
    if _TYPED_VALUE in payload:
        raise CorruptPayload("the Celery task", "has an argument that isn't plain JSON, such as a Decimal", _ADVICE)


def _has_passed(at: datetime) -> bool:
    return at.astimezone(UTC) <= datetime.now(UTC)
