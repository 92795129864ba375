"""A connection on which PostgreSQL notifies a worker of new jobs. Each notification names a queue."""

import asyncio
from collections.abc import Mapping
from typing import Any

from rowlock.store.dialects.base import digest
from rowlock.store.dialects.context import DialectContext
from rowlock.store.wakeups import Notification

type Channels = Mapping[str, str | None]
"""A map from notification channel to schema name."""


class LibpqNotifications:
    """A psycopg or psycopg2 connection that receives notifications with LISTEN."""

    def __init__(self, connection: Any, channels: Channels) -> None:
        cursor = connection.cursor()
        cursor.execute("; ".join(f"LISTEN {channel}" for channel in channels))
        cursor.close()
        self._connection = connection
        self._channels = channels
        self._raw = getattr(connection, "driver_connection", connection)
        self.socket: int | None = self._raw.fileno()

    def poll(self) -> set[Notification]:
        raw = self._raw
        if hasattr(raw, "pgconn"):  # psycopg 3, sync or async
            raw.fileno()  # raises a readable error if the connection is closed
            raw.pgconn.consume_input()
            return {
                Notification(self._channels.get(each.relname.decode()), each.extra.decode(raw.info.encoding))
                for each in iter(raw.pgconn.notifies, None)
            }
        raw.poll()
        queues = {Notification(self._channels.get(each.channel), each.payload) for each in raw.notifies}
        raw.notifies.clear()
        return queues

    def close(self) -> None:
        self._connection.close()


class AsyncpgNotifications:
    """An asyncpg connection that receives notifications with LISTEN. Its event loop runs only during a call."""

    def __init__(self, connection: Any, channels: Channels) -> None:
        self._connection = connection
        self._channels = channels
        self._queues: set[Notification] = set()
        self.socket: int | None = connection.run_async(self._listen)

    def poll(self) -> set[Notification]:
        return self._connection.run_async(self._read)

    def close(self) -> None:
        self._connection.driver_thread.abort()  # asyncpg's own close would hang on an unresponsive server

    async def _listen(self, raw: Any) -> int:
        for channel in self._channels:
            await raw.add_listener(channel, self._notified)
        return raw._transport.get_extra_info("socket").fileno()  # noqa: SLF001 - asyncpg has no public way

    def _notified(self, _connection: object, _pid: int, channel: str, queue: str) -> None:
        self._queues.add(Notification(self._channels[channel], queue))

    async def _read(self, raw: Any) -> set[Notification]:
        for _ in range(3):  # three event loop iterations: read the socket, decrypt, run callbacks
            await asyncio.sleep(0)
        if raw.is_closed():
            raise ConnectionResetError("the server closed the connection")
        queues, self._queues = self._queues, set()
        return queues


def listen(connection: Any, channels: Channels) -> LibpqNotifications | AsyncpgNotifications:
    is_asyncpg = hasattr(getattr(connection, "driver_connection", None), "add_listener")
    return (AsyncpgNotifications if is_asyncpg else LibpqNotifications)(connection, channels)


def channel_of(db: DialectContext) -> str:
    """Return the notification channel of the database's schema. A channel's name has at most 63 bytes."""
    return "rowlock" if db.schema is None or db.schema == "public" else f"rowlock_{digest(db.schema).hex()[:16]}"
