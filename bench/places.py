"""Where the bench works: a SQLite file, and a database of its own on each server that is there."""

import atexit
import os
import shutil
import socket
import subprocess
import tempfile
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import sqlalchemy as sa
from sqlalchemy.engine import make_url

NAME = f"rowlock_bench_{os.getpid()}"
DEFAULTS = {
    "postgresql": os.environ.get("ROWLOCK_TEST_POSTGRES_URL", "postgresql://postgres@127.0.0.1:5432/postgres"),
    "mariadb": os.environ.get(
        "ROWLOCK_TEST_MARIADB_URL", "mariadb://root@localhost/test?unix_socket=/run/mysqld/mysqld.sock"
    ),
    "mysql": os.environ.get("ROWLOCK_TEST_MYSQL_URL", ""),
}
DRIVERS = {
    "postgresql": "postgresql+psycopg",
    "mariadb": "mariadb+pymysql",
    "mysql": "mysql+pymysql",
    "sqlite": "sqlite+pysqlite",
}


@dataclass(frozen=True)
class Place:
    """One database. `url` is what a user writes."""

    kind: str
    url: str

    def engine(self) -> sa.Engine:
        return sa.create_engine(make_url(self.url).set(drivername=DRIVERS[self.kind]), isolation_level="AUTOCOMMIT")

    def execute(self, *statements: str) -> None:
        engine = self.engine()
        with engine.connect() as conn:
            for statement in statements:
                conn.exec_driver_sql(statement)
        engine.dispose()


@contextmanager
def place(kind: str, suffix: str = "", server_url: str | None = None) -> Generator[Place]:
    """An empty database of this kind, gone afterwards. Raises what the driver raises if there is none.

    `suffix` tells it from another one that is there at the same time. `server_url` replaces the usual server.
    """
    if kind == "sqlite":
        folder = Path(tempfile.mkdtemp(prefix="rowlock-bench-"))
        try:
            yield Place(kind, f"sqlite:///{folder}/jobs.db")
        finally:
            shutil.rmtree(folder, ignore_errors=True)
        return
    if kind == "redis":
        with _redis() as url:
            yield Place(kind, url)
        return
    if not (server_url := server_url or DEFAULTS[kind]):
        raise ConnectionError(f"ROWLOCK_TEST_{kind.upper()}_URL isn't set")
    name = NAME + suffix
    server = Place(kind, server_url)
    server.execute(f"DROP DATABASE IF EXISTS {name}", f"CREATE DATABASE {name}")
    url = make_url(server_url).set(database=name).render_as_string(hide_password=False)
    try:
        yield Place(kind, url)
    finally:
        server.execute(f"DROP DATABASE IF EXISTS {name}" + (" WITH (FORCE)" if kind == "postgresql" else ""))


def persistent_place(kind: str, name: str) -> Place:
    """Return the database `name`, and create it if it is missing. SQLite's file is in the current directory."""
    if kind == "sqlite":
        return Place(kind, f"sqlite:///{Path(name).resolve()}.db")
    engine = Place(kind, DEFAULTS[kind]).engine()
    with engine.connect() as conn:
        databases = "SELECT datname FROM pg_database" if kind == "postgresql" else "SHOW DATABASES"
        if name not in conn.exec_driver_sql(databases).scalars().all():
            conn.exec_driver_sql(f"CREATE DATABASE {name}")
    engine.dispose()
    return Place(kind, make_url(DEFAULTS[kind]).set(database=name).render_as_string(hide_password=False))


@contextmanager
def _redis() -> Generator[str]:
    """Start a private Redis without persistence. A server that is already running is never touched."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    with (
        tempfile.TemporaryDirectory() as folder,
        subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE, text=True) as server,
    ):
        try:
            if not any("ready to accept connections" in line.lower() for line in server.stdout or ()):
                raise ConnectionError("redis-server didn't start")
            yield f"redis://127.0.0.1:{port}/0"
        finally:
            server.kill()


def statements_so_far(place: Place) -> int | None:
    """Return the server's count of statements, or None if it has none.

    PostgreSQL counts this database's transactions, a little late. MySQL and MariaDB count for the whole server.
    """
    if place.kind not in DEFAULTS:
        return None
    query = "SHOW GLOBAL STATUS LIKE 'Questions'"
    if place.kind == "postgresql":
        name = make_url(place.url).database
        query = f"SELECT xact_commit + xact_rollback FROM pg_stat_database WHERE datname = '{name}'"
    with _counter(place.kind).connect() as conn:
        return int(conn.exec_driver_sql(query).one()[-1])


@cache
def _counter(kind: str) -> sa.Engine:
    """Return an engine that stays connected, because a new connection's statements would be counted."""
    engine = Place(kind, DEFAULTS[kind]).engine()
    atexit.register(engine.dispose)
    return engine


def settle_down(place: Place) -> None:
    """Fresh statistics and no pending writes, so that a run does not pay for the fill before it."""
    if place.kind == "postgresql":
        place.execute("VACUUM (ANALYZE)", "CHECKPOINT")
    elif place.kind == "sqlite":
        place.execute("PRAGMA wal_checkpoint(TRUNCATE)")
