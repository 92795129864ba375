"""Detect a cluster whose nodes all accept writes, and don't share locks."""

from rowlock.store.connections.database import Database
from rowlock.store.driver_errors import address_of
from rowlock.worker.setup.app_view import AppView


async def multi_primary_problem(app: AppView, db: Database) -> str | None:
    """Return the problem and its remedy for a message. Return None if all programs write to one server."""
    configured = app.settings.database.get(db.name)
    if configured is not None and configured.writers == "one":
        return None
    cluster = await db.aread(db.dialect.catalog.multi_primary_cluster)
    return cluster and (
        f"database {db.name!r} ({address_of(db)}) is {cluster}, where a lock on one server doesn't stop workers on the "
        f'others. Point all programs at one server, then set database.{db.name}.writers = "one"'
    )
