"""Database servers for test cases that ask for one. Each case gets a new database."""

import getpass
import os
import secrets
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from functools import lru_cache
from pathlib import Path
from typing import Any

from sqlalchemy import Engine, NullPool, text
from sqlalchemy.engine import URL
from sqlalchemy.exc import SQLAlchemyError

from rowlock.errors import ArgumentError, KitError, MissingDriver
from rowlock.model.messages.masking import masked_url
from rowlock.store.connections.engines import plain_engine
from rowlock.store.connections.targets import url_of
from rowlock.store.sql_context import SqlContext
from rowlock.testing import run_end

VARIABLES = {
    "postgresql": "ROWLOCK_TEST_POSTGRES_URL",
    "mariadb": "ROWLOCK_TEST_MARIADB_URL",
    "mysql": "ROWLOCK_TEST_MYSQL_URL",
}
MYSQL_SOCKETS = ("/run/mysqld/mysqld.sock", "/var/run/mysqld/mysqld.sock", "/tmp/mysql.sock")  # noqa: S108 - default socket paths
CONNECT_TIMEOUT_S = 3


class NoServerError(KitError):
    """There is no server of this kind. The message says what was tried."""


@contextmanager
def new_database(kind: str) -> Generator[URL]:
    """Create an empty database, and drop it at the end. Raises `NoServerError` or `ArgumentError`."""
    server = server_of(kind)
    name = f"rowlock_case_{os.getpid()}_{secrets.token_hex(4)}"
    encoding = "TEMPLATE template0 ENCODING 'UTF8'" if kind == "postgresql" else "CHARACTER SET utf8mb4"
    _execute(server, f"CREATE DATABASE {name} {encoding}")
    try:
        yield server.set(database=name)
    finally:
        run_end.forget(name)
        _execute(server, f"DROP DATABASE {name}{' WITH (FORCE)' if kind == 'postgresql' else ''}")


def server_of(kind: str) -> URL:
    """Return the server that the environment names, or else one that runs on this machine. Raises `NoServerError`."""
    if kind not in VARIABLES:
        raise ArgumentError(f"There is no kind of server named {kind!r}. Use one of {', '.join(VARIABLES)}.")
    url_or_error = _find_server(kind, os.environ.get(VARIABLES[kind]))
    if isinstance(url_or_error, URL):
        return url_or_error
    raise NoServerError(url_or_error)


@lru_cache  # cached, because probing an unreachable server takes seconds
def _find_server(kind: str, env_url: str | None) -> URL | str:
    """Return the server's URL, or an error message that lists what was tried."""
    if env_url:
        refusal = _refusal(url := url_of(env_url, kind))
        return (
            url if refusal is None else f"{VARIABLES[kind]} is {masked_url(env_url)}, which does not answer: {refusal}"
        )
    tried: list[str] = []
    for url in _local_urls(kind):
        if (refusal := _refusal(url, real_mysql=kind == "mysql")) is None:
            return url
        tried.append(f"{url!r}: {refusal}")
    return (
        f"No {kind} server was found. Start one, or set {VARIABLES[kind]} to its URL. Rowlock tried {'; '.join(tried)}"
    )


def _local_urls(kind: str) -> Iterator[URL]:
    if kind == "postgresql":
        for user in dict.fromkeys(("postgres", getpass.getuser())):
            for database in ("postgres", "test"):
                yield URL.create("postgresql", user, host="127.0.0.1", port=5432, database=database)
        return
    for socket in MYSQL_SOCKETS:
        if Path(socket).exists():
            yield URL.create(kind, "root", host="localhost", query={"unix_socket": socket})
    yield URL.create(kind, "root", host="127.0.0.1", port=3306)


def engine_for(url: URL, **options: Any) -> Engine:
    """Create a sync engine that reads the URL as `App` does. `options` go to `create_engine`."""
    return plain_engine(SqlContext("test", url), url, **options)


def _unpooled_engine(url: URL) -> Engine:
    return engine_for(url.update_query_dict({"connect_timeout": str(CONNECT_TIMEOUT_S)}), poolclass=NullPool)


def _execute(server: URL, statement: str) -> None:
    with _unpooled_engine(server).execution_options(isolation_level="AUTOCOMMIT").connect() as conn:
        conn.execute(text(statement))


def _refusal(url: URL, *, real_mysql: bool = False) -> str | None:
    """Return why this server can't be used, or None if it can."""
    try:
        with _unpooled_engine(url).connect() as conn:
            version = str(conn.scalar(text("SELECT version()")))
    except (SQLAlchemyError, OSError, ValueError, MissingDriver) as error:
        return str(getattr(error, "orig", error)).strip().partition("\n")[0]
    # MySQL and MariaDB use the same default addresses, and a test that passes on MariaDB proves nothing about MySQL.
    return "it is a MariaDB server" if real_mysql and "MariaDB" in version else None
