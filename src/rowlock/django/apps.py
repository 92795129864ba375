"""The entry in `INSTALLED_APPS`. Django resolves the lazy imports of this module, so it has none."""

from contextlib import suppress

from django.apps import AppConfig
from django.core import checks
from django.core.signals import setting_changed
from django.db.backends.signals import connection_created
from django.db.models.signals import pre_migrate

from rowlock.django import real_database, tables
from rowlock.django.backend import on_setting_changed
from rowlock.django.checks import check_configuration, check_deployment
from rowlock.django.config import routed_alias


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
        setting_changed.connect(on_setting_changed)
