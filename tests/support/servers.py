"""Finding a database server for the suite: a configured one, else a running local one, else a temporary one."""

import getpass
import os
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path

import sqlalchemy as sa
from sqlalchemy.engine import URL, make_url

from support import citus, own, session_defaults
from support.urls import plain, sync_url

NAMED = {
    "postgresql": "ROWLOCK_TEST_POSTGRES_URL",
    "mariadb": "ROWLOCK_TEST_MARIADB_URL",
    "mysql": "ROWLOCK_TEST_MYSQL_URL",
}
SOCKETS = ("/run/mysqld/mysqld.sock", "/var/run/mysqld/mysqld.sock", "/tmp/mysql.sock")


class NoServer(Exception):
    """No server of this kind is available. The message says what was tried."""


@dataclass
class Server:
    """A running server on which tests create databases. `url` names its maintenance database."""

    url: URL
    origin: str
    local: bool
    is_citus: bool = False
    engine: sa.Engine = field(init=False)
    emptied: list[str] = field(default_factory=list)  # PostgreSQL databases for the next test
    tables: list[str] = field(default_factory=list)  # cached DDL; see support/ready.py

    def __post_init__(self) -> None:
        # pool_pre_ping, because tests restart their servers.
        self.engine = sa.create_engine(
            sync_url(self.url), isolation_level="AUTOCOMMIT", pool_size=1, max_overflow=2, pool_pre_ping=True
        )

    @property
    def version(self) -> str:
        return ".".join(map(str, self.engine.dialect.server_version_info or "?"))

    def run(self, sql: str, **values: object) -> list[sa.Row]:
        """Run one statement on the suite's admin connection, outside the tests' databases."""
        with self.engine.connect() as connection:
            result = connection.execute(sa.text(sql), values)
            return list(result) if result.returns_rows else []

    def close(self) -> None:
        while self.emptied and self.is_citus:
            citus.drop_database(self.url, self.emptied.pop())
        while self.emptied:
            self.run(f"DROP DATABASE IF EXISTS {self.emptied.pop()} WITH (FORCE)")
        self.engine.dispose()


def find(dialect: str) -> Server:
    """Return a configured, local or throw-away server, in that order. Raises NoServer."""
    if named := os.environ.get(NAMED[dialect]):
        return _named(dialect, make_url(named))
    tried = []
    for url in _local_urls(dialect):
        failure = _refusal(dialect, url)
        if failure is None:
            return _tidied(Server(url, "a server that runs here", local=True))
        tried.append(f"{plain(url)}: {failure}")
    try:
        server = own_server(dialect)
    except own.CannotStart as failure:
        tried.append(str(failure))
        hint = f"Start one, or name one in {NAMED[dialect]}."
        raise NoServer(f"no {dialect} server. {hint} Tried: " + "; ".join(tried)) from failure
    return Server(server.url, "a throw-away server of the suite's own", local=True)


def _named(dialect: str, url: URL) -> Server:
    if failure := _refusal(dialect, url):
        raise NoServer(f"{NAMED[dialect]} names {url!r}, which can't be used: {failure}")
    return Server(url, f"named by {NAMED[dialect]}", local=False)


def _local_urls(dialect: str) -> Iterator[URL]:
    if dialect in own.BINARIES and os.environ.get(own.BINARIES[dialect]):  # that version is to be tested
        return
    if dialect == "postgresql":
        for user in dict.fromkeys(("postgres", getpass.getuser())):
            for database in ("test", "postgres"):
                yield URL.create("postgresql", user, host="127.0.0.1", port=5432, database=database)
        return
    if session_defaults.ZONE or session_defaults.SQL_MODE:  # they are global, and this server isn't ours
        return
    for socket in SOCKETS:
        if Path(socket).exists():
            yield URL.create(dialect, "root", host="localhost", database="test", query={"unix_socket": socket})
    yield URL.create(dialect, "root", host="127.0.0.1", port=3306, database="test")


def _refusal(dialect: str, url: URL) -> str | None:
    """Return why this URL can't be used, or None if it can."""
    timeout = {"connect_timeout": 3}
    engine = sa.create_engine(sync_url(url), poolclass=sa.NullPool, connect_args=timeout)
    try:
        with engine.connect() as connection:
            connection.execute(sa.text("SELECT 1"))
    except (sa.exc.SQLAlchemyError, OSError) as failure:
        return str(getattr(failure, "orig", failure)).strip().splitlines()[0]
    found = "mariadb" if getattr(engine.dialect, "is_mariadb", False) else engine.name
    return None if found == dialect else f"it is a {found} server"


def _tidied(server: Server) -> Server:
    """Drop the databases that killed test runs left behind."""
    if server.url.get_backend_name() == "postgresql":
        names = [row[0] for row in server.run(r"SELECT datname FROM pg_database WHERE datname LIKE 'rl\_%'")]
    else:
        names = [
            row[0]
            for row in server.run(r"SELECT schema_name FROM information_schema.schemata WHERE schema_name LIKE 'rl\_%'")
        ]
    for name in names:
        made_by = re.fullmatch(r"rl_(\d+)_[0-9a-f]+", name)
        if made_by and not _runs(int(made_by[1])):
            server.run(f"DROP DATABASE IF EXISTS {name}")
    return server


def _runs(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        pass
    return True


@cache
def own_server(dialect: str) -> own.OwnServer:
    """A throw-away server that tests may stop, restart and kill; started once. Raises own.CannotStart."""
    return {"postgresql": own.OwnPostgres, "mariadb": own.OwnMariaDB, "mysql": own.OwnMySQL}[dialect]().start()
