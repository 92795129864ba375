"""Functions for integrations, which may be imported before Django's settings are loaded."""

from collections.abc import Callable

from rowlock.django.config import get_config
lazy from rowlock.app import App

_hooks: list[Callable[[App], object]] = []
_created: list[App] = []


def configure(hook: Callable[[App], object]) -> None:
    """Call `hook(app)` once with the project's application: when that is created, or now if it exists.

    Use it where `rowlock.django.app` comes too early, such as in a module that the settings' package imports.

    Args:
        hook: A function that takes the `App`. Its exceptions propagate.
    """
    _hooks.append(hook)
    for app in _created:
        hook(app)


def database_alias() -> str:
    """Return the alias in `DATABASES` of the database that has Rowlock's tables. Raises `SettingsError`."""
    return get_config().database_alias()


def has_hooks() -> bool:
    """Return whether an integration, such as the one for Celery, uses the application."""
    return bool(_hooks)


def run_hooks(app: App) -> None:
    """Pass the new application to the hooks."""
    for hook in _hooks:
        hook(app)
    _created[:] = [app]
