"""A TCP proxy that makes a local server as distant as one in another availability zone, or reads its replies."""

import socket
import socketserver
import threading
import time
from collections.abc import Callable, Generator
from contextlib import AbstractContextManager, contextmanager, suppress

from sqlalchemy.engine import URL, make_url

type Watcher = Callable[[bytes], object]
"""A function that sees one direction of one connection, before the bytes are passed on."""


def delayed(url: str, delay_ms: int) -> AbstractContextManager[str]:
    """Yield a URL of the same server, through which each round trip takes at least `delay_ms` longer."""
    return relayed(url, on_request=lambda _: time.sleep(delay_ms / 1000))


@contextmanager
def relayed(
    url: str, *, on_request: Watcher | None = None, new_on_reply: Callable[[], Watcher] | None = None
) -> Generator[str]:
    """Yield a URL of the same server. `new_on_reply` is called for each connection."""
    target = make_url(url)

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with _connect(target) as server:
                on_reply = new_on_reply and new_on_reply()
                threading.Thread(target=_forward, args=(server, self.request, on_reply), daemon=True).start()
                _forward(self.request, server, on_request)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as proxy:
        proxy.daemon_threads = True
        threading.Thread(target=proxy.serve_forever, args=(0.05,), daemon=True).start()
        through = target.set(host="127.0.0.1", port=proxy.server_address[1]).difference_update_query(["unix_socket"])
        try:
            yield through.render_as_string(hide_password=False)
        finally:
            proxy.shutdown()


def _connect(url: URL) -> socket.socket:
    if path := url.query.get("unix_socket"):
        server = socket.socket(socket.AF_UNIX)
        server.connect(str(path))
        return server
    return socket.create_connection((url.host, url.port or (5432 if url.get_backend_name() == "postgresql" else 3306)))


def _forward(source: socket.socket, target: socket.socket, watcher: Watcher | None) -> None:
    with suppress(OSError):
        if target.family != socket.AF_UNIX:
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while data := source.recv(1 << 16):
            if watcher:
                watcher(data)
            target.sendall(data)
    with suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)
