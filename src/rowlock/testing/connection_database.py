"""The database of `TestApp(connection=…)`, where everything runs in one transaction."""

import threading
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import closing, contextmanager
from datetime import datetime
from typing import Any, NoReturn

from sqlalchemy.engine import Connection

from rowlock.app import App
from rowlock.errors import ArgumentError, KitError, NotMigrated
from rowlock.features.installed import FEATURES
from rowlock.store import migrations
from rowlock.store.clock import Clock
from rowlock.store.connections.database import Arguments, Database, StoreFunction
from rowlock.store.connections.sqlite_writer import AccessMode
from rowlock.store.dialects import dialect_named
from rowlock.store.dialects.enqueue import driver_autocommits
from rowlock.store.dialects.time_zones import Offsets
from rowlock.store.driver_errors import translate_errors
from rowlock.store.migrations import migrate
from rowlock.store.qualify import qualifying_tables
from rowlock.testing import leftovers, real_jobs
from rowlock.testing.commit_guard import CommitGuard


class ConnectionDatabase(Database):
    """A test database that runs in one connection's transaction, with a savepoint for each store call.

    The whole test is a savepoint, too. At its end, everything that happened on the connection since is rolled back.
    Inside a savepoint, SQLAlchemy's sessions make further savepoints, so a commit in the code under test doesn't end
    the caller's transaction. Call `prepare` before anything else, and `finish` at the end.
    """

    has_own_connections = False

    def __init__(self, name: str, connection: object, *, clock: Clock, schema: str | None = None) -> None:
        if not isinstance(connection, Connection):
            raise ArgumentError(
                f"TestApp can't use a {type(connection).__module__}.{type(connection).__name__}. Pass a "
                "sqlalchemy.Connection as connection=, such as session.connection(). For a plain driver or async code, "
                "pass the test database's URL or engine as engine= instead."
            )
        super().__init__(name, connection.engine, clock=clock, features=FEATURES, schema=schema)
        self.schema = self.dialect.catalog.test_schema(self.url, schema)
        self.connection = connection
        self.saves_schemas = False
        self._connection_lock = threading.RLock()
        self._transaction = connection.get_transaction() or connection.begin()
        self.guard: CommitGuard | None = None
        """Set if the database may be real."""
        raw: Any = connection.connection.dbapi_connection
        has_begun = getattr(raw, "in_transaction", False)
        # A SQLite driver in autocommit mode is fine if one of SQLAlchemy's events has sent BEGIN.
        if driver_autocommits(connection) and not has_begun:
            raise KitError(
                "The connection is in autocommit mode, so it has no transaction to roll back. Turn autocommit off, or "
                "pass a test database as engine= instead."
            )
        if not self.dialect.has_server and not has_begun:
            # Begin explicitly. The SQLite driver only begins at the first write, so an earlier savepoint would become a
            # separate transaction.
            connection.exec_driver_sql("BEGIN")
        # Clear the connection's cached installation, because an earlier test's tables may have been rolled back.
        connection.info.pop("rowlock_installation", None)
        self._test_savepoint = connection.begin_nested()

    @property
    def holds_by_session(self) -> bool:
        """Always False. The test has only one database session, so locks are kept in memory."""
        return False

    @property
    def writes_alone(self) -> bool:
        """Always True, as on SQLite. A lease renewal during a handler would be rolled back with its savepoint."""
        return True

    def take_limit_lock(self, conn: Connection) -> None:
        """Skip the limit lock. A test would hold it until its end, and parallel tests can't see each other's jobs."""

    @contextmanager
    def snapshot(self, conn: Connection) -> Generator[None]:
        """Do nothing: only this connection changes the jobs of the test."""
        yield

    def prepare(self, app: App, main: Database | None = None) -> None:
        """Migrate and empty the tables inside the transaction. A tenant's schema is real if its `main` database is.

        Raises `KitError` if the database may be real, unless it can refuse every commit.
        """
        raw: Any = self.connection.connection.dbapi_connection
        self.dialect = dialect_named(self.dialect.connector.detect_dialect(raw))
        with closing(raw.cursor()) as cursor:
            self.dialect.connector.add_functions(cursor)
        main_guard = main.guard if isinstance(main, ConnectionDatabase) else None
        refusal = main_guard.reason if main_guard else self.run(real_jobs.find_refusal, app)
        if refusal and not self.dialect.catalog.has_held_cursors:
            raise KitError(refusal)
        try:
            self.run(migrations.verify)
        except NotMigrated:
            if not self.dialect.catalog.transactional_ddl:  # creating the tables would commit the caller's transaction
                raise
            self.run(migrate, allow_breaking=True)
        if refusal:
            self.guard = CommitGuard(self.connection, refusal)
        self.run(leftovers.delete_all_rows)

    def run[**P, T](self, function: StoreFunction[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Run `function(conn, db, …)` on the test's connection, in this thread, one at a time."""
        with (
            self._connection_lock,
            translate_errors(self),
            qualifying_tables(self.connection, self),
            self.connection.begin_nested(),
            self.dialect.time_zones.in_utc(self.connection),
        ):
            if self.guard:
                self.guard.hide_real_jobs()
            return function(self.connection, self, *args, **kwargs)

    def application_offsets(self, moments: Sequence[datetime]) -> Offsets:
        """Return the UTC offsets of the test's session at these moments."""
        with self._connection_lock:
            return self.dialect.time_zones.session_offsets(self.connection, moments)

    async def _arun[T](
        self, kind: AccessMode, function: Callable[..., T], args: Arguments, kwargs: Mapping[str, Any]
    ) -> T:
        return self.run(function, *args, **kwargs)

    @contextmanager
    def transaction(self, conn: Connection, *, scripted: bool = False) -> Generator[None]:
        """Do nothing, because `run` gives each store function a savepoint."""
        yield

    def in_transaction(self, conn: Connection) -> bool:
        """Return True. Otherwise a claim on MySQL would send BEGIN, which commits the test's transaction."""
        return True

    @contextmanager
    def begin(self) -> Generator[Connection]:
        """Open a savepoint on the test's connection."""
        with self.connection.begin_nested():
            yield self.connection

    def abegin(self) -> NoReturn:
        """Raise `KitError`: a sync connection has no transaction for coroutines."""
        raise KitError(
            f"Database {self.name!r} has one sync connection in this test, but `async with app.batch(…)` needs an "
            "async one. Pass engine= to TestApp instead."
        )

    def engine(self) -> NoReturn:
        """Raise `KitError`, because a test with `connection=` must use that connection."""
        raise KitError(
            f"Database {self.name!r} has one connection in this test, and no engine. Use that connection, or pass "
            "a test database to TestApp as engine=."
        )

    def close(self) -> None:
        """Do nothing before the test ends."""

    async def aclose(self) -> None:
        """Do nothing before the test ends."""

    def finish(self) -> None:
        """Roll back everything that the test wrote."""
        if not self.connection.closed:
            self.connection.info.pop("rowlock_installation", None)
        if self._test_savepoint.is_active:
            self._test_savepoint.rollback()
        elif self._transaction.is_active:
            return  # the test has ended the savepoint without a rollback, so a later commit would still delete the jobs
        if self.guard:
            self.guard.remove_listener()
