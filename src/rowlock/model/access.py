"""Dashboard permissions."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, TypeAlias


@dataclass(frozen=True, slots=True)
class Access:
    """A user's permissions in the dashboard. Every `Access` allows reading all pages, including job keys.

    Args:
        name: The user's name for the audit log, at most 255 bytes.
        act: Also allow changes, such as replay, purge, cancel, pause and run.
        payloads: Also show arguments, results, and all that can contain them: lock and limit names, headers, error
            messages and progress notes.

    Raises:
        TypeError: `act` or `payloads` isn't True or False.
    """

    name: str
    act: bool = False
    payloads: bool = False

    def __post_init__(self) -> None:
        # A method that wasn't called, a coroutine that wasn't awaited and the string "false" are all truthy.
        for right in ("act", "payloads"):
            if not isinstance(value := getattr(self, right), bool):
                raise TypeError(f"Access: {right} has the type {value.__class__.__name__}; give True or False")


Authorize: TypeAlias = Callable[[Any], Access | Awaitable[Access | None] | None]
"""A callback that authorizes a `starlette.requests.Request`. Any result other than an `Access` denies access.

A sync callback runs in a thread pool.
"""
