"""All lifecycles that an application knows: those of Rowlock's own tables, and those that it declares."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from datetime import timedelta
from typing import Any, cast

from sqlalchemy import Table, false, literal_column

from rowlock.errors import DeclarationError
from rowlock.features.retention.lifecycle import Lifecycle, Retention, Ttl, highest, overridden, refuse_below, window
from rowlock.features.retention.reports import FINISHED_FOR, FINISHED_SINCE, MinimumRetention
from rowlock.features.retention.tables import (
    ArchiveTarget,
    Guard,
    SweptTable,
    archive_of,
    conditions_of,
    keys_of,
    table_of,
    time_of,
)
from rowlock.model.attempts.settlement import State
from rowlock.model.helpers.validation import check_text, short_repr
from rowlock.store import schema
from rowlock.store.feature import StoreFeature
from rowlock.store.foreign_keys import TableName
from rowlock.store.sql_context import SqlContext
from rowlock.worker.feature import ConsumedTable
from rowlock.worker.setup.application import AppView

TELEMETRY_CLASSES = frozenset({"telemetry", "event", "audit"})

SWEPT_STATES = (State.SUCCEEDED, State.CANCELLED)
"""The states in which records are deleted by age. Pending, running, dead and blocked ones are never deleted."""

_RECORD = Lifecycle("record")
_CORE_TABLES: Mapping[str, Lifecycle] = {
    "rowlock_job": Lifecycle("transient", retention=Retention(FINISHED_FOR)),
    "rowlock_known_job": Lifecycle("transient", ttl=Ttl("announced_at", "30d")),
    "rowlock_version_set": Lifecycle("transient", ttl=Ttl("stored_at", "30d")),
    "rowlock_audit": Lifecycle("audit", retention=Retention("90d")),
    "rowlock_login": Lifecycle("transient", ttl=Ttl("expires_at", "1d")),
    "rowlock_form": Lifecycle("transient", ttl=Ttl("sent_at", "30d")),
    "rowlock_cancel": Lifecycle("transient", ttl=Ttl("asked_at", "90d")),  # requests for deleted jobs
    "rowlock_row_start": Lifecycle("transient", ttl=Ttl("started_at", "30d")),  # rows that were never retried
    "rowlock_worker": Lifecycle("transient", ttl=Ttl("seen_at", "1d")),
    "rowlock_history": Lifecycle("transient", ttl=Ttl("expires_at", "1h")),
    "rowlock_attempt": Lifecycle("transient", ttl=Ttl("run_ended_at", FINISHED_FOR)),  # or deleted with its job
    "rowlock_limit": _RECORD,
    "rowlock_rate": _RECORD,  # expired rows are deleted by later rate-limited claims
    "rowlock_wait_list": _RECORD,  # a worker deletes the row when the wait list is empty
    "rowlock_payload_schema": _RECORD,  # one row for each signature; a dead job may need it years later
    "rowlock_meta": _RECORD,
    "rowlock_pause": _RECORD,
}
"""The retention policy of each core table. A test checks that no table is missing."""
_AGED_BY = {"rowlock_audit": "at"}


def own_tables(features: Iterable[StoreFeature]) -> dict[str, Lifecycle]:
    """Return the lifecycles of all of Rowlock's tables: those of the core, and those of `features`."""
    own = dict(_CORE_TABLES)
    for feature in features:
        for table, retention in feature.tables.items():
            own[table.name] = _RECORD if retention is None else Lifecycle("transient", ttl=Ttl(*retention))
    return own


def lifecycles_of(app: AppView) -> Lifecycles:
    """Return the lifecycles of an application. The core's `AppView` protocol doesn't list this attribute."""
    app._discover()
    return cast("Any", app)._lifecycles


