"""One address that leads to the primary, like a load balancer. As in `chaos.network`, it has its own process."""

import multiprocessing
import os
from contextlib import ExitStack, suppress
from multiprocessing.connection import Connection

import uvloop
from sqlalchemy.engine import URL, make_url

from support.proxy import Proxy


class Router:
    """A proxy at `url`. With `disconnects`, a change of its target closes all open connections."""

    def __init__(self, target: URL, cleanup: ExitStack, *, disconnects: bool) -> None:
        ours, theirs = multiprocessing.Pipe()
        with theirs:
            arguments = (target, theirs, disconnects)
            multiprocessing.get_context("spawn").Process(target=_serve, args=arguments, daemon=True).start()
        self._pipe = cleanup.enter_context(ours)
        self.url = make_url(ours.recv())

    def route(self, target: URL) -> None:
        self._pipe.send(target)
        self._pipe.recv()


def _serve(target: URL, pipe: Connection, disconnects: bool) -> None:
    os.setsid()  # Ctrl+C must reach only the run, which then closes the pipe
    with Proxy(target, run=uvloop.run) as proxy, suppress(EOFError, ConnectionError):
        while True:
            pipe.send(proxy.url)
            target = pipe.recv()
            if disconnects:
                proxy.mode("reset")
            proxy.redirect(target)
            proxy.mode("pass")
