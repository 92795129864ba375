"""Three MariaDB nodes in a Galera cluster. All accept writes, and the primary is the one that the router chose."""

import shutil
from pathlib import Path
from random import Random

from chaos.clusters.cluster import Cluster
from chaos.clusters.node import PORTS, Node
from support.own import CannotStart, OwnMariaDB

PROVIDER = Path("/usr/lib/galera/libgalera_smm.so")


class GaleraNode(Node, OwnMariaDB):
    has_binary_log = True

    def __init__(self, name: str) -> None:
        if not (PROVIDER.exists() and shutil.which("rsync")):
            raise CannotStart("Galera is missing: apt-get install mariadb-server galera-4 rsync")
        super().__init__(name)
        self.address = f"127.0.0.1:{next(PORTS)}"
        self.peers: list[GaleraNode] = []
        """The nodes to join, with the preferred donor first. Without any, this node creates a cluster."""

    def install(self) -> None:
        if self.peers:  # the donor sends the data
            self._run("mkdir", self.data)
        else:
            super().install()

    def command(self) -> list[str]:
        provider = f"gmcast.listen_addr=tcp://{self.address};ist.recv_addr=127.0.0.1:{next(PORTS)};gcache.size=64M"
        return [
            *super().command(),
            "--max-connections=300",
            "--binlog-format=ROW",
            "--log-bin=binlog" if self.has_binary_log else "--skip-log-bin",
            "--innodb-autoinc-lock-mode=2",
            "--innodb-flush-log-at-trx-commit=1",
            "--innodb-log-file-size=32M",
            "--wsrep-on=ON",
            "--wsrep-sync-wait=7",
            f"--wsrep-provider={PROVIDER}",
            f"--wsrep-provider-options={provider}",
            f"--wsrep-node-name={self.name}",
            f"--wsrep-node-address={self.address}",
            f"--wsrep-cluster-address=gcomm://{','.join(peer.address for peer in self.peers)}",
            f"--wsrep-sst-donor={','.join(peer.name for peer in self.peers)}",
            f"--wsrep-sst-receive-address=127.0.0.1:{next(PORTS)}",
        ]

    def is_writable(self) -> bool:
        return self.ask("SHOW STATUS LIKE 'wsrep_ready'") == "ON"


class Galera(Cluster[GaleraNode]):
    node_class = GaleraNode
    settings = {"writers": "one"}
    router_disconnects = True  # a former primary still accepts writes

    def bootstrap(self) -> None:
        self.primary.launch()

    def join(self, node: GaleraNode) -> bool:
        # A donor blocks writes during the transfer, so the primary is the last choice.
        node.peers = sorted(self.others(node), key=lambda peer: peer is self.primary)
        node.launch()
        return node.ask("SHOW STATUS LIKE 'wsrep_local_state_comment'") == "Synced"

    def hand_over(self, old: GaleraNode, random: Random) -> None:
        old.stop()  # as in a rolling restart
