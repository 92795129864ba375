"""The event loop of a standalone worker."""

import asyncio
import socket
from functools import partial
from typing import Any

from rowlock.worker.runtime.threads import on_a_thread


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Return a loop that resolves host names on separate threads.

    asyncio resolves them in the default executor. If handlers filled that, the worker couldn't reconnect.
    """

    async def getaddrinfo(host: Any, port: Any, **options: int) -> Any:
        return await on_a_thread(partial(socket.getaddrinfo, host, port, **options))

    loop = asyncio.new_event_loop()
    if isinstance(loop, asyncio.BaseEventLoop):  # uvloop needs no executor
        loop.getaddrinfo = getaddrinfo
    return loop
