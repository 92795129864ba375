"""Validate the caller's session or connection, and run operations in its transaction."""

from __future__ import annotations

import inspect
from collections.abc import Generator
from contextlib import contextmanager
from contextvars import ContextVar
from types import FrameType
from typing import Any, TypeAlias, TypeVar

from sqlalchemy.engine import Connection
from sqlalchemy.exc import DBAPIError, InvalidRequestError, UnboundExecutionError
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession, async_scoped_session
from sqlalchemy.orm import Session, scoped_session

from rowlock.errors import ConnectionTypeError, EnqueueValueError, TransactionMisuse
from rowlock.model.intact import intact
from rowlock.store import operation as operate
from rowlock.store.database import Database
from rowlock.store.dialects.drivers import driver_of
from rowlock.store.driver_errors import inactive_transaction_error
from rowlock.store.interrupts import cancellable
from rowlock.store.operation import Operation

T = TypeVar("T")

Sync: TypeAlias = Session | scoped_session[Any] | Connection
Async: TypeAlias = AsyncSession | async_scoped_session[Any] | AsyncConnection

_SYNC: tuple[type[Any], ...] = (Session, scoped_session, Connection)
_ASYNC: tuple[type[Any], ...] = (AsyncSession, async_scoped_session, AsyncConnection)
_ACCEPTED = (
    "enqueue() takes a SQLAlchemy Session, scoped_session or Connection, and aenqueue() takes an AsyncSession, "
    "async_scoped_session or AsyncConnection. Enqueues and signals, but no other calls, also take a connection of "
    "psycopg, asyncpg, psycopg2, PyMySQL, mysqlclient or sqlite3."
)
_THREAD_POOLS = ("anyio.", "starlette.concurrency", "trio.", "concurrent.futures.")
"""Modules that run each call in a context of its own. Context variables that the call sets are lost."""


class _Bound:
    """One `bind` block. Tasks started in it keep a reference after it exits, so they must check `ended`."""

    def __init__(self, connection: object, outer: _Bound | None) -> None:
        self.connection = connection
        self.outer = outer
        self.ended = False

    def end(self) -> None:
        self.ended = True


class Binding:
    """The connection that `app.bind` has bound, kept in a context variable for each application."""

    def __init__(self) -> None:
        self._variable: ContextVar[_Bound | None] = ContextVar("rowlock_bound", default=None)

    @intact
    @contextmanager
    def bind(self, connection: object, who: str = "app.bind") -> Generator[None]:
        """Bind a connection for the block. Raises ConnectionTypeError, TransactionMisuse."""
        if not isinstance(connection, _SYNC + _ASYNC) and driver_of(connection) is None:
            raise _refused(connection, who)
        refuse_thread_pool(who, "join the transaction")
        outer = self._variable.get()
        bound = _Bound(connection, outer)
        self._variable.set(bound)
        try:
            yield
        finally:
            bound.end()
            # Avoid `ContextVar.reset`, because a fixture may exit in a copy of its original context. Also, a generator
            # can be closed inside another `bind` block, whose binding must stay.
            if self._variable.get() is bound:
                self._variable.set(outer)

    def current(self) -> object:
        """Return the innermost bound connection whose block has not ended."""
        bound = self._variable.get()
        while bound is not None and bound.ended:
            bound = bound.outer
        return None if bound is None else bound.connection

    def choose(self, connection: object, *, detached: bool, job: str) -> object:
        """Return the connection that an enqueue joins: the given one, else the bound one unless `detached`, or None."""
        if connection is None:
            return None if detached or self._variable.get() is None else self.current()
        if detached:
            raise EnqueueValueError(
                f"Job {job!r}: connection= and detached=True can't be combined. Pass the connection to join its "
                "transaction, or detached=True to commit separately."
            )
        return connection


def refuse_thread_pool(who: str, effect: str) -> None:
    """Raise TransactionMisuse if a context variable set by the calling context manager would be lost."""
    if _entered_by_thread_pool(inspect.currentframe()):
        raise TransactionMisuse(
            f"{who} can't be used in a generator that a thread pool runs, such as a sync FastAPI dependency: enqueues "
            f"after its `yield` wouldn't {effect}. Move the block into the endpoint, or into an `async def` "
            "dependency, which works for sync sessions and sync endpoints, too. If the block has no `yield` in it, "
            "move it into a plain function."
        )


