"""Count the statements, pages and CPU time of this process, its children and its database. It needs Linux."""

import os
import sqlite3
import time
from collections.abc import Generator
from contextlib import contextmanager, suppress
from functools import cache, partial
from pathlib import Path
from typing import Any

import psutil

from bench.places import Place

FOLDER = "BENCH_FOLDER"
"""The environment variable that names the folder of the tallies."""
POSTGRESQL_PAGES = """
    SELECT coalesce(sum(shared_blks_hit + shared_blks_read), 0)
    FROM pg_stat_statements(false) JOIN pg_database ON oid = dbid WHERE datname <> current_database()"""
MYSQL_COUNTS = "SHOW GLOBAL STATUS WHERE Variable_name IN ('Questions', 'Innodb_buffer_pool_read_requests')"


class Tally:
    """A counter that several processes share without the database. Its value is the size of a file."""

    def __init__(self, name: str, folder: str | None = None) -> None:
        self._file = os.open(Path(folder or os.environ[FOLDER], name), os.O_WRONLY | os.O_CREAT | os.O_APPEND)

    def add(self, *_: object) -> None:
        os.write(self._file, b".")

    def value(self) -> int:
        return os.fstat(self._file).st_size

    def close(self) -> None:
        os.close(self._file)


@cache
def count_sqlite_statements() -> None:
    """Count the statements of this process's future connections. SQLite has no server that could do it."""
    statements = Tally("statements")

    class Connection(sqlite3.Connection):
        def __init__(self, *arguments: Any, **options: Any) -> None:
            super().__init__(*arguments, **options)
            self.set_trace_callback(statements.add)

    sqlite3.connect = sqlite3.dbapi2.connect = partial(sqlite3.connect, factory=Connection)


class Meter:
    """A reader of the counters. `server` is a database that the scenario doesn't use, or None for SQLite."""

    def __init__(self, server: Place | None, server_pid: int | None) -> None:
        self._server_pid = server_pid
        self._conn = server.engine().connect() if server else None
        self._statements = Tally("statements")
        """SQLite's statements, or those that a relay to PostgreSQL has seen."""
        self._own_statements = 0
        if self._conn and self._conn.dialect.name == "postgresql":
            self._conn.exec_driver_sql("CREATE EXTENSION IF NOT EXISTS pg_stat_statements")
            self._conn.exec_driver_sql("SELECT pg_stat_statements_reset()")

    @contextmanager
    def usage(self) -> Generator[dict[str, float]]:
        """Yield a dict that has the block's usage afterwards. The readings nest, so that none counts another."""
        used: dict[str, float] = {}
        statements, pages = self._counts()
        server_s, children_s = self._server_cpu_s(), _children_cpu_s(os.getpid())
        own_s = time.process_time()
        yield used
        own_s = time.process_time() - own_s
        used["client_ms"] = 1000 * (own_s + _children_cpu_s(os.getpid()) - children_s)
        used["server_ms"] = 1000 * (self._server_cpu_s() - server_s)
        statements_after, pages_after = self._counts()
        used["statements"] = statements_after - statements
        used["pages"] = pages_after - pages

    def _counts(self) -> tuple[int, int]:
        """Return the statements so far, with BEGIN and COMMIT, and the pages that the server has read for them."""
        if self._conn is None:
            return self._statements.value(), 0
        if self._conn.dialect.name == "postgresql":
            return self._statements.value(), int(self._conn.exec_driver_sql(POSTGRESQL_PAGES).scalar_one())
        self._own_statements += 1
        status = {name: int(value) for name, value in self._conn.exec_driver_sql(MYSQL_COUNTS)}
        return status["Questions"] - self._own_statements, status["Innodb_buffer_pool_read_requests"]

    def _server_cpu_s(self) -> float:
        return _cpu_s(self._server_pid) + _children_cpu_s(self._server_pid) if self._server_pid else 0


def _children_cpu_s(pid: int) -> float:
    """Return the CPU seconds of all descendants, including those that have ended."""
    parent, seconds = psutil.Process(pid), 0.0
    for child in parent.children(recursive=True):
        with suppress(psutil.NoSuchProcess, OSError):  # it has just ended, so its parent has its time
            seconds += _cpu_s(child.pid) + sum(child.cpu_times()[2:4])
    return seconds + sum(parent.cpu_times()[2:4])


def _cpu_s(pid: int) -> float:
    """Read a process's CPU clock, with the id that `clock_getcpuclockid` would return. psutil has steps of 10 ms."""
    return time.clock_gettime(~pid << 3 | 2)
