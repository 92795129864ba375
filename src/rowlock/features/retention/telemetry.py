"""Find rows left in the original database after their table moved to the telemetry database."""

from collections.abc import Iterable

from sqlalchemy import func, select
from sqlalchemy.engine import Connection

from rowlock.features.retention.registry import TELEMETRY_CLASSES, own_tables
from rowlock.model.helpers.validation import pluralize
from rowlock.store import schema
from rowlock.store.connections.database import Database
from rowlock.store.connections.registry import TELEMETRY, telemetry_holder


def leftover_row_warnings(conn: Connection, db: Database, database_names: Iterable[str]) -> list[str]:
    """Return a warning for each table that moved to the telemetry database but still has rows in `db`."""
    if telemetry_holder(database_names, db.name) == db.name:
        return []
    warnings: list[str] = []
    for name, lifecycle in own_tables(db.features).items():
        table = schema.metadata.tables.get(name)
        if table is None or lifecycle.kind not in TELEMETRY_CLASSES:
            continue
        count = conn.execute(select(func.count()).select_from(table)).scalar_one()
        if count:
            warnings.append(
                f"Table {name} of database {db.name!r} still has {pluralize(count, 'row')} from before it moved to "
                f"database {TELEMETRY!r}. Rowlock deletes such rows when they expire."
            )
    return warnings
