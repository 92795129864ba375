"""Keep what asyncio logs about one test's tasks out of the logs of later tests.

asyncio reports "exception was never retrieved" when it collects the task or future, which can be in any later test.
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from weakref import WeakSet

import pytest


@contextmanager
def silenced_afterwards() -> Iterator[None]:
    """After the block, drop the reports of the event loops that were closed in it."""
    closed, close = WeakSet[asyncio.BaseEventLoop](), asyncio.BaseEventLoop.close

    def noting(loop: asyncio.BaseEventLoop) -> None:
        closed.add(loop)
        close(loop)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(asyncio.BaseEventLoop, "close", noting)
        yield
    for loop in closed:
        loop.set_exception_handler(lambda *_: None)


@pytest.fixture(autouse=True)
def no_late_logs() -> Iterator[None]:
    with silenced_afterwards():
        yield