def _entered_by_thread_pool(frame: FrameType | None) -> bool:
    """Return whether a thread pool is entering the calling context manager, so that its context variables get lost.

    Python has no API for this, so walk up the stack, past context managers and generators, to the frame that enters the
    block. After an explicit `__enter__` or `ExitStack.enter_context` call, keep walking, because such a block can
    outlive the function that entered it.
    """
    entering, by_call = True, False
    while frame is not None and (entering or by_call) and (frame := frame.f_back) is not None:
        if frame.f_globals.get("__name__", "").startswith(_THREAD_POOLS):
            return entering
        code = frame.f_code
        if code.co_name == "__enter__":  # a wrapping context manager, so check how the wrapper is entered
            by_call = False
        elif code.co_name == "enter_context" or (entering and "__enter__" in code.co_names):
            by_call = True  # an explicit call, because a `with` statement doesn't name the method
        entering = code.co_name in ("__enter__", "enter_context") or bool(code.co_flags & inspect.CO_GENERATOR)
    return False


def is_async(given: object) -> bool:
    """Return whether only coroutines can use this session or connection."""
    return isinstance(given, _ASYNC) or getattr(driver_of(given), "is_async", False)


@contextmanager
def borrowing(given: object) -> Generator[Any]:
    """Yield a plain driver's connection as SQLAlchemy's, and raise the driver's own errors. Yield others as they are.

    Only enqueues and signals can use it. Other operations need to know when a transaction ends, or how many rows an
    UPDATE has matched.
    """
    if isinstance(given, Session | Connection | None) or (driver := driver_of(given)) is None:
        yield given
        return
    borrowed = driver(given)
    try:
        yield borrowed.borrow()
    except DBAPIError as error:
        orig: Any = error.orig
        raise (orig.__cause__ if type(orig).__module__.startswith("sqlalchemy.") else orig) from None
    finally:  # SQLAlchemy's objects form cycles, which would keep the connection open after the caller has dropped it
        borrowed.driver_connection = None


def sync_connection(given: Any, *, who: str) -> Connection:
    """Return the Connection behind a Session, a scoped_session or a Connection. Raises ConnectionTypeError.

    `who` begins the error's message.
    """
    if isinstance(given, _ASYNC):
        raise ConnectionTypeError(
            f"{who}: the connection that was passed or bound is async, so only coroutines can use it. "
            f"Use await .aenqueue(…) instead. {_ACCEPTED}"
        )
    if not isinstance(given, _SYNC):
        raise _refused(given, who)
    if isinstance(given, Connection):
        return _open(given, who)
    try:
        return _open(given.connection(), who)
    except UnboundExecutionError:
        raise _no_engine_error(type(given).__name__, who) from None
    except InvalidRequestError as error:
        raise inactive_transaction_error(error, who) from error


async def async_connection(given: Any, *, who: str) -> AsyncConnection:
    """Return the AsyncConnection behind an async session or connection. Raises ConnectionTypeError."""
    if isinstance(given, _SYNC):
        raise ConnectionTypeError(
            f"{who}: the connection that was passed or bound is sync, so it would block the event loop. "
            f"Call .enqueue(…) instead. {_ACCEPTED}"
        )
    if not isinstance(given, _ASYNC):
        raise _refused(given, who)
    if isinstance(given, AsyncConnection):
        if given.sync_connection is None:
            raise ConnectionTypeError(
                f"{who}: the AsyncConnection isn't started, or is closed. Use it inside `async with engine.connect() "
                "as connection:`."
            )
        _open(given.sync_connection, who)
        return given
    try:
        return await cancellable(given.connection())
    except UnboundExecutionError:
        raise _no_engine_error(type(given).__name__, who) from None
    except InvalidRequestError as error:
        raise inactive_transaction_error(error, who) from error


def run(db: Database, operation: Operation[T], connection: Sync | None, *, who: str) -> T:
    """Run an operation in the transaction of `connection`, or in short ones of its own if that is None."""
    if connection is not None:
        return operate.run(db, operation, sync_connection(connection, who=who))
    with db.ambient_connection() as ambient:
        return operate.run(db, operation, ambient)


async def arun(db: Database, operation: Operation[T], connection: Async | None, *, who: str) -> T:
    """`run` for async code, with the same arguments, result and errors."""
    if isinstance(connection, Connection | None):  # a framework's transactional handler binds a sync connection
        joined = db.on_framework_thread(lambda: run(db, operation, connection, who=who))
        if joined is not None:
            return await joined
    conn = None if connection is None else await async_connection(connection, who=who)
    return await operate.arun(db, operation, conn)


def _open(connection: Connection, who: str) -> Connection:
    if connection.closed:
        raise ConnectionTypeError(f"{who}: the connection is closed. Pass an open one, or leave out connection=.")
    return connection


def _no_engine_error(kind: str, who: str) -> ConnectionTypeError:
    return ConnectionTypeError(
        f"{who}: the {kind} has no default engine, so Rowlock can't tell which database to use. Pass a connection to "
        "the right one, from session.connection(bind_arguments=…)."
    )


def _refused(given: object, who: str) -> ConnectionTypeError:
    kind = given if inspect.isclass(given) else type(given)
    return ConnectionTypeError(
        f"{who}: Rowlock can't use a {kind.__module__}.{kind.__qualname__} as a connection. {_ACCEPTED}"
    )
