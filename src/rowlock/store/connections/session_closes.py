"""Tell whether an error is in flight while a session closes, and raise one after the close.

A session's events can do neither. An async session closes in another task, which doesn't see its caller's error. And a
listener that raised would skip the other listeners. So one session's `close` is wrapped, until its next call.
"""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Generator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from weakref import ref

from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from rowlock.store.connections.orm_sessions import BySession, async_session_of


@dataclass(slots=True)
class Close:
    """A call of `close`, also by the end of a `with` block."""

    in_flight: BaseException | None
    """The exception that its caller is raising or handling."""
    failure: Exception | None = None
    """The error to raise when the session is closed."""


_closes: BySession[Close | None] = BySession()


def watch(session: Session) -> None:
    """Make the session's next `close` visible to `current`."""
    # The references are weak, because a cycle would keep a dropped session's connection from its pool.
    if (proxy := async_session_of(session)) is None:
        vars(session).setdefault("close", partial(_close, ref(session)))
    else:
        vars(proxy).setdefault("close", partial(_begin_async_close, ref(proxy)))


def current(session: Session) -> Close | None:
    """Return the call that is closing a watched session now."""
    return _closes.get(session)


def _close(reference: ref[Session]) -> None:
    if (session := reference()) is not None:
        vars(session).pop("close", None)
        with _closing(session, Close(sys.exception())):
            session.close()


def _begin_async_close(reference: ref[AsyncSession]) -> Awaitable[None]:
    """Read the exception now, before `async with` hands the coroutine to another task."""
    return _aclose(reference(), Close(sys.exception()))


async def _aclose(proxy: AsyncSession | None, close: Close) -> None:
    if proxy is not None:
        vars(proxy).pop("close", None)
        with _closing(proxy.sync_session, close):
            await proxy.close()


@contextmanager
def _closing(session: Session, close: Close) -> Generator[None]:
    _closes[session] = close
    try:
        yield
    finally:
        _closes[session] = None
    if close.failure is not None:
        raise close.failure
