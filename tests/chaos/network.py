"""A proxy between each client and the database, and the faults of these proxies."""

from __future__ import annotations

import time
from contextlib import ExitStack
from functools import partial
from random import Random

from sqlalchemy.engine import URL

from chaos.faults import Fault
from support.proxy import Proxy
from support.urls import plain
from support.waiting import TookTooLong


class Network:
    """The paths from the clients to the database. Without `proxied`, they connect directly and have no faults."""

    def __init__(self, url: URL, cleanup: ExitStack, *, proxied: bool) -> None:
        self._url, self._cleanup, self._proxied = url, cleanup, proxied
        self._proxies: list[tuple[str, Proxy]] = []

    def add_client(self, name: str) -> str:
        """Return the URL that this client connects to."""
        if not self._proxied:
            return plain(self._url)
        proxy = self._cleanup.enter_context(Proxy(self._url))
        self._proxies.append((name, proxy))
        return proxy.url

    def faults(self) -> dict[str, Fault]:
        if not self._proxied:
            return {}
        return {
            "connection-reset": self._reset,
            "network-partition": self._partition,
            "network-delay": self._delay,
            "commit-reply-lost": partial(self._lose_reply, b"COMMIT"),
            "reply-lost": partial(self._lose_reply, b""),  # also of statements that commit by themselves
        }

    def _reset(self, random: Random) -> str:
        name, proxy = random.choice(self._proxies)
        proxy.mode("reset")
        time.sleep(random.uniform(0, 0.3))
        proxy.mode("pass")
        return name

    def _partition(self, random: Random) -> str:
        name, proxy = random.choice(self._proxies)
        proxy.mode("blackhole")
        time.sleep(random.uniform(0.5, 3.5))
        proxy.mode("reset")  # bytes were dropped, so no connection can go on
        proxy.mode("pass")
        return name

    def _delay(self, random: Random) -> str:
        """Hold statements back, so that some arrive after their lease has expired."""
        name, proxy = random.choice(self._proxies)
        seconds = random.uniform(0.5, 4)
        proxy.mode("delay", seconds)
        time.sleep(seconds)
        proxy.mode("pass")
        return name

    def _lose_reply(self, request: bytes, random: Random) -> str | None:
        name, proxy = random.choice(self._proxies)
        proxy.after(request, "reset")
        try:
            proxy.cut.wait(2)
        except TookTooLong:
            proxy.disarm()
            return None
        return name
