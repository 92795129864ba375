"""A TCP proxy in front of a database server. It passes, refuses, resets, delays or drops the traffic.

with Proxy(own_server.url) as proxy:
    app = App(proxy.url)
    proxy.mode("blackhole")                  # connections stay open, nothing arrives on either side
    proxy.mode("full")                       # logins get the server's error for too many connections
    proxy.after(b"COMMIT", "blackhole")      # the server gets the next COMMIT, the client never its answer
    proxy.stall(at=b"INSERT")                # from the next INSERT on, nothing is read until `resume`
    proxy.vanish(at=b"INSERT")               # the client is gone at its next INSERT, and the server never learns it
    proxy.cut.wait()                         # … and it has happened: the server has answered
    proxy.request_rate = 10                  # a saturated server: the requests of all connections wait in one line
    proxy.pause(12)                          # that line stands still once, and nothing is lost
"""

import asyncio
import math
import re
import socket
import struct
import threading
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from typing import Literal, Self

from sqlalchemy.engine import URL, make_url

from support.urls import plain
from support.waiting import BOUND, Signal

Mode = Literal["pass", "refuse", "reset", "delay", "blackhole", "full"]
LOOPBACK = frozenset({"localhost", "127.0.0.1", "::1"})
SSL_REQUEST = struct.pack("!ii", 8, 80877103)
"""The message with which a PostgreSQL client asks for TLS."""


class _Link:
    """One client's connection, and the matching connection to the server."""

    def __init__(self, client: asyncio.StreamWriter, server: asyncio.StreamWriter) -> None:
        self.client, self.server = client, server
        self.cut: str | None = None
        self.cut_at_commit: str | None = None
        self.requests_left = math.inf
        """At 0, this connection is abandoned."""
        self.is_abandoned = False
        self.is_counted = False
        self._prepared: dict[bytes, bytes] = {}

    def executed(self, data: bytes) -> bytes:
        """Return the SQL that a request of asyncpg runs: none for a Parse message, and the prepared one for a Bind."""
        if not (found := re.search(rb"(__asyncpg_\w+)\0([^\0]*)", data)):
            return data
        if found[1] not in self._prepared:
            self._prepared[found[1]] = found[2]
            return b""
        return self._prepared[found[1]]

    def reset(self) -> None:
        for writer in (self.client, self.server):
            _reset(writer)


def _write(writer: asyncio.StreamWriter, data: bytes) -> None:
    if not writer.is_closing():  # uvloop would raise
        writer.write(data)


def _reset(writer: asyncio.StreamWriter) -> None:
    sock = writer.get_extra_info("socket")
    if not writer.is_closing() and sock.family == socket.AF_INET:
        # Closing with a linger time of 0 sends RST instead of FIN
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    writer.transport.abort()


def _without_tls(greeting: bytes) -> bytes:
    """Clear CLIENT_SSL (0x0800) in a MySQL server's first packet, Protocol::HandshakeV10."""
    if greeting[4:5] != b"\x0a":  # an error packet
        return greeting
    changed = bytearray(greeting)
    # After the version come its NUL, the connection id (4 bytes), salt (8), a filler, and the flags, low byte first.
    changed[greeting.index(0, 5) + 15] &= ~0x08
    return bytes(changed)


