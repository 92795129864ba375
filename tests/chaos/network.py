"""A proxy between each client and the database, and the faults of these proxies.

Each proxy has its own process. As threads of the run, they would wait for the GIL until leases expire.
"""

import math
import multiprocessing
import os
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from multiprocessing.connection import Connection
from random import Random

import uvloop
from sqlalchemy.engine import URL

from chaos.causes import ABANDONED, ALL_CLIENTS, LOST_CLAIM
from chaos.config import PADDING
from chaos.faults import Fault
from support.proxy import Proxy
from support.urls import plain
from support.waiting import TookTooLong

SLOW_SPELL = "slow-spell"
SCARCITY = "connections-taken"


class Network:
    """The paths from the clients to the database. Without `proxied`, they connect directly and have no faults."""

    def __init__(self, url: URL, cleanup: ExitStack, *, proxied: bool) -> None:
        self._url, self._cleanup, self._proxied = url, cleanup, proxied
        self._proxies: list[tuple[str, Connection]] = []

    def add_client(self, name: str) -> str:
        """Return the URL that this client connects to."""
        if not self._proxied:
            return plain(self._url)
        ours, theirs = multiprocessing.Pipe()
        with theirs:
            multiprocessing.get_context("spawn").Process(target=_serve, args=(self._url, theirs), daemon=True).start()
        self._proxies.append((name, self._cleanup.enter_context(ours)))
        return ours.recv()

    def faults(self) -> dict[str, Fault]:
        faults = {kind: partial(self._inject, kind) for kind in FAULTS}
        faults |= {kind: partial(self._inject_everywhere, kind) for kind in SERVER_FAULTS}
        return faults if self._proxied else {}

    def take_connections(self, random: Random) -> str | None:
        """Leave a client too few connections for a while, as a server at its limit does."""
        return self._inject(SCARCITY, random) if self._proxied else None

    def abandoning(self) -> dict[str, Fault]:
        """Return the fault that lasts until the server or another worker ends it."""
        return {ABANDONED: partial(self._inject, ABANDONED)} if self._proxied else {}

    def slow_spell(self, name: str, cause: Callable[[], object]) -> bool:
        """Call `cause`, and stop reading from this client in the middle of its next large result."""
        pipe = dict(self._proxies)[name]
        pipe.send((SLOW_SPELL, None))
        cause()
        return pipe.recv()

    def lose_claim(self, name: str, enqueue: Callable[[], object]) -> bool:
        """Call `enqueue` until this worker claims an item named after the fault. Lose the reply to that commit."""
        pipe = dict(self._proxies)[name]
        pipe.send((LOST_CLAIM, None))
        while not pipe.poll(0.1):
            enqueue()
        return pipe.recv()

    def _inject_everywhere(self, kind: str, random: Random) -> str | None:
        for _, pipe in self._proxies:
            pipe.send((kind, random))  # each gets a copy, so all choose the same
        triggered = [pipe.recv() for _, pipe in self._proxies]
        return ALL_CLIENTS if any(triggered) else None

    def _inject(self, kind: str, random: Random) -> str | None:
        name, pipe = random.choice(self._proxies)
        pipe.send((kind, random))
        return name if pipe.recv() else None


# --- in a proxy's process: each fault returns whether it triggered -------------------------------------------


def _serve(url: URL, pipe: Connection) -> None:
    os.setsid()  # Ctrl+C must reach only the run, which then closes the pipe
    with Proxy(url, run=uvloop.run) as proxy, suppress(EOFError, ConnectionError):
        pipe.send(proxy.url)
        while True:
            kind, random = pipe.recv()
            faults = {**FAULTS, **SERVER_FAULTS, SCARCITY: _take_connections, ABANDONED: _vanish}
            aimed = {SLOW_SPELL: _slow_spell, LOST_CLAIM: _lose_claim}
            pipe.send(aimed[kind](proxy) if kind in aimed else faults[kind](proxy, random))


def _reset(proxy: Proxy, random: Random) -> bool:
    proxy.mode("reset")
    time.sleep(random.uniform(0, 0.3))
    proxy.mode("pass")
    return True


def _partition(proxy: Proxy, random: Random) -> bool:
    proxy.mode("blackhole")
    time.sleep(random.uniform(0.5, 4))
    return _reset(proxy, random)  # bytes were dropped, so no connection can go on


def _delay(proxy: Proxy, random: Random) -> bool:
    """Hold statements back, so that some arrive after their lease has expired."""
    proxy.mode("delay", random.choice([0.5, 2.8, 4.5, 5]))
    time.sleep(1)
    proxy.mode("pass")
    return True


def _take_connections(proxy: Proxy, random: Random) -> bool:
    proxy.max_connections = random.choice([0, 2, 4])
    if random.random() < 0.5:  # otherwise the open ones stay
        _reset(proxy, random)
    time.sleep(random.uniform(2, 8))
    proxy.max_connections = math.inf
    return True


def _slow_server(proxy: Proxy, random: Random) -> bool:
    proxy.request_rate = random.choice([8, 15, 30, 100])
    time.sleep(random.uniform(3, 8))
    proxy.request_rate = math.inf
    return True


def _full_server(proxy: Proxy, random: Random) -> bool:
    logins = proxy.logins
    if random.random() < 0.5:  # otherwise the open connections stay
        proxy.mode("reset")
    proxy.mode("full")
    time.sleep(random.uniform(2, 6))
    proxy.mode("pass")
    return proxy.logins > logins


def _lose_claim(proxy: Proxy) -> bool:
    # On PostgreSQL, the reply with the arguments follows the commit. MySQL and MariaDB commit with a later request.
    proxy.after_reply(LOST_CLAIM.encode(), commit=not proxy.url.startswith("postgres"))
    return _was_cut(proxy, 4)


def _lose_reply(request: bytes, proxy: Proxy, random: Random) -> bool:
    proxy.after(request, "reset")
    return _was_cut(proxy, 2)


def _was_cut(proxy: Proxy, seconds: float) -> bool:
    try:
        proxy.cut.wait(seconds)
    except TookTooLong:
        proxy.disarm()
        return False
    return True


def _vanish(proxy: Proxy, random: Random) -> bool:
    """Leave a session open on the server, soon after it has begun a transaction."""
    proxy.vanish(b"BEGIN", later=random.randint(2, 6), alone=True)
    try:
        proxy.cut.wait(2)
    except TookTooLong:
        return not proxy.disarm()
    return True


def _slow_spell(proxy: Proxy) -> bool:
    proxy.stall(at=PADDING[:100].encode())
    try:
        proxy.cut.wait(30)
        time.sleep(12)  # longer than a worker waits for a statement
    except TookTooLong:
        return False
    finally:
        proxy.resume()
    return True


FAULTS = {
    "connection-reset": _reset,
    "network-partition": _partition,
    "network-delay": _delay,
    "commit-reply-lost": partial(_lose_reply, b"COMMIT"),
    "reply-lost": partial(_lose_reply, b""),  # also of statements that commit by themselves
}
SERVER_FAULTS = {"server-slow": _slow_server, "server-full": _full_server}
"""The faults that hit all clients at once."""
