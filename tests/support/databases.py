"""A separate database for each test, with queries for its sessions and locks.

PostgreSQL databases are emptied and reused (6 ms), because creating and dropping one takes 90 ms.
"""

import os
import re
import secrets
import sqlite3
from collections.abc import Collection
from contextlib import AbstractContextManager
from functools import cached_property
from pathlib import Path

import sqlalchemy as sa
from sqlalchemy.engine import URL

from support import busy, citus, session_defaults
from support.servers import Server
from support.urls import async_url, plain, sync_url
from support.waiting import wait_until


def new_name() -> str:
    return f"rl_{os.getpid()}_{secrets.token_hex(4)}"


class Database:
    """One test's database. `url` is what a user would write, and the suite's engines use the other URLs."""

    dialect: str
    is_migrated = False
    """Whether a fixture has migrated the database in this test."""
    prepared_tables: frozenset[str] = frozenset()
    """The tables that support/reuse.py provided, until the test accepts or drops them; see support/ready.py."""

    def __init__(self, url: URL, server: Server | None = None) -> None:
        self.parsed = url
        self.server = server
        self.url = plain(url)

    def __repr__(self) -> str:
        return f"<{self.url}>"

    @property
    def sync_url(self) -> URL:
        return sync_url(self.parsed)

    @property
    def async_url(self) -> URL:
        return async_url(self.parsed)

    def sessions(self) -> list[str]:
        """Describe each open session of this database in one line."""
        raise NotImplementedError

    def waiting(self) -> int:
        """Return the number of sessions that are waiting for a lock."""
        raise NotImplementedError

    @cached_property
    def _engine(self) -> sa.Engine:
        return sa.create_engine(self.sync_url, poolclass=sa.NullPool)

    def connect(self) -> AbstractContextManager[sa.Connection]:
        """Open a connection that commits and closes at the end of the block."""
        return self._engine.begin()

    def table_names(self, conn: sa.Connection) -> frozenset[str]:
        """Return the names of the tables in the default schema."""
        return frozenset(sa.inspect(conn).get_table_names())

    def drop_tables(self, conn: sa.Connection, names: Collection[str]) -> None:
        if names:
            quoted = ", ".join(map(conn.dialect.identifier_preparer.quote_identifier, names))
            conn.exec_driver_sql(f"DROP TABLE {quoted} CASCADE")

    def disconnect(self) -> None:
        """Terminate the database's sessions, and wait until they are gone."""
        raise NotImplementedError

    def reset_sessions(self) -> None:
        """Terminate the database's sessions, and undo the defaults that a test has set for new ones."""
        self.disconnect()

    def clear(self) -> None:
        """Terminate the database's sessions and release it."""


class SQLite(Database):
    dialect = "sqlite"

    def __init__(self, path: Path) -> None:
        super().__init__(URL.create("sqlite", database=str(path)))
        self.path = path

    def waiting(self) -> int:
        return busy.waiting_on(self.path)

    def sessions(self) -> list[str]:
        descriptors = Path("/proc/self/fd")
        if not descriptors.exists():  # on macOS, only the write lock can be observed
            return []
        targets = [target for fd in descriptors.iterdir() if (target := _target(fd)).startswith(str(self.path))]
        # A worker's lock file is no session. If the worker stops with jobs left, it stays locked until the exit (K9).
        return [f"open file {target}" for target in targets if "-rowlock-worker-" not in target]

    def locked(self) -> bool:
        """Return whether any connection holds the write lock."""
        connection = sqlite3.connect(self.path, timeout=0, isolation_level=None)
        try:
            connection.execute("BEGIN IMMEDIATE")
            connection.execute("ROLLBACK")
        except sqlite3.OperationalError:
            return True
        finally:
            connection.close()
        return False


def _target(fd: Path) -> str:
    try:
        return str(fd.readlink())
    except OSError:
        return ""


