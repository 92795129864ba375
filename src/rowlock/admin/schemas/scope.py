"""The schemas that a command or a page covers."""

from collections.abc import Callable, Collection, Iterable, Mapping

from sqlalchemy.engine import Connection

from rowlock.errors import DatabaseBusy, DatabaseUnavailable, LoginRefused, NotFound, TransactionConflict
from rowlock.store.connections.database import Database, StoreFunction
from rowlock.store.connections.tenant_database import TenantDatabase
from rowlock.store.sql_context import database_now, with_lock_timeout
from rowlock.worker.monitoring.outage import DATABASE_FAILURES


def all_schemas(databases: Mapping[str, Database]) -> list[Database]:
    """Return the default database, the main schemas and their tenant schemas. Without tenants, the list is empty."""
    parents = {db.declared_name for db in databases.values() if db.tenant is not None}
    return [db for db in databases.values() if parents and (db.declared_name in parents or db.name == "default")]


def format_names(names: Collection[str], max_named: int = 5) -> str:
    """Join the first `max_named` names, and count the others: "a, b and 3 more"."""
    more = f" and {len(names) - max_named:,} more" if len(names) > max_named else ""
    return ", ".join(list(names)[:max_named]) + more


class Scope:
    """One database, or several schemas. A schema that fails is left out from then on, and its error is in `failed`.

    If all have failed, the first error is raised. So with one database, errors propagate as usual.
    """

    def __init__(self, databases: Iterable[Database]) -> None:
        self.databases = {db.name: db for db in databases}
        self.has_several = len(self.databases) > 1
        self.failed: dict[str, Exception] = {}
        self._outages: dict[str, Exception] = {}

    def read[**P, T](self, function: StoreFunction[P, T], *args: P.args, **kwargs: P.kwargs) -> dict[str, T]:
        """Run a store function that only reads in each schema. Return the results by database name."""
        read = with_lock_timeout(function) if self.has_several else function
        return self._collect(lambda db: db.run(read, *args, **kwargs), self.databases)

    def each[T](self, call: Callable[[str], T], only: Iterable[str] | None = None) -> dict[str, T]:
        """Call a function with each database name, or with `only` these. Return the results by name."""

        def call_unless_locked(db: Database) -> T:
            if self.has_several:
                db.run(with_lock_timeout(_probe_job_table))  # MySQL would wait a day for a locked table
            return call(db.name)

        return self._collect(call_unless_locked, self.databases if only is None else only)

    def each_that_has(self, change: Callable[[str], object], only: Iterable[str] | None = None) -> list[str]:
        """Change something that some schemas may lack. Return those that have it. Raises NotFound if none has."""

        def try_change(name: str) -> NotFound | None:
            try:
                change(name)
            except NotFound as error:
                return error
            return None

        errors = self.each(try_change, only)
        if errors and all(errors.values()):
            raise next(filter(None, errors.values()))
        return [name for name, error in errors.items() if error is None]

    def in_words(self, names: Collection[str]) -> str:
        """Return "schema default.acme", "2 of 4 schemas" or "all 4 schemas" for some of the scope's databases."""
        if len(names) == 1:
            return f"schema {min(names)}"
        total = len(self.databases)
        return f"all {total:,} schemas" if len(names) == total else f"{len(names):,} of {total:,} schemas"

    def _collect[T](self, call: Callable[[Database], T], names: Iterable[str]) -> dict[str, T]:
        results: dict[str, T] = {}
        for db in (self.databases[name] for name in names if name not in self.failed):
            # Skip the tenants of an unreachable database, because each would wait for its own timeout.
            if (outage := self._outages.get(db.declared_name)) is not None:
                self.failed[db.name] = outage
                continue
            try:
                results[db.name] = call(db)
            except (*DATABASE_FAILURES, DatabaseBusy, TransactionConflict) as error:
                self.failed[db.name] = error
                if self.has_several and isinstance(error, DatabaseUnavailable | LoginRefused) and _is_down(db):
                    self._outages[db.declared_name] = error
        if len(self.failed) == len(self.databases):
            raise next(iter(self.failed.values()))
        return results


def _is_down(db: Database) -> bool:
    """Return whether the schema's whole database is down. On Citus, only the schema's node may be."""
    try:
        if isinstance(db, TenantDatabase):
            db.parent.run(database_now)
    except DATABASE_FAILURES:
        return True
    return db.tenant is None


def _probe_job_table(conn: Connection, _db: Database) -> None:
    conn.exec_driver_sql("SELECT id FROM rowlock_job WHERE id = 0")
