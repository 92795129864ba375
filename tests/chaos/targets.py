"""The databases that a run can use. To add one, subclass `Target` and name it in `TARGETS`."""

import secrets
import sqlite3
import tempfile
import time
from collections.abc import Mapping
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from random import Random
from typing import Any

import sqlalchemy as sa
from sqlalchemy.engine import URL, make_url

from chaos.config import SERVER_ZONE
from chaos.faults import Fault
from rowlock import RowlockError
from rowlock.testing.servers import engine_for
from support import own
from support.disk import CannotMount, RamDisk
from support.proxy import LOOPBACK, Proxy

TARGETS = {
    "sqlite": "chaos.targets:SQLite",
    "postgresql": "chaos.targets:PostgreSQL",
    "mariadb": "chaos.targets:MariaDB",
    "mysql": "chaos.targets:MySQL",
    "citus": "chaos.citus:Citus",
    "patroni": "chaos.clusters.patroni:Patroni",
    "galera": "chaos.clusters.galera:Galera",
    "group-replication": "chaos.clusters.group_replication:GroupReplication",
}
"""The values of `--target`, and their classes, which take no arguments."""
CONNECTIONS = 85
"""How many connections a server must have free for a run."""


class Target:
    """A database for one run, and the faults that it offers."""

    settings: Mapping[str, Any] = {}
    """Additions to Rowlock's `database.default` settings, such as `{"writers": "one"}`."""
    claim_forms = ("lease", "row_lock", "advisory_lock")
    """The claim forms of queue tables that work here."""
    proxied = True
    """Whether clients connect through proxies that inject network faults. They need a URL with one host."""
    pause = 14.0
    """The mean number of seconds between two of this target's faults."""
    client_pause_factor = 1
    """Multiplies the pauses between the faults of a server's clients: its workers and their network."""

    def start(self, cleanup: ExitStack, logs: Path) -> URL:
        """Start the servers, and return the URL of an empty database. It must stay valid after every fault.

        Register with `cleanup` whatever stops and removes them. Server logs belong in the folder `logs`.
        Raises `own.CannotStart`.
        """
        raise NotImplementedError

    def after_migration(self) -> None:
        """Finish the setup, now that all tables exist."""

    def prepare_application(self, engine: sa.Engine) -> None:
        """Set up the engine of the application's own transactions, as the guide for this target advises."""

    def faults(self) -> dict[str, Fault]:
        """Return this target's faults by name. They run one at a time, and return when the database works again."""
        return {}

    def omissions(self) -> list[str]:
        """Return a sentence for each kind of fault that this run can't have."""
        return []


def create_engine(url: URL | str, **options: Any) -> sa.Engine:
    """Return an engine for the run's own statements. It understands the same URLs as Rowlock."""
    return engine_for(make_url(url), pool_pre_ping=True, **options)


class _OnRamDisk(Target):
    """A database whose files are on a disk that can be filled, if this user can mount one."""

    _disk: RamDisk | None = None
    _why_no_disk = ""

    def _mount(self, folder: Path, cleanup: ExitStack) -> None:
        try:
            self._disk = RamDisk(folder, megabytes=8192)
        except CannotMount as error:
            self._why_no_disk = str(error)
        else:
            cleanup.callback(self._disk.unmount)

    def faults(self) -> dict[str, Fault]:
        return {"disk-full": self._fill} if self._disk else {}

    def omissions(self) -> list[str]:
        return [] if self._disk else [f"No full disk: {self._why_no_disk}"]

    def _fill(self, random: Random) -> str:
        assert self._disk
        self._disk.fill()
        time.sleep(random.uniform(2, 4))
        self._disk.free()
        return "no space left on the database's disk"


class SQLite(_OnRamDisk):
    """A new file, on a RAM disk or in a new folder below `parent`."""

    claim_forms = ("lease", "advisory_lock")
    proxied = False

    def __init__(self, parent: Path | None = None) -> None:
        self._parent = parent

    def start(self, cleanup: ExitStack, logs: Path) -> URL:
        if self._parent and not self._parent.is_dir():
            raise own.CannotStart(f"the folder {self._parent} doesn't exist")
        folder = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="rowlock_chaos_", dir=self._parent)))
        self._path = folder / "data" / "chaos.db"
        if self._parent:
            self._why_no_disk = "the disk is yours."
        else:
            self._mount(self._path.parent, cleanup)
        self._path.parent.mkdir(exist_ok=True)
        return URL.create("sqlite", database=str(self._path))

    def faults(self) -> dict[str, Fault]:
        return {"database-locked": self._lock, **super().faults()}

    def omissions(self) -> list[str]:
        return ["No server crashes, network faults or clock skew: SQLite runs in the workers.", *super().omissions()]

    def _lock(self, random: Random) -> str | None:
        with closing(sqlite3.connect(self._path, isolation_level=None)) as connection:
            try:
                connection.execute("BEGIN IMMEDIATE")
            except sqlite3.OperationalError:  # a paused worker has the lock
                return None
            time.sleep(random.uniform(0.5, 3))
        return "another program holds the write lock"


