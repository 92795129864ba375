"""Hide Rowlock's tables from Alembic's autogenerate, which would drop them because no model describes them.

Alembic 1.18 and newer load `plugin` through an entry point, for every command. An error here would stop them all, so
this module imports little. Older versions have no plugins, and rely on `register`.
"""

import sys
from collections.abc import Iterator
from functools import cache
from importlib import import_module
from types import ModuleType
from typing import Any

lazy from rowlock.store import schema


class _Plugin(ModuleType):
    """A module that is also a collection of itself. Alembic 1.18.0 to 1.20.0 iterate over an entry point."""

    def __iter__(self) -> Iterator[ModuleType]:
        yield self

    def setup(self, hooks: Any) -> None:
        """Add the filters before Alembic's own comparison."""
        first = import_module("alembic.util").DispatchPriority.FIRST
        hooks.add_autogenerate_comparator(_hide_tables, "autogenerate", priority=first)


plugin = _Plugin(__name__)


def register() -> None:
    """Hide the tables from an Alembic that is already imported, even if it has no plugins or selects others."""
    if comparators := getattr(sys.modules.get("alembic.autogenerate"), "comparators", None):
        _add_comparator(comparators)


@cache
def _add_comparator(comparators: Any) -> None:
    if priorities := getattr(import_module("alembic.util"), "DispatchPriority", None):
        comparators.dispatch_for("autogenerate", priority=priorities.FIRST)(_hide_tables)
    else:  # before 1.18, the public method can only add a comparator after Alembic's own
        comparators._registry["schema", "default"].insert(0, _hide_tables)  # noqa: SLF001


def _hide_tables(context: Any, *_operations_and_schemas: object) -> None:
    """Add filters like those of `include_name` and `include_object`. The application's own filters still apply."""
    # The prefix also covers the tables of a newer Rowlock. An application's own `rowlock_notes` has a model.
    application_tables = {table.name for table in context.sorted_tables} - schema.metadata.tables.keys()

    def include_name(name: str | None, kind: str, _parents: object) -> bool:
        return kind != "table" or name in application_tables or not str(name).startswith("rowlock_")

    def include_object(_object: object, name: str | None, kind: str, *_origin: object) -> bool:
        """Return False for a model that reads one of Rowlock's tables. Alembic would create that table."""
        return include_name(name, kind, None)

    context._name_filters.insert(0, include_name)  # noqa: SLF001
    context._object_filters.insert(0, include_object)  # noqa: SLF001
