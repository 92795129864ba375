"""Create Rowlock's tables with `migrate`, and empty them between tests."""

from typing import Any

from django.core.management.base import CommandError
from django.db import connections

from rowlock.django import real_database
from rowlock.django.config import get_config, in_test_environment
from rowlock.errors import DatabaseUnavailable, NotMigrated
lazy from rowlock.django.application import get_app
lazy from rowlock.django.shared_database import SharedDatabase
lazy from rowlock.worker.runtime import modules


def install(_apps: object, schema_editor: Any) -> None:
    """Create or upgrade the tables, as the operation of a migration."""
    _install(schema_editor.connection.alias)


def before_migrate(*, using: str, plan: Any = (), **_kwargs: object) -> None:
    """Create the tables first, because another app's data migration may enqueue, and tests may skip migrations."""
    if in_test_environment():
        modules.load_all()  # a module that a test loads would keep its frozen time or its patches
    extend_flush(connection=connections[using])  # an in-memory database may have been open before the tests
    if in_test_environment() or any(each.app_label == "rowlock" and not backwards for each, backwards in plan):
        _install(using)


def extend_flush(*, connection: Any, **_kwargs: object) -> None:
    """In tests, make `flush` on this connection empty Rowlock's tables too.

    `flush` skips unmanaged tables, and sends no signal in a test with `serialized_rollback` or `available_apps`.
    """
    operations = connection.ops
    if not in_test_environment() or "execute_sql_flush" in vars(operations):
        return
    flush_models = operations.execute_sql_flush

    def flush(statements: list[str]) -> None:
        if db := _shared_database(connection.alias):
            real_database.refuse_if_real(get_app(), db)
        flush_models(statements)
        if db:
            db.flush()

    operations.execute_sql_flush = flush


def _shared_database(alias: str) -> SharedDatabase | None:
    db = get_app().database
    return db if isinstance(db, SharedDatabase) and db.alias == alias else None


def _install(alias: str) -> None:
    if alias != get_config().database_alias():
        return
    try:
        # `--keepdb` can leave an older version's test database, but no older worker uses that.
        get_app().database.install(allow_breaking=in_test_environment())
    except (NotMigrated, DatabaseUnavailable) as error:
        raise CommandError(str(error)) from error  # Django prints this without a traceback
