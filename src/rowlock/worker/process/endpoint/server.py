"""The health endpoint's HTTP server. It has its own thread, so it responds even if the event loop is blocked."""

import asyncio
import json
import re
import socket
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from http import HTTPStatus
from ipaddress import ip_address
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from rowlock.errors import StartRefused
from rowlock.worker.monitoring.error_log import log_failure
from rowlock.worker.runtime.threads import RETRY_S, ThreadCall, Threads
from rowlock.worker.runtime.timeouts import end_all

LIVE = "/healthz/live"
READY = "/healthz/ready"
METRICS = "/metrics"
SLOW_S = 10.0
"""The deadline of a connection, for its one request and the response."""
MAX_CLIENTS = 50
"""Max open connections.

Beyond this, the oldest is dropped, so slow clients can't block probes or exhaust file descriptors.
"""
MAX_REQUEST = 16_384
_REQUEST = re.compile(r"(\S+) ([^\s?]+)(?:\?\S*)? HTTP/1\.[01]\r?\n")
"""The request line. Its parts don't overlap, because backtracking would hold the GIL, and stall the whole worker."""
_HOST = re.compile(r"^host:[ \t]*(\S*)", re.IGNORECASE | re.MULTILINE)


class Answer(NamedTuple):
    """An HTTP response. `is_healthy` selects status 200 or 503."""

    is_healthy: bool
    text: str
    type: str = "application/json"


def as_json(is_healthy: bool, value: object) -> Answer:
    """Return a JSON response."""
    return Answer(is_healthy, json.dumps(value, indent=2) + "\n")


def listening_socket(
    section: str, host: str, port: int, *, set_where: str = "in the settings", **options: Any
) -> socket.socket:
    """Return a socket that listens where this section of the settings says. Raises `StartRefused`."""
    try:
        return socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET, **options)
    except OSError as error:
        raise StartRefused(
            f"Can't listen on {section}.host {host!r}, {section}.port {port} ({error.strerror or error}). Set a local "
            f"address and a free port {set_where}."
        ) from error


def address_of(listening: socket.socket) -> str:
    """Return a socket's host and port as they are written in a URL."""
    host, port = listening.getsockname()[:2]
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


class Endpoint:
    """Listens on `host` and `port`. `answers` has a function for each path. Raises `StartRefused`."""

    def __init__(self, host: str, port: int, answers: Mapping[str, Callable[[], Answer]]) -> None:
        dualstack = host == "::" and socket.has_dualstack_ipv6()
        self._socket = listening_socket("health", host, port, dualstack_ipv6=dualstack)
        self.address = address_of(self._socket)
        self._socket.setblocking(False)
        self._is_local = ip_address(self._socket.getsockname()[0]).is_loopback
        self._answers = answers
        self._closed = asyncio.Event()
        self._loop = asyncio.new_event_loop()
        # Both threads start now, so that the endpoint still answers when the system has run out of threads.
        self._metrics_thread = Threads(self._loop, 1)
        self._metrics_thread.grow()
        self._thread = threading.Thread(target=self._run, name="rowlock-health", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop listening."""
        self._loop.call_soon_threadsafe(self._closed.set)
        self._thread.join(SLOW_S)
        self._metrics_thread.close(0.0)

    def _run(self) -> None:
        with self._socket, asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            accepting = self._loop.create_task(self._accept())
            runner.run(self._closed.wait())
            accepting.cancel()

    async def _accept(self) -> None:
        clients: list[asyncio.Task[None]] = []
        while True:
            try:
                client, _ = await self._loop.sock_accept(self._socket)
            except ConnectionError:
                continue
            except OSError:  # no file descriptor is free
                await asyncio.sleep(RETRY_S)
                continue
            clients = [each for each in clients if not each.done()]
            clients.append(asyncio.create_task(self._serve(client)))
            await asyncio.sleep(0)  # yield, so that a flood of connections can't starve the responses
            await end_all(clients[:-MAX_CLIENTS])

    async def _serve(self, client: socket.socket) -> None:
        with client, suppress(OSError):  # the client has hung up, or is too slow
            async with asyncio.timeout(SLOW_S):
                request = b""
                while b"\n\n" not in request.replace(b"\r", b""):
                    if len(request) > MAX_REQUEST or not (more := await self._loop.sock_recv(client, MAX_REQUEST)):
                        return
                    request += more
                status, type, text = await self._respond(request.decode("latin-1"))
                body = text.encode()
                head = (
                    f"HTTP/1.1 {status} {HTTPStatus(status).phrase}\r\n"
                    f"Content-Type: {type}; charset=utf-8\r\nContent-Length: {len(body)}\r\n"
                    "Allow: GET, HEAD\r\nCache-Control: no-store\r\nConnection: close\r\n\r\n"
                ).encode()
                await self._loop.sock_sendall(client, head if request.startswith(b"HEAD ") else head + body)

    async def _respond(self, request: str) -> tuple[int, str, str]:
        """Return the status, the content type and the body."""
        if (line := _REQUEST.match(request)) is None:
            return 400, "text/plain", "This isn't an HTTP/1 request.\n"
        method, path = line.groups()
        if method not in {"GET", "HEAD"}:
            return 405, "text/plain", "Use GET or HEAD.\n"
        if self._is_local and (host := _HOST.search(request)) and _is_foreign(host[1]):
            return 403, "text/plain", "Use localhost or an IP address, or set health.host to 0.0.0.0.\n"
        if (answer := self._answers.get(path)) is None:
            return 404, "text/plain", f"Not found. Use one of {', '.join(self._answers)}.\n"
        try:
            # Metrics can wait for the database, and probes must not wait behind them.
            response = await ThreadCall(self._metrics_thread, answer) if path == METRICS else answer()
        except Exception as error:  # noqa: BLE001 - keep serving
            log_failure(error, "the health endpoint failed")
            return 500, "text/plain", "The request failed. See the worker's log.\n"
        return 200 if response.is_healthy else 503, response.type, response.text


def _is_foreign(host: str) -> bool:
    """Return whether a Host header has a name that a web page could point at this machine (DNS rebinding)."""
    try:
        if (name := urlsplit(f"//{host}").hostname) not in {"localhost", socket.gethostname().lower()}:
            ip_address(name or "")
    except ValueError:
        return True
    return False
