"""Create Rowlock's tables with `migrate`, and empty them between tests."""

from __future__ import annotations

from typing import Any

from rowlock.django.application import get_app
from rowlock.django.config import get_config, in_test_environment
from rowlock.django.shared_database import SharedDatabase


def install(_apps: object, schema_editor: Any) -> None:
    """Create or upgrade the tables, as the operation of a migration."""
    _install(schema_editor.connection.alias)


def before_migrate(*, using: str, plan: Any = (), **_kwargs: object) -> None:
    """Create the tables first, because another app's data migration may enqueue, and tests may skip migrations."""
    if in_test_environment() or any(each.app_label == "rowlock" and not backwards for each, backwards in plan):
        _install(using)


def after_flush(*, using: str, **kwargs: object) -> None:
    """Empty the tables of a test database. `flush` skips them, and sends `post_migrate` without a plan."""
    if "plan" not in kwargs and isinstance(db := get_app().database, SharedDatabase) and db.alias == using:
        db.flush()


def _install(alias: str) -> None:
    if alias == get_config().database_alias():
        get_app().database.install()
