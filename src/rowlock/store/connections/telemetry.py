"""Which database holds Rowlock's own telemetry, event and audit tables."""

from collections.abc import Iterable, Mapping

from rowlock.store.connections.database import Database

TELEMETRY = "telemetry"
"""The name of the database that holds Rowlock's own telemetry, event and audit tables, if there is one."""


def telemetry_holder(names: Iterable[str], database: str) -> str:
    """Return the name of the database that holds the telemetry, event and audit tables of `database`."""
    return TELEMETRY if TELEMETRY in names else database


def attach_telemetry(databases: Mapping[str, Database]) -> Mapping[str, Database]:
    """Set each database's `telemetry` attribute to the separate telemetry database, if any. Return `databases`."""
    for db in databases.values():
        home = telemetry_holder(databases, db.name)
        db.telemetry = databases[home] if home != db.name else None
    return databases
