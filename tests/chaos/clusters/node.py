"""One server of a cluster."""

import random
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cached_property
from typing import Any

import psutil
import sqlalchemy as sa

from support.own import OwnServer
from support.urls import sync_url
from support.waiting import TookTooLong

TIMEOUT = 170
"""Seconds that a cluster may take for one step, such as an election."""


def _free_ports() -> Iterator[int]:
    # Below Linux's ephemeral range, so that no other socket gets a node's port while the node is down.
    for port in random.sample(range(20_000, 32_000), 12_000):
        with suppress(OSError):
            socket.create_server(("127.0.0.1", port)).close()
            yield port


PORTS = _free_ports()


def wait_for[T](what: str, condition: Callable[[], T | None]) -> T:
    """Return the first true value of `condition`. It is polled slowly, because each call opens connections."""
    deadline = time.monotonic() + TIMEOUT
    while not (value := condition()):
        if time.monotonic() > deadline:
            raise TookTooLong(f"waited {TIMEOUT} s for {what}; see the nodes' logs")
        time.sleep(0.5)
    return value


class Node(OwnServer):
    """A server with a name, which stands for a machine. A subclass also inherits from its kind of server."""

    def __init__(self, name: str) -> None:
        super().__init__()
        self.name, self.port = name, next(PORTS)

    @property
    def is_running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def is_writable(self) -> bool:
        """Return whether a load balancer may send clients here."""
        raise NotImplementedError

    def execute(self, statement: str) -> Any:
        """Return the first row's last value, if there is one."""
        with self._engine.connect() as connection:
            result = connection.exec_driver_sql(statement)
            row = result.first() if result.returns_rows else None
            return row[-1] if row else None

    def ask(self, statement: str) -> Any:
        """Like `execute`, but return None after an error."""
        with suppress(sa.exc.DBAPIError):
            return self.execute(statement)
        return None

    @cached_property
    def _engine(self) -> sa.Engine:
        options = {"connect_timeout": 10}
        if self.scheme != "postgresql":
            options |= {"read_timeout": TIMEOUT, "ssl_disabled": True}
        url = sync_url(self.url)
        return sa.create_engine(url, poolclass=sa.NullPool, isolation_level="AUTOCOMMIT", connect_args=options)

    def kill(self) -> None:
        """Kill all of the node's processes at once, as when its machine fails."""
        frozen: set[psutil.Process] = set()
        while found := set(self.processes()) - frozen:  # a frozen process can't fork
            frozen |= found
            for process in found:
                with suppress(psutil.NoSuchProcess):
                    process.suspend()
        for process in frozen:
            with suppress(psutil.NoSuchProcess):
                process.kill()
        super().kill()

    def processes(self) -> list[psutil.Process]:
        if self.process and self.is_running:
            with suppress(psutil.NoSuchProcess):
                main = psutil.Process(self.process.pid)
                return [main, *main.children(recursive=True)]
        return []
