"""List worker processes: `app.workers`."""

from rowlock.store import workers
from rowlock.store.connections.registry import database_to_list
from rowlock.store.sql_context import in_snapshot
from rowlock.store.workers import WorkerInfo
from rowlock.worker.setup.app_view import AppView


class Workers:
    """The worker processes of all programs that use a database, for operators."""

    def __init__(self, app: AppView) -> None:
        self._app = app

    def list(self, *, database: str | None = None) -> tuple[WorkerInfo, ...]:
        """Return the workers that are alive, and those whose heartbeat stopped within the last hour.

        Args:
            database: The name of a configured database. Optional if there is only one, or one named "default".
        """
        return tuple(database_to_list(self._app.databases, database).run(in_snapshot(workers.list_)))