class Lifecycles:
    """The lifecycles of one application. `databases` returns the names of its databases."""

    def __init__(
        self,
        overrides: Mapping[str, str],
        databases: Callable[[], Iterable[str]],
        features: Iterable[StoreFeature] = (),
    ) -> None:
        self._own_tables = own_tables(features)
        self._overrides = overrides
        self._databases = databases
        self._declared: dict[tuple[str, str], SweptTable] = {}
        self._floors: dict[str, list[MinimumRetention]] = {}

    # --- declaring ----------------------------------------------------------------------------------------

    def declare(self, given: object, lifecycle: Lifecycle, database: str) -> None:
        """Declare one table's lifecycle. Raises DeclarationError."""
        if not isinstance(lifecycle, Lifecycle):  # pyright: ignore[reportUnnecessaryIsInstance]  # callers need not be typed
            raise DeclarationError(
                f"app.lifecycle takes a Lifecycle, not {short_repr(lifecycle)}. Create one with Lifecycle(…)."
            )
        table = table_of(given, what="app.lifecycle")
        what = f"app.lifecycle of table {table.fullname!r}"
        if table.name in self._own_tables:
            raise DeclarationError(
                f"{what}: this table is Rowlock's own, and already has a lifecycle. To change how long it keeps rows, "
                f"set retention.overrides.{table.name}."
            )
        self._require_database(database, what)
        if (database, table.fullname) in self._declared:
            raise DeclarationError(
                f"{what} is already declared for database {database!r}. Remove one of the declarations."
            )
        refuse_below(table.fullname, lifecycle._window, self._floors.get(table.fullname, ()))
        subject = _subject(given, table, lifecycle, database, what=what)
        if lifecycle.archive is not None:
            target = database if lifecycle.archive.database is None else lifecycle.archive.database
            self._require_database(target, f"{what}: archive")
            subject = replace(subject, archive=archive_of(subject, lifecycle.archive.to, target, what=what))
        self._declared[database, table.fullname] = subject

    def floor(self, given: object, at_least: Any, *, who: str, why: str, remedy: str) -> None:
        """Register a minimum retention for a table. Raises DeclarationError."""
        own = isinstance(given, str) and given in self._own_tables
        name = str(given) if own else table_of(given, what="app.retention_floor").fullname
        what = f"app.retention_floor of table {name!r}"
        texts = {
            key: check_text(text, what=f"{what}: {key}", high=1_000)
            for key, text in (("who", who), ("why", why), ("remedy", remedy))
        }
        self.add_floor(name, MinimumRetention(window(at_least, what=f"{what}: at_least"), **texts))

    def add_floor(self, name: str, floor: MinimumRetention) -> None:
        """Add a minimum retention for the table `name`. Raises DeclarationError if its rows expire sooner."""
        for (_, table), subject in self._declared.items():
            if table == name:
                refuse_below(name, subject.window, [floor])
        if name in self._own_tables:  # only a settings override can extend a Rowlock table's retention
            text = self._overrides.get(name)
            before = self._floors.get(name, [])
            windows = (
                overridden(name, self._own_tables[name]._window, text, floors)[0]
                for floors in (before, [*before, floor])
            )
            # The new minimum can invalidate an override. So compute the retention with and without it, and check the
            # longer.
            refuse_below(name, max((span for span in windows if span is not None), default=None), [floor])
        self._floors.setdefault(name, []).append(floor)

    def own_window(self, name: str) -> timedelta | None:
        """Return how long one of Rowlock's tables keeps its rows. None means for ever."""
        window = self._own_tables[name]._window
        return overridden(name, window, self._overrides.get(name), self._floors.get(name, []))[0]

    def guard(self, given: object, guard: Guard) -> None:
        """Register a callback that can veto deletions. Raises DeclarationError if the table has no lifecycle."""
        table = table_of(given, what="app.retention_guard")
        found = {key: subject for key, subject in self._declared.items() if key[1] == table.fullname}
        if not found:
            raise DeclarationError(
                f"app.retention_guard: table {table.fullname!r} has no lifecycle. Declare it first with app.lifecycle."
            )
        self._declared |= {key: replace(subject, guards=(*subject.guards, guard)) for key, subject in found.items()}

    def _require_database(self, database: str, what: str) -> None:
        there = list(self._databases())
        if database not in there:
            raise DeclarationError(
                f"{what}: there is no database named {short_repr(database)}. The databases are: "
                f"{', '.join(map(repr, there)) or 'none'}."
            )

    # --- effective policies -------------------------------------------------------------------------------

    def subjects(
        self, db: SqlContext, overrides: Mapping[str, str], consumed: Sequence[ConsumedTable]
    ) -> list[SweptTable]:
        """Return every table of this database that has a lifecycle, with its effective retention period.

        In a `consumed` table, only processed rows are deleted.
        """
        found = [
            replace(self._own_table(name), database=db.name)
            for name in self._own_tables
            if name in schema.metadata.tables
        ]
        for (database, name), subject in self._declared.items():
            tables = (table for table in consumed if (table.database, table.name) == (database, name))
            done = [false() if table.done is None else table.done for table in tables]
            if database == db.name:
                found.append(replace(subject, when=(*subject.when, *done), archive=self._archive_of(subject)))
            archive = subject.archive
            if archive is not None and archive.database == db.name and archive.keep is not None:
                found.append(_archive_table(subject))
        protected = self._protected(consumed)
        found = [replace(subject, protected=protected) for subject in found]
        return [self._with_override(self._with_sources(subject), overrides) for subject in found]

    def _archive_of(self, subject: SweptTable) -> ArchiveTarget | None:
        if subject.archive is None:
            return None
        archives = [(it.archive.database, it.archive.table.fullname) for it in self._declared.values() if it.archive]
        users = archives.count((subject.archive.database, subject.archive.table.fullname))
        return replace(subject.archive, is_shared=users > 1)

    def _protected(self, consumed: Sequence[ConsumedTable]) -> frozenset[TableName]:
        """Return the tables with a rule of their own, of all databases, because two of those can share a server."""
        names = [*self._floors, *(name for _, name in self._declared)]
        names += [each.archive.table.fullname for each in self._declared.values() if each.archive]
        names += [name for each in consumed for name in (each.name, each.dead_letter_table) if name]
        # A dot usually follows a schema, but it can also be part of a table's name.
        return frozenset(table for name in names for table in (TableName.parse(name), TableName(None, name)))

    def _with_sources(self, subject: SweptTable) -> SweptTable:
        """Add the columns that archives copy into the table's time column."""
        sources = [
            (source.database, column)
            for source in self._declared.values()
            if source.archive is not None and source.archive.database == subject.database
            for column, target in source.archive.columns
            if target is subject.time
        ]
        return replace(subject, copied_from=tuple(sources))

    def check_consumed(self, table: ConsumedTable) -> str | None:
        """Return an error message if retention could delete this table's unprocessed rows, else None."""
        declared = self._declared.get((table.database, table.name))
        if declared is None or declared.window is None or table.done is not None:
            return None
        return (
            f"app.lifecycle deletes old rows of table {table.name!r}, but can't tell whether they are done. Set "
            "processed_at= or status= in the QueueTable. Or remove the lifecycle, because Rowlock deletes finished "
            "rows anyway."
        )

    def __bool__(self) -> bool:
        """Return whether the application declares any lifecycle."""
        return bool(self._declared)

    def highest(self, name: str) -> MinimumRetention | None:
        """Return the table's longest minimum retention, or None."""
        return highest(self._floors.get(name, ()))

    def unknown_overrides(self, overrides: Mapping[str, str]) -> list[str]:
        """Return a message for each override of a table that isn't declared."""
        known = {name for _, name in self._declared} | set(self._own_tables)
        known |= {each.archive.table.fullname for each in self._declared.values() if each.archive}
        return [
            f"retention.overrides.{name} refers to a table without a lifecycle. Use one of {', '.join(sorted(known))}."
            for name in overrides
            if name not in known
        ]

    def _own_table(self, name: str) -> SweptTable:
        table = schema.metadata.tables[name]
        subject = _subject(table, table, self._own_tables[name], "", what=name, column=_AGED_BY.get(name))
        if name == schema.job.name:
            # Repeat the partial index's WHERE clause. Otherwise SQLite doesn't use the index.
            ended = schema.job.c.state.not_in([literal_column("'pending'"), literal_column("'running'")])
            states = tuple((schema.job.c.state == literal_column(f"'{state}'"), ended) for state in SWEPT_STATES)
            return replace(subject, branches=states, ended=(schema.job.c.finished_at, FINISHED_SINCE))
        return subject

    def _with_override(self, subject: SweptTable, overrides: Mapping[str, str]) -> SweptTable:
        text = overrides.get(subject.name)
        window, violation = overridden(subject.name, subject.window, text, self._floors.get(subject.name, ()))
        return replace(subject, declared=subject.window, window=window, violation=violation)


def _subject(
    given: object, table: Table, lifecycle: Lifecycle, database: str, *, what: str, column: str | None = None
) -> SweptTable:
    if lifecycle._window is None:
        return SweptTable(database, table, lifecycle, tuple(table.primary_key.columns), None, None)
    return SweptTable(
        database,
        table,
        lifecycle,
        keys=keys_of(table, what=what),
        time=time_of(given, table, column or lifecycle._time_column, what=what),
        window=lifecycle._window,
        when=conditions_of(given, table, lifecycle._only_when, what=what),
    )


def _archive_table(source: SweptTable) -> SweptTable:
    """Return the archive table with its own retention, `keep`."""
    archive = source.archive
    assert archive is not None
    assert archive.keep is not None
    assert source.time is not None
    lifecycle = Lifecycle("audit", retention=Retention(archive.keep))
    time = next(target for column, target in archive.columns if column is source.time)
    return SweptTable(
        archive.database,
        archive.table,
        lifecycle,
        keys_of(archive.table, what="app.lifecycle: archive"),
        time,
        archive.keep,
    )
