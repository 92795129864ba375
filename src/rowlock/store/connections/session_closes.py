"""Watch a session's close: see its changes before, tell whether an error is in flight, and raise one afterwards.

A session's events can't do that. None comes before the changes are dropped. An async session closes in another task,
which doesn't see its caller's error. And a listener that raised would skip the other listeners. So one session's
methods are wrapped, only while it has something to lose. `close` includes a subclass's own cleanup, and every way to
close leads through `_close_impl`.
"""

import sys
from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any, cast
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
_listeners: BySession[Callable[[Session], None] | None] = BySession()
_is_watched: BySession[bool] = BySession()


class _Wrapper(partial[Any]):
    """A method that this module has set on a session.

    It refers to the session weakly, because a cycle would keep a dropped session's connection from its pool.
    """


def watch(session: Session) -> None:
    """Make the session's next `close` visible to `current`, until `unwatch`."""
    _is_watched[session] = True
    _wrap_close(session)


def unwatch(session: Session) -> None:
    """Undo `watch`, because the session's transaction has ended."""
    _is_watched[session] = False
    _unwrap_unless_needed(session)


def listen(session: Session, listener: Callable[[Session], None]) -> None:
    """Call `listener` before each close drops the session's changes, until `stop_listening`."""
    _listeners[session] = listener
    _wrap_close(session)


def stop_listening(session: Session) -> None:
    """Undo `listen`."""
    _listeners[session] = None
    _unwrap_unless_needed(session)


def current(session: Session) -> Close | None:
    """Return the call that is closing a watched session now."""
    return _closes.get(session)


def _wrap_close(session: Session) -> None:
    if (proxy := async_session_of(session)) is None:
        vars(session).setdefault("close", _Wrapper(_close, ref(session)))
    else:
        vars(proxy).setdefault("close", _Wrapper(_begin_async_close, ref(proxy)))
    # The caller may have taken `close` earlier, as `ExitStack.callback` does.
    vars(session).setdefault("_close_impl", _Wrapper(_close_impl, ref(session)))


def _unwrap_unless_needed(session: Session) -> None:
    if not _is_watched.get(session) and _listeners.get(session) is None:
        _unwrap(async_session_of(session) or session, "close")
        _unwrap(session, "_close_impl")


def _unwrap(session: Session | AsyncSession, method: str) -> None:
    if isinstance(vars(session).get(method), _Wrapper):
        del vars(session)[method]


def _close(reference: ref[Session], /, *args: Any, **kwargs: Any) -> None:
    if (session := reference()) is not None:
        with _closing(session, Close(sys.exception())):
            type(session).close(session, *args, **kwargs)


def _close_impl(reference: ref[Session], /, *args: Any, **kwargs: Any) -> None:
    if (session := reference()) is not None:
        is_unseen = current(session) is None and async_session_of(session) is None
        with _closing(session, Close(sys.exception())) if is_unseen else nullcontext():
            if (listener := _listeners.get(session)) is not None:
                listener(session)
            cast("Any", type(session))._close_impl(session, *args, **kwargs)  # noqa: SLF001


def _begin_async_close(reference: ref[AsyncSession], /, *args: Any, **kwargs: Any) -> Awaitable[None]:
    """Read the exception now, before `async with` hands the coroutine to another task."""
    return _aclose(reference(), Close(sys.exception()), *args, **kwargs)


async def _aclose(proxy: AsyncSession | None, close: Close, /, *args: Any, **kwargs: Any) -> None:
    if proxy is not None:
        with _closing(proxy.sync_session, close):
            await type(proxy).close(proxy, *args, **kwargs)


@contextmanager
def _closing(session: Session, close: Close) -> Generator[None]:
    _closes[session] = close
    try:
        yield
    finally:
        _closes[session] = None
    if close.failure is not None:
        raise close.failure
