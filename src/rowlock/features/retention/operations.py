"""Preview retention: `app.retention`."""

from rowlock.features.retention.plan import plan_tables
from rowlock.features.retention.registry import lifecycles_of
from rowlock.features.retention.reports import MinimumRetention, RetentionPlan
from rowlock.features.retention.tables import SweptTable
from rowlock.model.helpers.validation import check_flags
from rowlock.store.connections.database import Database
from rowlock.store.connections.registry import pick_all
from rowlock.worker.feature import consumed_tables
from rowlock.worker.setup.app_view import AppView


class RetentionView:
    """A read-only view of the retention policies: `app.retention`."""

    def __init__(self, app: AppView) -> None:
        self._app = app

    def plan(self, *, dry_run: bool = False, database: str | None = None) -> list[RetentionPlan]:
        """Return each declared table with its class, how long its rows are kept, and when the next sweep is due.

        Args:
            dry_run: Also count the rows that a sweep would delete now, find when the next row will expire, and name the
                tables that keep rows or that a cascade reaches.
            database: The name of a configured database, by default all, or the schema of `app.in_schema`.
        """
        check_flags(dry_run=dry_run)
        plans: list[RetentionPlan] = []
        for db in pick_all(self._app.databases, database):
            plans += plan_tables(db, self._app.databases, self._tables_with_floors(db), dry_run=dry_run)
        return plans

    def violations(self) -> list[str]:
        """Return a message for each override in the settings that is rejected.

        One that is invalid, ambiguous or names no table also keeps workers from starting.
        """
        violations = lifecycles_of(self._app).override_refusals(self._app.settings.retention.overrides)
        for db in self._app.databases.values():
            violations += [each.violation for each, _ in self._tables_with_floors(db) if each.violation is not None]
        return list(dict.fromkeys(violations))

    def _tables_with_floors(self, db: Database) -> list[tuple[SweptTable, MinimumRetention | None]]:
        app = self._app
        lifecycles = lifecycles_of(self._app)
        tables = lifecycles.swept_tables(db, app.settings.retention.overrides, consumed_tables(app))
        return [(table, lifecycles.highest_floor(table.name)) for table in tables]