class PostgreSQL(Database):
    dialect = "postgresql"
    server: Server

    @classmethod
    def make(cls, server: Server) -> PostgreSQL:
        if server.emptied:
            return cls(server.url.set(database=server.emptied.pop()), server)
        name = new_name()
        server.run(f"CREATE DATABASE {name} TEMPLATE template0 ENCODING 'UTF8'")
        made = cls(server.url.set(database=name), server)
        made._set_chosen_zone()
        return made

    def _set_chosen_zone(self) -> None:
        if session_defaults.ZONE:
            self.server.run(f"ALTER DATABASE {self.parsed.database} SET timezone = '{session_defaults.ZONE}'")

    def sessions(self) -> list[str]:
        rows = self.server.run(
            "SELECT pid, application_name, state, query FROM pg_stat_activity"
            " WHERE datname = :name AND backend_type = 'client backend'",
            name=self.parsed.database,
        )
        return [f"session {pid} {application} {state}: {query[:200]}" for pid, application, state, query in rows]

    def waiting(self) -> int:
        rows = self.server.run(
            "SELECT count(*) FROM pg_stat_activity WHERE datname = :name AND wait_event_type = 'Lock'",
            name=self.parsed.database,
        )
        return rows[0][0]

    def disconnect(self) -> None:
        terminate = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = :name"
        wait_until(lambda: not self.server.run(terminate, name=self.parsed.database))

    def reset_sessions(self) -> None:
        self.disconnect()
        self.server.run(f"ALTER DATABASE {self.parsed.database} RESET ALL")
        self._set_chosen_zone()

    def clear(self) -> None:
        name = self.parsed.database
        assert name
        self.reset_sessions()
        engine = sa.create_engine(self.sync_url, isolation_level="AUTOCOMMIT", poolclass=sa.NullPool)
        with engine.connect() as connection:
            query = r"SELECT nspname FROM pg_namespace WHERE nspname !~ '^pg_' AND nspname <> 'information_schema'"
            for schema in connection.execute(sa.text(query)).scalars().all():
                connection.execute(sa.text(f'DROP SCHEMA "{schema}" CASCADE'))
            connection.execute(sa.text("CREATE SCHEMA public"))
        self.server.emptied.append(name)


class Citus(PostgreSQL):
    @classmethod
    def make(cls, server: Server) -> Citus:
        if server.emptied:
            return cls(server.url.set(database=server.emptied.pop()), server)
        return cls(citus.create_database(server.url, new_name()), server)

    def sessions(self) -> list[str]:
        return [each for each in super().sessions() if "citus_internal" not in each]

    def waiting(self) -> int:
        query = "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
        return sum(len(citus.run(node, query)) for node in citus.nodes(self.parsed))

    def clear(self) -> None:
        self.server.run(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity"
            " WHERE datname = :name AND backend_type = 'client backend'",
            name=self.parsed.database,
        )
        citus.reset(self.parsed)
        self.server.emptied.append(str(self.parsed.database))


class MariaDB(Database):
    dialect = "mariadb"
    server: Server

    @classmethod
    def make(cls, server: Server) -> MariaDB:
        name = new_name()
        server.run(f"CREATE DATABASE {name} CHARACTER SET utf8mb4")
        return cls(server.url.set(database=name), server)

    def _processes(self) -> list[sa.Row]:
        return self.server.run(
            "SELECT id AS id, command AS command, state AS state, info AS info"
            " FROM information_schema.processlist WHERE db = :name",
            name=self.parsed.database,
        )

    def sessions(self) -> list[str]:
        return [f"session {row.id} {row.command}: {row.info}" for row in self._processes()]

    def waiting(self) -> int:
        # information_schema.innodb_trx won't do. It reads from a cache that is never refreshed while we poll it.
        status = self.server.run("SHOW ENGINE INNODB STATUS")[0][2]
        blocks = [block for block in status.split("---TRANSACTION ") if "\nLOCK WAIT " in block]
        waiters = {int(found[1]) for block in blocks if (found := re.search(r"thread id (\d+)", block))}
        in_engine = waiters & {row.id for row in self._processes()}
        # InnoDB doesn't report waits for GET_LOCK or DDL. They show in the session's state.
        elsewhere = {
            row.id for row in self._processes() if row.state == "User lock" or "metadata lock" in (row.state or "")
        }
        return len(in_engine | elsewhere)

    def drop_tables(self, conn: sa.Connection, names: Collection[str]) -> None:
        conn.exec_driver_sql("SET foreign_key_checks = 0")
        super().drop_tables(conn, names)

    def _kill_sessions(self) -> int:
        found = self._processes()
        for row in found:
            try:
                self.server.run(f"KILL {row.id}")
            except sa.exc.OperationalError:  # the session has already ended
                continue
        return len(found)

    def disconnect(self) -> None:
        wait_until(lambda: not self._kill_sessions())

    def clear(self) -> None:
        self._kill_sessions()
        self.server.run(f"DROP DATABASE IF EXISTS {self.parsed.database}")


class MySQL(MariaDB):
    dialect = "mysql"


def make_database(server: Server, dialect: str) -> Database:
    """Create an empty database on this server. `clear()` releases it."""
    if server.is_citus:
        return Citus.make(server)
    return {"postgresql": PostgreSQL, "mariadb": MariaDB, "mysql": MySQL}[dialect].make(server)
