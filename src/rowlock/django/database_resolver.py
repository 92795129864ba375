"""Resolve the application's database at each use, because Django's test runner renames it after the imports."""

from collections.abc import Mapping
from typing import Any, override

from django.db import connections

from rowlock.django.config import get_config, in_test_environment
from rowlock.django.database import DjangoDatabase
from rowlock.django.dialects import vendor_of
from rowlock.django.shared_database import SharedDatabase
from rowlock.model.settings.settings import Settings
from rowlock.store.connections.database import Database
from rowlock.store.connections.registry import Databases


class DatabaseResolver(Databases):
    """The one database of a Django project, under the name "default"."""

    def __init__(self, settings: Settings) -> None:
        super().__init__(("default",), dict)
        self._settings = settings
        self._by_identity: dict[object, DjangoDatabase] = {}
        self.has_host = False
        """Whether another library's worker runs. Then a test, too, needs connections of Rowlock's own."""

    @override
    def all(self) -> Mapping[str, Database]:
        return {"default": self.current()}

    def current(self) -> DjangoDatabase:
        """Return the database that Django's settings name now. Raises `SettingsError` and `UnsupportedDatabase`."""
        config = get_config()
        alias = config.database_alias()
        is_test = in_test_environment()
        entries: Any = connections.settings
        identity = (alias, entries[alias]["NAME"], is_test, self.has_host)
        if identity not in self._by_identity:
            wrapper = connections[alias]
            if (is_test and not self.has_host) or vendor_of(wrapper).is_in_memory(wrapper):
                db = SharedDatabase(alias, self._settings)
            else:
                db = DjangoDatabase(alias, self._settings, None if is_test else config.options.get("URL"))
                db.schema = db.dialect.catalog.test_schema(db.url, db.schema) if is_test else db.schema
            self._by_identity.setdefault(identity, db)
        return self._by_identity[identity]

    @override
    def close(self) -> None:
        for db in list(self._by_identity.values()):
            db.close()

    @override
    async def aclose(self) -> None:
        for db in list(self._by_identity.values()):
            await db.aclose()
