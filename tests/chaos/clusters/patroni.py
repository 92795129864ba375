"""Three PostgreSQL nodes under Patroni, with one etcd."""

import json
import subprocess
from contextlib import closing, suppress
from functools import cache
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from random import Random

import psutil

from chaos.clusters.cluster import Cluster
from chaos.clusters.node import PORTS, Node, wait_for
from support.own import CannotStart, OwnPostgres

SETTINGS = {
    "synchronous_mode": True,
    "synchronous_mode_strict": True,
    "ttl": 20,  # Patroni's minimum
    "loop_wait": 2,
    "retry_timeout": 8,
    "postgresql": {"use_pg_rewind": True, "parameters": {"max_connections": 200}},
}


@cache
def _programs() -> Path:
    done = subprocess.run(Path(__file__).parents[3] / ".ci" / "install-patroni", capture_output=True, text=True)
    if done.returncode:
        raise CannotStart(f"Patroni and etcd can't be installed. {done.stderr[-800:].strip()}")
    return Path(done.stdout.strip())


def _succeeds(port: int, path: str, body: dict[str, str] | None = None) -> bool:
    with suppress(OSError, HTTPException), closing(HTTPConnection("127.0.0.1", port, 60 if body else 5)) as connection:
        connection.request("POST" if body else "GET", path, json.dumps(body) if body else None)
        response = connection.getresponse()
        response.read()
        return response.status == 200
    return False


class Etcd(Node):
    scheme, superuser, database = "etcd", "", ""

    def install(self) -> None:
        """etcd creates its own folder."""

    def command(self) -> list[str]:
        return [
            str(_programs() / "etcd"),
            f"--data-dir={self.data}",
            f"--listen-client-urls=http://127.0.0.1:{self.port}",
            f"--advertise-client-urls=http://127.0.0.1:{self.port}",
            f"--listen-peer-urls=http://127.0.0.1:{next(PORTS)}",
        ]

    def is_writable(self) -> bool:
        return _succeeds(self.port, "/health")


class PatroniNode(Node, OwnPostgres):
    def configure(self, etcd: Etcd) -> None:
        self.api_port = next(PORTS)
        api, address = f"127.0.0.1:{self.api_port}", f"127.0.0.1:{self.port}"
        configuration = {
            "scope": "chaos",
            "name": self.name,
            "restapi": {"listen": api, "connect_address": api},
            "etcd3": {"host": f"127.0.0.1:{etcd.port}"},
            "bootstrap": {"dcs": SETTINGS, "initdb": [{"encoding": "UTF8"}, "no-locale", "no-sync"]},
            "postgresql": {
                "listen": address,
                "connect_address": address,
                "data_dir": str(self.data),
                "bin_dir": str(self.bin),
                "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "replicator"}},
                "pg_hba": ["host all,replication all 127.0.0.1/32 trust"],
                "basebackup": [{"checkpoint": "fast"}, "no-sync"],
                "remove_data_directory_on_rewind_failure": True,
                # With mmap, a killed server leaves nothing in /dev/shm.
                "parameters": {"fsync": "off", "unix_socket_directories": "", "dynamic_shared_memory_type": "mmap"},
            },
        }
        (self.folder / "patroni.yml").write_text(json.dumps(configuration))

    def install(self) -> None:
        """Patroni creates or copies the data."""

    def command(self) -> list[str]:
        return [str(_programs() / "patroni"), str(self.folder / "patroni.yml")]

    def is_writable(self) -> bool:
        return _succeeds(self.api_port, "/primary") and self.ask("SELECT NOT pg_is_in_recovery()") is True

    def processes(self) -> list[psutil.Process]:
        # Patroni detaches PostgreSQL, so its processes aren't children.
        ours = {"name": "postgres", "cwd": str(self.data)}
        return [*super().processes(), *(each for each in psutil.process_iter(list(ours)) if each.info == ours)]

    def kill(self) -> None:
        super().kill()
        # In a container without an init process, the server stays a zombie, and its lock file would look valid.
        (self.data / "postmaster.pid").unlink(missing_ok=True)


class Patroni(Cluster[PatroniNode]):
    node_class = PatroniNode

    def bootstrap(self) -> None:
        self._etcd = self.own(Etcd("etcd"))
        self._etcd.launch()
        wait_for("etcd", self._etcd.is_writable)
        for node in self.nodes:
            node.configure(self._etcd)
        self.primary.launch()

    def join(self, node: PatroniNode) -> bool:
        for each in self.nodes:  # the standbys can start at the same time
            each.launch()
        if node is self.primary:
            return self._synchronous_standby() is not None
        query = f"SELECT state FROM pg_stat_replication WHERE application_name = '{node.name}'"
        return self.primary.ask(query) == "streaming"

    def _synchronous_standby(self) -> PatroniNode | None:
        return next((node for node in self.others(self.primary) if _succeeds(node.api_port, "/synchronous")), None)

    def hand_over(self, old: PatroniNode, random: Random) -> None:
        def request() -> bool:
            new = wait_for("a synchronous standby", self._synchronous_standby)
            return _succeeds(old.api_port, "/switchover", {"leader": old.name, "candidate": new.name})

        wait_for("Patroni to accept the switchover", lambda: self.primary is not old or request())

    def quorum(self, primary: PatroniNode) -> list[Node]:
        return [self._etcd]
