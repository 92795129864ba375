"""The faults of a cluster, and the health check that follows its primary."""

import threading
import time
from contextlib import ExitStack
from pathlib import Path
from random import Random

from sqlalchemy.engine import URL

from chaos.clusters.node import Node, wait_for
from chaos.clusters.router import Router
from chaos.faults import Fault
from chaos.targets import Target
from support.own import CannotStart
from support.waiting import TookTooLong


class Cluster[N: Node](Target):
    """Three nodes behind a router. Each fault starts and ends with all nodes in sync."""

    node_class: type[N]
    pause = 15.0
    client_pause_factor = 8  # most workers should live through a whole fail-over
    router_disconnects = False
    """Whether the router closes the connections to a former primary. If not, clients must leave it by themselves."""

    # --- implemented by subclasses ---

    def bootstrap(self) -> None:
        """Create the cluster, with its first node as the primary."""
        raise NotImplementedError

    def join(self, node: N) -> bool:
        """Take the next step that brings a node into the cluster. Return whether it is in sync."""
        raise NotImplementedError

    def hand_over(self, old: N, random: Random) -> None:
        """Start a planned change of the primary."""
        raise NotImplementedError

    def quorum(self, primary: N) -> list[Node]:
        """Return the servers without which the primary must stop accepting writes."""
        return [*self.others(primary)]

    # --- setup ---

    def start(self, cleanup: ExitStack, logs: Path) -> URL:
        self._cleanup, self._logs = cleanup, logs
        self.nodes = [self.own(self.node_class(f"node{number}")) for number in (1, 2, 3)]
        self.primary = self.nodes[0]
        try:
            self.bootstrap()
            wait_for("the first node", self.primary.is_writable)
            self._repair()
        except TookTooLong as error:
            raise CannotStart(f"{error} in {logs}") from None
        self._router = Router(self.primary.url, cleanup, disconnects=self.router_disconnects)
        stop = threading.Event()
        health_check = threading.Thread(target=self._follow_primary, args=(stop,), name="health check", daemon=True)
        health_check.start()
        cleanup.callback(health_check.join, 30)
        cleanup.callback(stop.set)
        return self._router.url

    def own[AnyNode: Node](self, node: AnyNode) -> AnyNode:
        """Save the node's log and remove the node when the run ends."""
        self._cleanup.callback(node.remove)
        self._cleanup.callback(lambda: (self._logs / f"{node.name}.log").write_text(node.log()))
        return node

    def others(self, node: N) -> list[N]:
        return [each for each in self.nodes if each is not node]

    def _follow_primary(self, stop: threading.Event) -> None:
        while not stop.wait(0.5):
            candidates = (self.primary, *self.others(self.primary))
            found = next((node for node in candidates if node.is_writable()), self.primary)
            if found is not self.primary:
                self._router.route(found.url)
                self.primary = found

    def _repair(self) -> None:
        wait_for("all nodes to be in sync", lambda: all(map(self.join, self.nodes)) and self.primary.is_writable())

    # --- faults ---

    def faults(self) -> dict[str, Fault]:
        return {"primary-killed": self._kill, "planned-switch": self._switch, "quorum-lost": self._lose_quorum}

    def omissions(self) -> list[str]:
        return ["No full disk on a cluster."]

    def _kill(self, random: Random) -> str:
        self._repair()
        old, start = self.primary, time.monotonic()
        old.kill()
        return self._finish_failover(old, start)

    def _switch(self, random: Random) -> str:
        self._repair()
        old, start = self.primary, time.monotonic()
        self.hand_over(old, random)
        return self._finish_failover(old, start)

    def _finish_failover(self, old: N, start: float) -> str:
        wait_for("a new primary", lambda: self.primary is not old)
        detail = f"{self.primary.name} replaced {old.name} after {time.monotonic() - start:.0f} s"
        self._repair()
        return detail

    def _lose_quorum(self, random: Random) -> str:
        self._repair()
        old = self.primary
        with ExitStack() as frozen:
            for node in self.quorum(old):
                node.pause()
                frozen.callback(node.resume)
            wait_for("the primary to stop accepting writes", lambda: not old.is_writable())
            time.sleep(random.uniform(2, 5))
        wait_for("a primary", lambda: self.primary.is_writable())  # noqa: PLW0108 - the primary changes
        self._repair()
        return f"{old.name} stopped accepting writes; then {self.primary.name} was the primary"
