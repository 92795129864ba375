"""Three MySQL nodes with group replication in single-primary mode."""

import shutil
import uuid
from random import Random

from chaos.clusters.cluster import Cluster
from chaos.clusters.node import PORTS, Node, wait_for
from support.own import OwnMySQL

GROUP = uuid.uuid4()
START = "START GROUP_REPLICATION USER = 'root'"


class Member(Node, OwnMySQL):
    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.address = self.seeds = f"127.0.0.1:{next(PORTS)}"

    def command(self) -> list[str]:
        return [
            *(option for option in super().command() if option != "--skip-log-bin"),
            f"--server-id={self.port}",
            "--report-host=127.0.0.1",
            "--performance-schema=ON",
            "--gtid-mode=ON",
            "--enforce-gtid-consistency=ON",
            "--innodb-flush-log-at-trx-commit=1",
            "--sync-binlog=1",
            "--super-read-only=ON",  # until it has joined the group
            "--plugin-load-add=group_replication.so",
            f"--group-replication-group-name={GROUP}",
            f"--group-replication-local-address={self.address}",
            f"--group-replication-group-seeds={self.seeds}",
            "--group-replication-ip-allowlist=127.0.0.1",
            "--group-replication-start-on-boot=OFF",
            "--group-replication-autorejoin-tries=0",  # `join` retries without a pause of five minutes
            "--group-replication-recovery-reconnect-interval=2",
            "--group-replication-consistency=BEFORE_ON_PRIMARY_FAILOVER",
            "--group-replication-unreachable-majority-timeout=5",
            "--group-replication-exit-state-action=READ_ONLY",
        ]

    def state(self) -> str | None:
        members = "performance_schema.replication_group_members"
        return self.ask(f"SELECT COALESCE(MAX(member_state), 'OFFLINE') FROM {members} WHERE member_id = @@server_uuid")

    def is_writable(self) -> bool:
        return self.ask("SELECT @@super_read_only") == 0


class GroupReplication(Cluster[Member]):
    node_class = Member

    def bootstrap(self) -> None:
        first = self.primary
        first.install()
        for node in self.others(first):
            shutil.copytree(first.data, node.data, ignore=shutil.ignore_patterns("auto.cnf"))  # the server's UUID
        for node in self.nodes:
            node.seeds = ",".join(other.address for other in self.others(node))
            node.launch()
        wait_for("the first node", first.state)
        first.execute("SET GLOBAL group_replication_bootstrap_group = ON")
        first.execute(START)
        first.execute("SET GLOBAL group_replication_bootstrap_group = OFF")

    def join(self, node: Member) -> bool:
        node.launch()
        state = node.state()
        if state == "ERROR":
            node.ask("STOP GROUP_REPLICATION")
        elif state == "OFFLINE":
            node.ask(START)
        return state == "ONLINE"

    def hand_over(self, old: Member, random: Random) -> None:
        new = random.choice(self.others(old)).execute("SELECT @@server_uuid")
        request = f"SELECT group_replication_set_as_primary('{new}', 10)"
        wait_for("the group to accept the switch", lambda: self.primary is not old or old.ask(request))
