"""The rows of a Django model that is a queue table."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from django.db import connections, router


class DjangoModelRows:
    """The `ModelRows` of a model, for Rowlock's database `alias`."""

    def __init__(self, model: Any, alias: str) -> None:
        self._model = model
        self._alias = alias

    def problem(self, *, deletes: bool, has_run_at: bool) -> str | None:
        """Return why Rowlock's own SQL can't claim and settle these rows, or None if it can."""
        meta = self._model._meta
        if (alias := router.db_for_write(self._model)) != self._alias:
            return (
                f"{meta.label} is in DATABASES[{alias!r}], but Rowlock uses DATABASES[{self._alias!r}]. Route both to "
                "the same database."
            )
        if deletes and (linked := self._linked_models()):
            return (
                f"Rowlock would delete rows of {meta.label} with plain SQL, but rows of {linked[0]} belong to them. "
                "Keep them in their table: set status= in the QueueTable, and use no dead-letter table."
            )
        wrapper: Any = connections[self._alias]
        if has_run_at and wrapper.timezone_name != "UTC" and not wrapper.features.supports_timezones:
            return (
                f"Django stores the times of {meta.label} in {wrapper.timezone_name}, but Rowlock reads run_at as UTC. "
                "Use USE_TZ = True without a TIME_ZONE in DATABASES, or remove run_at=."
            )
        return None

    def _linked_models(self) -> list[str]:
        """Return the models whose rows only Django's own `delete()` takes care of."""
        meta = self._model._meta
        # Django's list of the relations to a model includes those with `related_name="+"`, and generic ones.
        referring = [
            field.related_model
            for field in meta.get_fields(include_hidden=True)
            if not field.concrete and (field.one_to_many or field.one_to_one)
        ]
        return [model._meta.label for model in (*meta.parents, *referring)]

    def load(self, field: str, ids: Sequence[Any]) -> list[Any]:
        """Return the instances with these values in a unique field, in that order. Raises `DoesNotExist`."""
        # The default manager may hide rows, and a router may send reads to a replica.
        rows = self._model._base_manager.using(self._alias)
        if len(ids) == 1:
            return [rows.get(**{field: ids[0]})]
        found = rows.in_bulk(ids, field_name=field)
        return [found.get(id_) or rows.get(**{field: id_}) for id_ in ids]
