"""Rows of a user's table that a session holds, by row lock or by key.

work = Work(live, "row lock")

@work.serve(max_attempts=3, transactional=True)
async def handler(ctx: Context) -> None: ...

[first] = work.add()
"""

import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, NamedTuple

import sqlalchemy as sa

from rowlock.features.queue_tables.sql.dialects.mysql import lock_name
from support.databases import Database, PostgreSQL
from support.live import Live
from support.queue_tables import Queue

HELD = ("row lock", "advisory")


class End(NamedTuple):
    """The state of a row. `attempt` is the number of its next execution."""

    state: str
    attempt: int | None


class Work:
    """A queue table `work` in one of the claim forms of `HELD`. `key` is the template of its advisory lock."""

    def __init__(self, live: Live, form: str, *, key: str = "work-{id}", **options: Any) -> None:
        self.rows = Queue(live, form, "attempt", "run_at", "priority", name="work", key=key, **options)
        self.letters = self.rows.letters("dead_work")

    def serve(self, *, workers: int | None = None, **options: Any) -> Callable[[Callable[..., Any]], Any]:
        """Return a decorator that subscribes a handler whose only parameter is a Context."""
        options = {"max_attempts": 3, "timeout": 20} | options
        more = {} if workers is None else {"workers": workers}
        return self.rows.subscribe(dead_letter=self.letters, **more, **options)

    def add(self, count: int = 1, **columns: Any) -> list[int]:
        return self.rows.add(*["x"] * count, **({"attempt": 1} | columns))

    @property
    def keys(self) -> list[str]:
        """Return the lock keys of the first rows, using the default template."""
        return [f"work-{n}" for n in range(1, 50)]

    def end(self, id_: int) -> End:
        """Return the row's current state."""
        if (row := self.rows.row(id_)) is not None:
            return End("pending", row.attempt)
        return End("succeeded" if self.rows.row(id_, self.letters) is None else "dead", None)

    def pending(self) -> int:
        """Count the unfinished rows."""
        return len(self.rows.rows())


def locks(database: Database, keys: Iterable[str]) -> list[int]:
    """Return the sessions that lock one of these keys, or any key if the server can list them."""
    assert database.server is not None
    if isinstance(database, PostgreSQL):
        rows = database.server.run(
            "SELECT DISTINCT pid FROM pg_locks l JOIN pg_database d ON d.oid = l.database"
            " WHERE locktype = 'advisory' AND datname = :name",
            name=database.parsed.database,
        )
        return [row[0] for row in rows]
    names = [lock_name(str(database.parsed.database), key) for key in keys]
    found = (database.server.run("SELECT IS_USED_LOCK(:name)", name=name)[0][0] for name in names)
    return sorted({each for each in found if each is not None})


def transactions(database: Database) -> list[int]:
    """Return the sessions with an open transaction, oldest first."""
    assert database.server is not None
    if isinstance(database, PostgreSQL):
        rows = database.server.run(
            "SELECT pid FROM pg_stat_activity WHERE datname = :name AND backend_type = 'client backend'"
            " AND (backend_xid IS NOT NULL OR state LIKE 'idle in transaction%') ORDER BY xact_start",
            name=database.parsed.database,
        )
        return [row[0] for row in rows]
    # Not information_schema.innodb_trx: frequent polling keeps its cache from being refreshed.
    status = database.server.run("SHOW ENGINE INNODB STATUS")[0][2]
    blocks = [
        re.search(r", ACTIVE (?:\(PREPARED\) )?(\d+) sec.*?thread id (\d+)", block, re.DOTALL)
        for block in status.split("---TRANSACTION ")
    ]
    mine = {int(line.split()[1]) for line in database.sessions()}
    active = sorted((-int(found[1]), int(found[2])) for found in blocks if found)
    return [session for _, session in active if session in mine]


def terminate(database: Database, sessions: Iterable[int]) -> None:
    """Terminate these sessions on the server."""
    assert database.server is not None
    for session in sessions:
        if isinstance(database, PostgreSQL):
            database.server.run("SELECT pg_terminate_backend(:pid)", pid=session)
        else:
            with suppress(sa.exc.OperationalError):  # it ended by itself
                database.server.run(f"KILL {session}")
