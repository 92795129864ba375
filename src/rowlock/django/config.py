"""Read Rowlock's entries in the `TASKS` setting."""

import sys
from collections.abc import Mapping
from datetime import timedelta
from functools import cache
from typing import Any, NamedTuple

from django.conf import settings
from django.db import connections, router
from django.utils.module_loading import import_string

from rowlock.errors import SettingsError
lazy from rowlock.model.helpers.validation import did_you_mean
lazy from rowlock.model.settings.default_file import DEFAULT_FILE, LIKELY_FILES, noting_unread_file
lazy from rowlock.model.settings.settings import Settings, with_errors

DEFAULT_MAX_ATTEMPTS = 3
DEFAULT_TIMEOUT_S = 3_600

_TYPES: dict[str, tuple[Any, str]] = {
    "MAX_ATTEMPTS": (int, "an int"),
    "TIMEOUT": (int | float | str | timedelta, "a duration"),
    "INLINE": (bool, "True or False"),
    "TASKS": (Mapping, "a dict of dicts"),
    "LIMITS": (Mapping, "a dict of dicts"),
    "IMPORTS": ((list, tuple), "a list of module names"),
    "ERRORS": (str, '"safe" or "full"'),
    "DATABASE": (str, "an alias of DATABASES"),
    "URL": (str, "a string"),
    "SETTINGS": (Mapping, "a dict"),
}
_PER_BACKEND = ("MAX_ATTEMPTS", "TIMEOUT", "INLINE")


class BackendConfig(NamedTuple):
    """One entry of `TASKS` that uses Rowlock."""

    backend_class: type
    queues: tuple[str, ...]
    options: Mapping[str, Any]


class Config(NamedTuple):
    """All entries of `TASKS` that use Rowlock. They share one application, so their `options` are merged."""

    backends: Mapping[str, BackendConfig]
    options: Mapping[str, Any]

    def database_alias(self) -> str:
        """Return the alias of the database that has Rowlock's tables. Raises `SettingsError`."""
        alias = self.options.get("DATABASE") or routed_alias()
        if alias not in connections:
            raise SettingsError(f"TASKS: the database {alias!r} isn't in DATABASES. Use one of {list(connections)}.")
        return alias

    def settings(self) -> Settings:
        """Return Rowlock's settings. Raises `SettingsError`."""
        given = self.options.get("SETTINGS", {})
        for path in Settings.load(given)._paths:
            is_other = path.startswith("database.") and path.split(".")[1] != "default"
            if path == "database.default.schemas":
                raise SettingsError(
                    f"TASKS: SETTINGS can't have {path}, because Django's tasks are stored in one schema. Set "
                    "database.default.schema instead, and pass the tenant as an argument."
                )
            if is_other or path == "database.default.url":
                raise SettingsError(
                    f"TASKS: SETTINGS can't have {path}, because the database comes from DATABASES. Set "
                    "OPTIONS['DATABASE'] to its alias, and put its other settings under database.default."
                )
        database = {"default": {"auto_migrate": False, **given.get("database", {}).get("default", {})}}
        loaded = with_errors(Settings.load({**given, "database": database}), self.options.get("ERRORS"))
        if "SETTINGS" in self.options:
            return loaded
        cure = "Move them to OPTIONS['SETTINGS'] in TASKS, or set that to {{}} to ignore the file."
        return noting_unread_file(loaded, (DEFAULT_FILE, *LIKELY_FILES), cure)


@cache
def routed_alias() -> str:
    """Return the database that the routers choose for jobs.

    They are asked once, when Django starts. In a request they might choose its tenant's, which no worker serves.
    """
    from rowlock.django.models import Job  # noqa: PLC0415 - fails until the apps are loaded

    return router.db_for_write(Job)


def require_installed() -> None:
    """Raise `SettingsError` if `INSTALLED_APPS` doesn't have Rowlock."""
    if not any(name.startswith("rowlock.django") for name in settings.INSTALLED_APPS):
        raise SettingsError('Rowlock is not installed in this project. Add "rowlock.django" to INSTALLED_APPS.')


@cache
def get_config() -> Config:
    """Return the configuration. Raises `SettingsError`."""
    require_installed()
    backends: dict[str, BackendConfig] = {}
    merged: dict[str, Any] = {}
    for alias, entry in getattr(settings, "TASKS", {}).items():
        try:
            backend_class = import_string(entry.get("BACKEND", ""))
        except ImportError:  # Django reports this when the backend is used
            continue
        if not getattr(backend_class, "is_rowlock", False):
            continue
        backends[alias] = _read_backend(f"TASKS[{alias!r}]", backend_class, entry)
        for name, value in backends[alias].options.items():
            if merged.setdefault(name, value) != value and name not in _PER_BACKEND:
                raise SettingsError(
                    f"TASKS[{alias!r}]: {name} differs between two Rowlock backends, which share one database and one "
                    "worker. Set it only once."
                )
    return Config(backends, merged)


def _read_backend(where: str, backend_class: type, entry: Mapping[str, Any]) -> BackendConfig:
    queues = entry.get("QUEUES", ["default"])
    given = entry.get("OPTIONS", {})
    if not isinstance(queues, list | tuple | set | frozenset) or not isinstance(given, Mapping):
        raise SettingsError(f"{where}: QUEUES must be a list of names, and OPTIONS a dict.")
    if misplaced := sorted(entry.keys() & _TYPES.keys()):
        raise SettingsError(f"{where}: {misplaced[0]} has no effect at the top level. Move it into OPTIONS.")
    options: dict[str, Any] = {str(name).upper(): value for name, value in given.items()}
    for name, value in options.items():
        if name not in _TYPES:
            hint = did_you_mean(name, _TYPES) or f". The options are {', '.join(_TYPES)}."
            raise SettingsError(f"{where}: OPTIONS has the unknown key {name!r}{hint}")
        expected, description = _TYPES[name]
        is_nested = name in ("TASKS", "LIMITS")
        if not isinstance(value, expected) or (is_nested and not all(isinstance(v, Mapping) for v in value.values())):
            raise SettingsError(f"{where}: the option {name} has the wrong type. It must be {description}.")
    return BackendConfig(backend_class, tuple(queues), options)


def in_test_environment() -> bool:
    """Return whether Django's test environment is set up, by `manage.py test` or by pytest-django."""
    # Django has no public flag. `mail.outbox` also exists wherever the locmem email backend is used.
    return hasattr(getattr(sys.modules.get("django.test.utils"), "_TestState", None), "saved_data")
