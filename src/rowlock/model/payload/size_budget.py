"""Stop encoding a value as soon as it is certain to be too large.

A small value can have a huge JSON: an endless iterator, or a list that has another list twice, on many levels. So a
codec pays before it converts a collection or a long string. It pays the least that the JSON can take, so a value that
fits never runs out. The exact size is checked afterwards.
"""

import math
from collections.abc import Callable, Iterable, Iterator
from contextvars import ContextVar
from typing import Any

SLACK_BYTES = 1024 * 1024
"""A value that is at most this much too large is encoded to its end, so that the error can state its size."""
SHORT_TEXT = 128
"""Strings up to this length are free, because paying would cost more time than converting them."""
SHORT_LIST = 8
"""So are lists of up to this many strings or integers."""
ITEM_BYTES = 2
"""The least that an item of an array takes: a digit and a comma."""
ENTRY_BYTES = 5
"""The least that an entry of an object takes: two quotes, a colon, a digit and a comma."""

# The number is in a list, because changing an item is several times faster than setting the variable.
_left: ContextVar[list[float] | None] = ContextVar("rowlock_size_budget", default=None)


class BudgetSpentError(Exception):
    """The value is too large. This is no `TypeMismatch`, because a union would then try its next member."""

    part: str | None = None
    """The name of the part that was being encoded."""


def convert_within[T](max_bytes: int | None, convert: Callable[[Any], T], value: object) -> T:
    """Return `convert(value)`, which gets a budget of its own. Raises `BudgetSpentError`."""
    with _left.set([math.inf if max_bytes is None else max_bytes + SLACK_BYTES]):
        return convert(value)


def spend(size: int) -> None:
    """Pay for `size` bytes. Raises `BudgetSpentError`."""
    if left := _left.get():
        left[0] -= size
        if left[0] < 0:
            raise BudgetSpentError


def balance() -> float:
    """Return the bytes that are left. Pass them to `refund` before a value is converted a second time."""
    return left[0] if (left := _left.get()) else math.inf


def refund(earlier_balance: float) -> None:
    """Undo what was spent since `balance` was called."""
    if left := _left.get():
        left[0] = earlier_balance


def paying_for_each[T](values: Iterable[T], item_bytes: int) -> Iterator[T]:
    """Yield the items of an iterable whose length is unknown, and pay for each."""
    earlier = balance()
    for value in values:
        refund(earlier)  # a generator may have enqueued a job of its own
        spend(item_bytes)
        yield value
        earlier = balance()


def too_large(size: int | None, max_bytes: int) -> str:
    """Return the error's text for a payload of this size. None means that its encoding was stopped."""
    has = "" if size is None else f"{size:,} bytes, "
    return (
        f"the payload has {has}more than job.payload_max of {max_bytes:,}{'' if has else ' bytes'}. Store the data "
        "elsewhere, and pass its id."
    )
