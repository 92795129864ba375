"""Plan Rowlock's statements in a handler's or a caller's session as in its own: `dialect.connector.planner`.

PostgreSQL keeps the plan of a prepared statement until the table's next ANALYZE. With default settings, the plan for a
small table reads every row, and still does when the table is large. The application's statements, including its
deferred triggers, must keep the application's settings.
"""

from collections.abc import Generator, Mapping
from contextlib import contextmanager, suppress

from sqlalchemy import Connection
from sqlalchemy.exc import SQLAlchemyError

from rowlock.store.driver import fast_path
from rowlock.store.sql_text import cached_text

type Settings = Mapping[str, str]


class Planner:
    """The planner settings of Rowlock's statements. Only PostgreSQL has any. Without them, nothing is sent."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings

    def use(self, conn: Connection, *, local: bool = True) -> Settings:
        """Use Rowlock's settings in the transaction (`local`) or in the session. Return the previous ones."""
        return _swap(conn, self._settings, local=local)

    def restore(self, conn: Connection, previous: Settings) -> None:
        """Use the settings that `use` has returned, for the rest of the transaction."""
        _swap(conn, previous, local=True)

    @contextmanager
    def in_use(self, conn: Connection) -> Generator[None]:
        """Use Rowlock's settings in a block within a transaction."""
        previous = self.use(conn)
        try:
            yield
        except Exception:
            with suppress(SQLAlchemyError):  # the transaction has failed, and its rollback will restore them
                self.restore(conn, previous)
            raise
        self.restore(conn, previous)


def _swap(conn: Connection, settings: Settings, *, local: bool) -> Settings:
    if not settings:
        return {}
    reads = ", ".join(f"current_setting('{name}') AS {name}" for name in settings)
    writes = ", ".join(f"set_config('{name}', :{name}, {local})" for name in settings)
    statement = f"WITH previous AS MATERIALIZED (SELECT {reads}) SELECT previous.*, {writes} FROM previous"
    [row] = fast_path.fetch(conn, cached_text(statement), settings)
    return {name: getattr(row, name) for name in settings}
