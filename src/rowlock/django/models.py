"""The model that gives jobs their permissions, their database route and their entry in the admin."""

from typing import Any

from django.db import models


class EmptyManager(models.Manager):
    """A manager without rows, so that `dumpdata` exports no jobs."""

    def get_queryset(self) -> Any:
        """Return an empty queryset."""
        return super().get_queryset().none()


class Job(models.Model):
    """A placeholder for Rowlock's jobs. Read and change them with `rowlock.django.app.jobs`."""

    id = models.BigIntegerField(primary_key=True)

    objects = EmptyManager()

    class Meta:
        """Rowlock manages the table itself."""

        managed = False
        db_table = "rowlock_job"
        base_manager_name = "objects"
        default_permissions = ("view", "change")
        permissions = (("view_payload", "Can view arguments, results and error texts"),)
