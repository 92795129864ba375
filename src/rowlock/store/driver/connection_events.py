"""Temporary event listeners on a SQLAlchemy connection."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from sqlalchemy import Connection, event
from sqlalchemy.event import registry
from sqlalchemy.exc import InvalidRequestError


def listen(conn: Connection, name: str, listener: Callable[..., Any], *, retval: bool = False) -> Callable[[], None]:
    """Add a listener as `event.listen` does. Return a function that removes it."""
    try:
        event.listen(conn, name, listener, retval=retval)
    except InvalidRequestError:
        # Older releases of SQLAlchemy 2.0, such as 2.0.36, wrongly reject listeners on a connection from
        # `engine.execution_options()`. Register the listener directly, which bypasses that validation.
        key = registry._EventKey[Any](conn, name, listener, conn)  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]
        key.listen(retval=retval)
        return key.remove
    return partial(event.remove, conn, name, listener)