class _OwnServer(_OnRamDisk):
    """A server that the run starts, crashes and removes."""

    server_class: type[own.OwnServer]

    def start(self, cleanup: ExitStack, logs: Path) -> URL:
        self._server = server = self.server_class()
        server.zone = SERVER_ZONE
        cleanup.callback(server.remove)
        self._mount(server.data, cleanup)
        cleanup.callback(lambda: (logs / "server.log").write_text(server.log()))
        server.install()
        return server.start().url

    def faults(self) -> dict[str, Fault]:
        return {"database-crash": self._crash, **super().faults()}

    def _crash(self, random: Random) -> str:
        self._server.crash()
        time.sleep(random.uniform(0, 1.5))
        self._restart()
        return "SIGKILL, then crash recovery"

    def _restart(self) -> None:
        for _ in range(10):  # a process that is still exiting can hold the port or the shared memory
            with suppress(own.CannotStart):
                self._server.start()
                return
            time.sleep(1)
        self._server.start()

    def _fill(self, random: Random) -> str:
        detail = super()._fill(random)
        time.sleep(1)
        try:
            create_engine(self._server.url, poolclass=sa.NullPool).connect().close()
        except sa.exc.DBAPIError:  # a server that can't write its log shuts down
            self._crash(random)
            return f"{detail}; the server had to be restarted"
        return detail


class PostgreSQL(_OwnServer):
    server_class = own.OwnPostgres


class MariaDB(_OwnServer):
    server_class = own.OwnMariaDB


class MySQL(_OwnServer):
    server_class = own.OwnMySQL


class ExternalServer(Target):
    """Somebody's server. The run creates a database there, works only in that, and drops it."""

    def __init__(self, url: URL) -> None:
        self._is_postgresql = url.get_backend_name() == "postgresql"
        self._url = url.set(port=url.port or (5432 if self._is_postgresql else 3306))

    def start(self, cleanup: ExitStack, logs: Path) -> URL:
        name = f"rowlock_chaos_{secrets.token_hex(4)}"
        try:
            if (free := self._free_connections()) < CONNECTIONS:
                raise own.CannotStart(
                    f"{self._url.host} has {free} free connections, and a run needs up to {CONNECTIONS}. "
                    f"Use a server with a higher max_connections"
                )
            _execute(self._url, f"CREATE DATABASE {name}")
        except (sa.exc.DBAPIError, RowlockError) as error:
            reason = str(getattr(error, "orig", error)).strip()
            raise own.CannotStart(
                f"can't create a database for the run on {self._url.host}: {reason}\n"
                f"Check the URL. Its user must be allowed to create databases"
            ) from None
        cleanup.callback(_execute, self._url, f"DROP DATABASE {name}{' WITH (FORCE)' if self._is_postgresql else ''}")
        self.proxied = self._works_through_proxy()
        # These options would override the database in the URL's path.
        return self._url.set(database=name).difference_update_query(["dbname", "database", "db"])

    def omissions(self) -> list[str]:
        network = [] if self.proxied else ["No network faults: this URL can't be used safely through a local proxy."]
        return ["No database crashes and no full disk: the server is yours.", *network]

    def _free_connections(self) -> int:
        if self._is_postgresql:
            query = "SELECT current_setting('max_connections')::int - sum(numbackends) AS free FROM pg_stat_database"
            return _execute(self._url, query).free
        used = _execute(self._url, "SHOW GLOBAL STATUS LIKE 'Threads_connected'").Value
        return _execute(self._url, "SELECT @@max_connections AS allowed").allowed - int(used)

    def _works_through_proxy(self) -> bool:
        url = self._url
        # The proxy turns off MySQL's optional TLS, which is only acceptable on this machine.
        downgrades = not self._is_postgresql and "ssl" not in " ".join(url.query)
        if not url.host or "host" in url.query or (downgrades and url.host not in LOOPBACK):
            return False
        with Proxy(url) as proxy:
            try:
                _execute(proxy.url, "SELECT 1")
            except sa.exc.DBAPIError:  # for example, the certificate is for another host name
                return False
        return True


def _execute(url: URL | str, statement: str) -> Any:
    with create_engine(url, poolclass=sa.NullPool, isolation_level="AUTOCOMMIT").connect() as connection:
        result = connection.exec_driver_sql(statement)
        return result.one() if result.returns_rows else None


def from_url(text: str) -> Target:
    """Return the target for a user's URL. Raises `own.CannotStart`."""
    try:
        url = make_url(text)
    except sa.exc.ArgumentError, ValueError:
        raise own.CannotStart("the URL can't be parsed. Write it as postgresql://user:password@host/database") from None
    match url.get_backend_name():
        case "sqlite":
            return SQLite(Path(url.database or "chaos.db").absolute().parent)
        case "postgres" | "postgresql":
            return ExternalServer(url.set(drivername="postgresql"))
        case "mysql" | "mariadb":
            return ExternalServer(url)
        case other:
            raise own.CannotStart(f"{other} isn't supported. Use a postgresql, mysql, mariadb or sqlite URL")
