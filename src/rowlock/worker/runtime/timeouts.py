"""Query timeouts, and reliable task cancellation."""

import asyncio
from collections.abc import Awaitable, Iterable
from typing import Any

from rowlock.errors import DatabaseUnavailable
from rowlock.store.connections.query_priority import QueryPriority, with_priority
lazy from rowlock.store.connections.database import Database

RETRY_S = 0.5


async def with_timeout[T](
    db: Database, statement: Awaitable[T], seconds: float, priority: QueryPriority | None = None
) -> T:
    """Return the result of a statement. After `seconds`, close its connection and raise DatabaseUnavailable.

    With a `priority`, it uses the worker's connections.
    """
    try:
        if priority is not None:
            return await with_priority(priority, statement, db.within(seconds))
        async with db.within(seconds):
            return await statement
    except TimeoutError:
        raise no_answer(db, seconds) from None


def no_answer(db: Database, seconds: float) -> DatabaseUnavailable:
    """Return the error for a database that hasn't answered in time."""
    return DatabaseUnavailable(
        f"Database {db.name!r} did not answer within {seconds:g} s. Check that it is running, and that its URL is "
        "right."
    )


async def end_all(tasks: Iterable[asyncio.Future[Any]]) -> None:
    """Cancel tasks until all of them have ended.

    Cancelling once isn't always enough. A driver can swallow a cancellation, so a cancelled task could keep running.
    """
    left = set(tasks)
    while left:
        for task in left:
            task.cancel()
        done, left = await asyncio.wait(left, timeout=RETRY_S)
        for task in done:
            if not task.cancelled():
                task.exception()  # avoids "exception was never retrieved"
