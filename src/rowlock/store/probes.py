"""Ask in one statement when each of several queues and services next has work, in one schema or in many.

The statement has a column for each query, and a row for each queue. So the server prepares a queue's queries once,
however many queues there are. With a copy for each queue, that took far longer than reading the indexes.
"""

import math
from collections.abc import Sequence
from functools import lru_cache
from typing import Any, NamedTuple

from sqlalchemy import text
from sqlalchemy.engine import Connection

from rowlock.store.driver.fast_path import fetch
from rowlock.store.qualify import qualified
from rowlock.store.sql_context import SqlContext

_text = lru_cache(maxsize=256)(text)


class Probe(NamedTuple):
    """Queries that tell when a service next has work.

    Each selects one time, or no row or NULL for no work. A time may be too early, which only costs a poll. It must
    never be too late. A query takes no lock, and reads only a few index entries, however large its table is.
    """

    queries: Sequence[str]
    queue: str | None = None
    """The queue that `:queue` stands for in the queries."""


def seconds_until_work(conn: Connection, db: SqlContext, probes: Sequence[Probe]) -> list[float]:
    """Return the seconds until the earliest time of each probe, or infinity if it has none."""
    poll = _Poll(db, probes)
    return poll.seconds(fetch(conn, _text(poll.statement), poll.params))


def seconds_until_work_in(
    conn: Connection, db: SqlContext, schemas: Sequence[SqlContext], probes: Sequence[Probe]
) -> list[list[float]]:
    """Return `seconds_until_work` for each of these schemas, which share the connections of `db`."""
    poll = _Poll(db, probes)
    # Citus sends each CTE to its node as a whole. It would take a subquery apart, and refuse the recursive ones.
    parts = ",\n".join(f"schema{n} AS ({qualified(each, poll.statement)})" for n, each in enumerate(schemas))
    union = " UNION ALL ".join(f"SELECT schema{n}.*, {n} AS schema_number FROM schema{n}" for n in range(len(schemas)))
    by_schema: list[list[Any]] = [[] for _ in schemas]
    for row in fetch(conn, _text(f"WITH {parts}\n{union}"), poll.params):
        by_schema[row.schema_number].append(row)
    return [poll.seconds(rows) for rows in by_schema]


class _Poll:
    """The statement for some probes, and the meaning of its result."""

    def __init__(self, db: SqlContext, probes: Sequence[Probe]) -> None:
        self._db = db
        self._probes = probes
        queries = dict.fromkeys(query for probe in probes for query in probe.queries)
        self._columns = {query: f"probe{n}" for n, query in enumerate(queries)}
        self._queues = [probe.queue for probe in probes if probe.queue is not None] or [""]  # at least one row
        queue_rows, params = db.dialect.numbered_names(self._queues)
        self.params = params | db.now_params()
        columns = [f"{db.dialect.scan_now(db)} AS polled_at", "q.number"]
        columns += [f"({query.strip().replace(':queue', 'q.name')}) AS {name}" for query, name in self._columns.items()]
        self.statement = f"SELECT {',\n'.join(columns)}\n  FROM ({queue_rows}) AS q"

    def seconds(self, rows: Sequence[Any]) -> list[float]:
        """Return the seconds until each probe's earliest time. A probe without a queue has the same in each row."""
        by_queue: dict[str, Any] = {self._queues[row.number - 1]: row for row in rows}
        return [self._earliest(each, rows[0] if each.queue is None else by_queue[each.queue]) for each in self._probes]

    def _earliest(self, probe: Probe, row: Any) -> float:
        from_db = self._db.dialect.from_db
        times = [time for query in probe.queries if (time := from_db(getattr(row, self._columns[query])))]
        if not times:
            return math.inf
        now = from_db(row.polled_at)
        assert now is not None
        return (min(times) - now).total_seconds()
