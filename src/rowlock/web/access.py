"""What somebody may do in the dashboard."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, TypeAlias


@dataclass(frozen=True, slots=True)
class Access:
    """What somebody may do in the dashboard. Everybody who has one may read all pages.

    Arguments: `name` is kept in the audit with each action, and has at most 255 bytes. With `act`, they may replay,
    purge, cancel, pause and run. With `payloads`, they may see arguments and results, and all that can contain
    them: lock and limit names, headers, error texts and progress notes. Keys are visible to everybody.
    """

    name: str
    act: bool = False
    payloads: bool = False


Authorize: TypeAlias = Callable[[Any], Access | Awaitable[Access | None] | None]
"""Decide about a request (`starlette.requests.Request`). Anything but an `Access` refuses it.

A plain function runs on a thread.
"""
