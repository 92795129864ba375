"""Dashboard permissions."""

from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass
from types import EllipsisType
from typing import Any


@dataclass(frozen=True, slots=True)
class Access:
    """A user's permissions in the dashboard. Every `Access` allows reading all pages, including job keys.

    Args:
        name: The user's name for the audit log, at most 255 bytes.
        act: Also allow changes, such as replay, purge, cancel, pause and run.
        payloads: Also show arguments, results, and all that can contain them: lock and limit names, headers, error
            messages and progress notes.
        schemas: Allow only these schemas and databases, such as `["acme"]`. A main schema has the name of its database,
            such as "default". Names that aren't configured are ignored. Leave it out, or pass `...`, to allow all.
            Checking the URL instead doesn't keep users apart, because a page such as `/jobs` covers all schemas.
            Provisional.

    Raises:
        TypeError: `act` or `payloads` isn't True or False, or `schemas` isn't a collection of strings. None is
            refused, because it usually stands for a user without a tenant.
    """

    name: str
    act: bool = False
    payloads: bool = False
    schemas: Collection[str] | EllipsisType = ...

    def __post_init__(self) -> None:
        # A method that wasn't called, a coroutine that wasn't awaited and the string "false" are all truthy.
        # Unlike `check_flag`, the message names only the type, because a method's repr would show its user.
        for right in ("act", "payloads"):
            if not isinstance(value := getattr(self, right), bool):
                raise TypeError(f"Access: `{right}` must be True or False, not {value.__class__.__name__}.")
        if self.schemas is not ...:
            object.__setattr__(self, "schemas", _names(self.schemas))


def _names(schemas: Any) -> frozenset[str]:
    names: list[object] = [None] if isinstance(schemas, str) or not hasattr(schemas, "__iter__") else list(schemas)
    if len(strings := [name for name in names if isinstance(name, str)]) < len(names):
        raise TypeError(
            'Access: `schemas` must be a list of names, such as ["acme"]. Pass [] to allow none, or leave it out to '
            "allow all."
        )
    return frozenset(strings)


type Authorize = Callable[[Any], Access | Awaitable[Access | None] | None]
"""A callback that authorizes a `starlette.requests.Request`. Any result other than an `Access` denies access.

A sync callback runs in a thread pool.
"""
