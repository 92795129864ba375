"""Ask in one statement when each of several queues and services next has work, in one schema or in many."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from functools import lru_cache
from types import MappingProxyType
from typing import Any, NamedTuple

from sqlalchemy import TextClause, text
from sqlalchemy.engine import Connection

from rowlock.store.driver.fast_path import fetch
from rowlock.store.qualify import qualified
from rowlock.store.sql_context import SqlContext

_PARAMETER = re.compile(r":(?!rl_now\b)(\w+)")
_text = lru_cache(maxsize=256)(text)


class Probe(NamedTuple):
    """Queries that tell when a service next has work.

    Each selects one time, or no row or NULL for no work. A time may be too early, which only costs a poll. It must
    never be too late. A query takes no lock, and reads only a few index entries, however large its table is.
    """

    queries: Sequence[str]
    params: Mapping[str, object] = MappingProxyType({})


def seconds_until_work(conn: Connection, db: SqlContext, probes: Sequence[Probe]) -> list[float]:
    """Return the seconds until the earliest time of each probe, or infinity if it has none."""
    statement = _statement(db.dialect.scan_now(db), tuple(tuple(probe.queries) for probe in probes))
    return _seconds(db, probes, fetch(conn, statement, _params(db, probes))[0])


def seconds_until_work_in(
    conn: Connection, db: SqlContext, schemas: Sequence[SqlContext], probes: Sequence[Probe]
) -> list[list[float]]:
    """Return `seconds_until_work` for each of these schemas, which share the connections of `db`."""
    one = _statement(db.dialect.scan_now(db), tuple(tuple(probe.queries) for probe in probes))
    # Citus sends each CTE to its node as a whole. It would take a subquery apart, and refuse the recursive ones.
    parts = ",\n".join(f"schema{n} AS ({qualified(each, one.text)})" for n, each in enumerate(schemas))
    rows = " UNION ALL ".join(f"SELECT {n} AS n, schema{n}.* FROM schema{n}" for n in range(len(schemas)))
    results = fetch(conn, _text(f"WITH {parts}\n{rows}"), _params(db, probes))
    return [_seconds(db, probes, row[1:]) for row in sorted(results)]


def _params(db: SqlContext, probes: Sequence[Probe]) -> dict[str, object]:
    params = {f"{name}_{n}": value for n, probe in enumerate(probes) for name, value in probe.params.items()}
    return params | db.now_params()


def _seconds(db: SqlContext, probes: Sequence[Probe], row: Sequence[Any]) -> list[float]:
    times = map(db.dialect.from_db, row)
    now = next(times)
    assert now is not None
    by_probe = ([next(times) for _ in probe.queries] for probe in probes)
    return [min(((time - now).total_seconds() for time in each if time), default=math.inf) for each in by_probe]


@lru_cache(maxsize=256)
def _statement(now: str, probes: Sequence[Sequence[str]]) -> TextClause:
    """Make each query a column. Its parameters get the number of its probe, so that their names are unique."""
    queries = (_PARAMETER.sub(rf":\1_{n}", query.strip()) for n, probe in enumerate(probes) for query in probe)
    columns = (f"({query}) AS probe{n}" for n, query in enumerate(queries))
    return text(",\n".join([f"SELECT {now} AS polled_at", *columns]))