class Proxy:
    """A proxy that runs on a thread during its `with` block. `cut` is set when `after` has triggered."""

    def __init__(self, target: URL | str, *, run: Callable[..., None] = asyncio.run) -> None:
        self._run = run
        self._target = make_url(target)
        self._mode: Mode = "pass"
        self._seconds = 0.0
        self._skip = 0
        self._armed: tuple[re.Pattern[bytes], str, bool] | None = None
        self._armed_reply: tuple[bytes, bool] | None = None
        self._links: set[_Link] = set()
        self._server: asyncio.Server | None = None
        self._stall_at: bytes | None = None
        self._vanish: tuple[bytes, int, bool] | None = None
        self._never = asyncio.Event()
        self._resumed = asyncio.Event()
        self._flowing = asyncio.Event()
        self._flowing.set()
        self._turn = asyncio.Lock()
        self._busy_until = 0.0
        self.port = 0
        self.reads_prepared = False
        """Whether `after` matches asyncpg's prepared statements by their text, each time that they run."""
        self.cut = Signal("the proxy cut a connection")
        self.requests = 0
        """How many chunks the clients have sent. For short statements, that is the number of round trips."""
        self.counts_from = b""
        """A connection counts in `requests` once it has sent these bytes."""
        self.logins = 0
        """How many connections the clients have opened, including those that were reset at once."""
        self.request_rate = math.inf
        """The requests per second that reach the server, from all connections together, in order of arrival."""
        self.max_connections = math.inf
        """While this many connections are open, new ones are reset."""
        self.reply_rate = math.inf
        """The bytes per second that each connection passes on from the server."""
        self.says: dict[bytes, bytes] = {}
        """Byte replacements in the server's responses, to imitate another server."""

    @property
    def url(self) -> str:
        """The target's URL through this proxy, as a user would write it."""
        return plain(self._target.set(host="127.0.0.1", port=self.port).difference_update_query(["unix_socket"]))

    @property
    def connections(self) -> int:
        """How many connections are open."""
        return len(self._links)

    # --- from the test's thread ---

    def __enter__(self) -> Self:
        started = Signal("the proxy listens")
        self._thread = threading.Thread(target=lambda: self._run(self._main(started)), name="proxy", daemon=True)
        self._thread.start()
        started.wait()
        return self

    def __exit__(self, *_: object) -> None:
        self._loop.call_soon_threadsafe(self._end.set)
        self._thread.join(BOUND)

    def mode(self, mode: Mode, seconds: float = 0.2) -> None:
        """Set the mode for new and open connections. `seconds` is the delay per chunk in mode `delay`."""
        self._do(lambda: self._set(mode, seconds))

    def redirect(self, target: URL) -> None:
        """Send new connections to another server."""
        self._target = target

    def after(
        self,
        pattern: bytes,
        then: Literal["blackhole", "reset", "late"] = "blackhole",
        *,
        commit: bool = False,
        skip: int = 0,
    ) -> None:
        """Cut the next connection that sends `pattern` after the server has responded, so that the response is lost.

        With "late", the request reaches the server only at `resume`, even if its client is gone by then.
        The first `skip` matches pass.
        With `commit`, the lost answer is the one to that connection's next COMMIT instead.
        A COMMIT is told from the AUTOCOMMIT that PyMySQL sends when it connects.

        Only what is sent as text can be found: BEGIN, COMMIT, ROLLBACK, and statements that are not prepared.
        """
        self.cut.clear()
        self._skip = skip
        self._armed = (re.compile(rb"(?<!AUTO)" + re.escape(pattern)), then, commit)

    def after_reply(self, pattern: bytes, *, commit: bool = False) -> None:
        """Like `after` with "reset", for the connection whose reply next contains `pattern`."""
        self.cut.clear()
        self._armed_reply = pattern, commit

    def stall(self, at: bytes = b"") -> None:
        """Stop reading from all sockets once a client sends `at`, as a frozen server does. Then `cut` is set."""
        self.cut.clear()
        self._stall_at = at

    def pause(self, seconds: float) -> None:
        """Hold back all requests for this long. Returns immediately."""

        async def extend() -> None:
            self._busy_until = self._loop.time() + seconds

        self._do(extend)

    def vanish(self, at: bytes, *, later: int = 0, alone: bool = False) -> None:
        """Drop the next request or reply that contains `at`, or the `later`th request after it on that connection.

        Then reset all clients, but keep the server's side of their connections open and unread, and set `cut`.
        New connections are reset, too. With `alone`, only that connection is hit, and older such ones are closed.
        """
        self.cut.clear()
        self._vanish = at, later, alone

    def silence(self) -> None:
        """Drop all replies on the open connections, as a firewall does that has forgotten them. New ones work."""
        for link in list(self._links):
            link.cut = "blackhole"

    def resume(self) -> None:
        """End a stall. Nothing that was sent is lost."""
        self._stall_at = None
        self._loop.call_soon_threadsafe(self._flowing.set)
        self._loop.call_soon_threadsafe(self._resumed.set)

    def disarm(self) -> bool:
        """Undo an `after` or a `vanish` that hasn't triggered. Return whether there was one."""
        armed = self._armed or self._armed_reply or self._vanish
        self._armed = self._armed_reply = self._vanish = None
        return armed is not None

    def _do[T](self, action: Callable[[], Awaitable[T]]) -> T:
        async def run() -> T:
            return await action()

        return asyncio.run_coroutine_threadsafe(run(), self._loop).result(BOUND)

    # --- on the proxy's loop ---

    async def _main(self, started: Signal) -> None:
        self._loop, self._end = asyncio.get_running_loop(), asyncio.Event()
        await self._listen()
        started.set()
        await self._end.wait()
        self._mode = "reset"
        await self._stop_listening()
        for link in list(self._links):
            link.reset()
        others = asyncio.all_tasks() - {asyncio.current_task()}
        for task in others:
            task.cancel()
        await asyncio.gather(*others, return_exceptions=True)

    async def _listen(self) -> None:
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", self.port)
        self.port = self._server.sockets[0].getsockname()[1]

    async def _stop_listening(self) -> None:
        if self._server is None:
            return
        # A client that has just connected needs a few turns of the loop to reach `_serve`. If the server closes
        # before that, asyncio leaks the socket.
        if isinstance(self._loop, asyncio.SelectorEventLoop):
            self._loop.remove_reader(self._server.sockets[0])
        for _ in range(5):
            await asyncio.sleep(0)
        self._server.close()
        self._server = None

    async def _set(self, mode: Mode, seconds: float) -> None:
        self._mode, self._seconds = mode, seconds
        if mode == "refuse":
            await self._stop_listening()
        elif self._server is None:
            await self._listen()
        if mode == "reset":
            for link in [each for each in self._links if not each.is_abandoned]:
                link.reset()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.logins += 1
        if self._mode == "reset":
            return _reset(writer)
        if self._mode == "full":
            return await self._refuse_login(reader, writer)
        try:
            from_server, to_server = await self._connect()
        except OSError, asyncio.CancelledError:  # the server is down, or the proxy ends
            return _reset(writer)
        link = _Link(writer, to_server)
        if len(self._links) >= self.max_connections:
            return link.reset()
        self._links.add(link)
        try:
            await asyncio.gather(self._up(link, reader), self._down(link, from_server))
        except asyncio.CancelledError:  # the proxy is closing, and asyncio would log this error
            pass
        finally:
            self._links.discard(link)
            link.client.close()
            link.server.close()
        return None

    async def _refuse_login(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Send PostgreSQL's ErrorResponse 53300 after the startup message, or MySQL's ERR_Packet 1040 at once."""
        with closing(writer), suppress(ConnectionError, asyncio.CancelledError):
            if self._target.get_backend_name() == "postgresql":
                while len(await reader.read(65536)) == len(SSL_REQUEST):  # also a request for GSS encryption
                    _write(writer, b"N")
                error = b"SFATAL\0VFATAL\0C53300\0Msorry, too many clients already\0\0"
                _write(writer, b"E" + struct.pack("!i", len(error) + 4) + error)
            else:
                error = b"\xff" + struct.pack("<H", 1040) + b"Too many connections"
                _write(writer, struct.pack("<I", len(error)) + error)

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        if path := self._target.query.get("unix_socket"):
            return await asyncio.open_unix_connection(str(path))
        return await asyncio.open_connection(self._target.host, self._target.port)

    async def _up(self, link: _Link, reader: asyncio.StreamReader) -> None:
        # PostgreSQL's drivers take TLS if it is offered, as by Citus. Decline it, but only on this machine.
        hide_tls = self._target.host in LOOPBACK and "ssl" not in " ".join(self._target.query)
        async for data in self._chunks(link, reader):
            link.requests_left -= 1
            await self._vanish_at(link, data)
            await self._wait_for_turn()
            if hide_tls and data == SSL_REQUEST:
                _write(link.client, b"N")
                continue
            link.is_counted = link.is_counted or self.counts_from in data
            self.requests += link.is_counted
            if self._stall_at is not None and self._stall_at in data:
                self._flowing.clear()
                self.cut.set()
                await self._flowing.wait()
            sent = link.executed(data) if self.reads_prepared else data
            if (armed := self._armed) and armed[0].search(sent):
                self._skip -= 1
            if armed and self._skip < 0:
                (_, then, commit), self._armed = armed, None
                link.cut, link.cut_at_commit = (None, then) if commit else (then, None)
            if link.cut_at_commit and b"COMMIT" in sent:
                link.cut = link.cut_at_commit
            if link.cut == "late":
                self._resumed.clear()
                self.cut.set()
                await self._resumed.wait()
                link.cut = "blackhole"
            _write(link.server, data)
        if not self._dark(link):
            link.server.close()

    async def _wait_for_turn(self) -> None:
        arrived = self._loop.time()
        async with self._turn:
            # Counting from the planned end of the previous turn keeps the rate when a sleep ends late.
            self._busy_until = max(self._busy_until, arrived) + 1 / self.request_rate
            if (seconds := self._busy_until - self._loop.time()) > 0:
                await asyncio.sleep(seconds)

    async def _down(self, link: _Link, reader: asyncio.StreamReader) -> None:
        # MySQL's drivers take TLS if it is offered, and the proxy has to read what passes.
        hide_tls = self._target.get_backend_name() != "postgresql" and "ssl" not in " ".join(self._target.query)
        async for data in self._chunks(link, reader):
            await self._vanish_at(link, data)
            if (armed := self._armed_reply) and armed[0] in data:
                self._armed_reply = None
                link.cut, link.cut_at_commit = (None, "reset") if armed[1] else ("reset", None)
            if link.cut:
                self.cut.set()
                if link.cut == "reset":
                    link.reset()
                continue
            if self.reply_rate < math.inf:
                await asyncio.sleep(len(data) / self.reply_rate)
            said, hide_tls = _without_tls(data) if hide_tls else data, False
            for words, others in self.says.items():
                said = said.replace(words, others)
            _write(link.client, said)
        if not self._dark(link):
            link.client.close()

    async def _vanish_at(self, link: _Link, data: bytes) -> None:
        if (armed := self._vanish) is None:
            return
        at, later, alone = armed
        if at in data:
            link.requests_left = min(link.requests_left, later)
        if link.requests_left <= 0:
            self._vanish, self._mode = None, self._mode if alone else "reset"
            for each in list(self._links):
                each.requests_left = math.inf
                if each.is_abandoned:
                    each.reset()
                elif each is link or not alone:
                    each.is_abandoned = True
                    _reset(each.client)
            self.cut.set()
            await self._never.wait()

    def _dark(self, link: _Link) -> bool:
        """Return whether to hide from one side that the other has closed its connection."""
        return self._mode == "blackhole" or link.cut == "blackhole"

    async def _chunks(self, link: _Link, reader: asyncio.StreamReader):
        while True:
            try:
                data = await reader.read(65536)
            except ConnectionError:
                data = b""
            if link.is_abandoned:
                await self._never.wait()
            await self._flowing.wait()
            if not data:
                return
            if self._mode == "delay":
                await asyncio.sleep(self._seconds)
            if self._mode != "blackhole":
                yield data
