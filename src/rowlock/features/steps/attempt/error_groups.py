"""Look into the exception groups that a `TaskGroup` raises."""

from __future__ import annotations

from typing import TypeVar, cast

E = TypeVar("E", bound=Exception)


def first_in(error: BaseException | None, kind: type[E]) -> E | None:
    """Return the error if it is of this kind, or else the first such member of a group."""
    if isinstance(error, BaseExceptionGroup):
        members = cast("BaseExceptionGroup[BaseException]", error).exceptions
        return next(filter(None, (first_in(each, kind) for each in members)), None)
    return error if isinstance(error, kind) else None
