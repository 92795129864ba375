"""The entry in `INSTALLED_APPS`."""

from contextlib import suppress

from django.apps import AppConfig
from django.core import checks
from django.core.signals import setting_changed
from django.db.backends.signals import connection_created
from django.db.models.signals import pre_migrate

lazy from rowlock.django import real_database, registry, tables
lazy from rowlock.django.application import apply_changed_tasks
lazy from rowlock.django.checks import check_configuration, check_deployment
lazy from rowlock.django.config import get_config, routed_alias


class RowlockConfig(AppConfig):
    """Rowlock as a Django app."""

    name = "rowlock.django"
    label = "rowlock"
    verbose_name = "Rowlock"

    def ready(self) -> None:
        """Choose the database, and register the checks and the hooks of `migrate`, `flush` and `override_settings`."""
        real_database.remember_names()
        with suppress(Exception):  # the system checks ask again, and report the error
            routed_alias()
        checks.register(check_configuration, "rowlock")
        checks.register(check_deployment, "rowlock", deploy=True)
        pre_migrate.connect(tables.before_migrate, sender=self)
        connection_created.connect(tables.extend_flush)
        setting_changed.connect(_on_setting_changed)


def _on_setting_changed(*, setting: str, **_kwargs: object) -> None:
    if setting == "DATABASE_ROUTERS":
        routed_alias.cache_clear()
    if setting in ("TASKS", "INSTALLED_APPS"):
        get_config.cache_clear()
        registry.discover.cache_clear()
    if setting == "TASKS":
        apply_changed_tasks()
