"""User tables with rows of any age, for retention tests."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from typing import Any

import sqlalchemy as sa

from rowlock import App
from rowlock.features.retention.reports import SweepReport
from rowlock.features.retention.sweeper import Sweeper
from rowlock.worker.monitoring.events import EventEmitter
from rowlock.worker.monitoring.health import Health
from rowlock.worker.monitoring.outage import Outage, ServiceHealth

NOW = datetime(2027, 3, 1, 12, tzinfo=UTC)
LONG_AGO = datetime(2020, 1, 1, tzinfo=UTC).replace(tzinfo=None)
"""A time that has expired by the real clock, too."""


def stamp(engine: sa.Engine, ago: timedelta, column: sa.Column[Any]) -> datetime:
    """Return `NOW - ago` as a user's program would write it to this column."""
    at = NOW - ago
    aware = getattr(column.type, "timezone", False) and engine.dialect.name == "postgresql"
    return at if aware else at.replace(tzinfo=None)


def text_type(engine: sa.Engine, *, ignores_case: bool) -> sa.String:
    """Return a type of short texts. If it `ignores_case`, the server takes "a" and "A" for equal."""
    collations = {"sqlite": ("BINARY", "NOCASE"), "postgresql": ("C", "no_case")}
    if engine.name == "postgresql" and ignores_case:
        with engine.begin() as conn:
            options = "provider = icu, locale = 'und-u-ks-level2', deterministic = false"
            conn.exec_driver_sql(f"CREATE COLLATION IF NOT EXISTS no_case ({options})")
    return sa.String(5, collation=collations.get(engine.name, ("utf8mb4_bin", "utf8mb4_general_ci"))[ignores_case])


@contextmanager
def made(engine: sa.Engine, *tables: sa.Table) -> Iterator[None]:
    """Create the tables for the duration of the block."""
    for table in tables:
        table.create(engine)
    yield


def insert(engine: sa.Engine, table: sa.Table, rows: list[dict[str, Any]]) -> None:
    with engine.begin() as conn:
        for start in range(0, len(rows), 1_000):
            conn.execute(table.insert(), rows[start : start + 1_000])


def values(engine: sa.Engine, column: sa.Column[Any]) -> list[Any]:
    """Return the column's values in order."""
    with engine.connect() as conn:
        return list(conn.execute(sa.select(column).order_by(column)).scalars())


def count(engine: sa.Engine, table: sa.Table) -> int:
    with engine.connect() as conn:
        return conn.execute(sa.select(sa.func.count()).select_from(table)).scalar_one()


def sweep_once(app: App) -> SweepReport:
    """Sweep the default database as a worker does, on its connections and threads, but without pauses."""
    events = EventEmitter(app._hooks)
    db = app.databases["default"]
    sweeper = Sweeper(app, db, ServiceHealth(Outage(db, events), Health().beat("sweeper")), events, paced=False)

    async def once() -> SweepReport | None:
        try:
            return await sweeper.sweep()
        finally:
            await app.aclose()

    report = asyncio.run(once())
    assert report is not None
    return report
