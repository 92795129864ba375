"""The database that holds Rowlock's own telemetry, event and audit tables, and old rows of theirs elsewhere."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

from sqlalchemy import func, select
from sqlalchemy.engine import Connection

from rowlock.features.retention.registry import OWN, TELEMETRY, TELEMETRY_CLASSES
from rowlock.store import schema

if TYPE_CHECKING:
    from rowlock.store.database import Database


def holder(names: Iterable[str], database: str) -> str:
    """Return the name of the database that holds the telemetry, event and audit tables of `database`."""
    return TELEMETRY if TELEMETRY in names else database


def attach_telemetry(databases: Mapping[str, Database]) -> Mapping[str, Database]:
    """Tell each database which one holds its telemetry, event and audit tables. Return the databases."""
    for db in databases.values():
        home = holder(databases, db.name)
        db.telemetry = databases[home] if home != db.name else None
    return databases


def left_behind(conn: Connection, db: Database, names: Iterable[str]) -> list[str]:
    """Return a sentence for each table with rows here that the telemetry database holds now."""
    if holder(names, db.name) == db.name:
        return []
    found: list[str] = []
    for name, lifecycle in OWN.items():
        table = schema.metadata.tables.get(name)
        if table is None or lifecycle.kind not in TELEMETRY_CLASSES:
            continue
        count = conn.execute(select(func.count()).select_from(table)).scalar_one()
        if count:
            found.append(
                f"{name} of database {db.name!r} has {count} rows that were left behind: database {TELEMETRY!r} holds "
                f"that table now; they are deleted when they are old enough"
            )
    return found
