"""Continue with the other tenant schemas when an operation fails in one of them."""

from collections.abc import Generator
from contextlib import contextmanager
from typing import Self

from rowlock.errors import DatabaseError
from rowlock.store.connections.database import Database
from rowlock.worker.monitoring.error_log import describe_error
from rowlock.worker.monitoring.outage import DATABASE_FAILURES


class SchemaFailures:
    """A context manager that collects the errors of tenant schemas, and raises them as one `DatabaseError` on exit."""

    def __init__(self) -> None:
        self._errors: dict[str, Exception] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: object, *_: object) -> None:
        if error_type is None and self._errors:
            lines = [f"- {name}: {describe_error(error)}" for name, error in self._errors.items()]
            message = "\n".join(["The operation failed in these schemas, and succeeded in any others:", *lines])
            raise DatabaseError(message) from next(iter(self._errors.values()))

    @contextmanager
    def collect(self, db: Database) -> Generator[None]:
        """Collect a database error that the block raises, if `db` is a tenant schema. Otherwise let it propagate."""
        try:
            yield
        except DATABASE_FAILURES as error:
            if db.tenant is None:
                raise
            self._errors[db.name] = error
