"""Add the column in which a worker counts the rows of queue tables that it runs."""

from typing import Any

from django.db import migrations

from rowlock.django import tables


class Migration(migrations.Migration):
    """Applies Rowlock's own migration. Reversing it keeps the column."""

    atomic = False  # Rowlock takes its own lock and transaction
    dependencies: Any = (("rowlock", "0002_step_checks"),)
    operations: Any = (migrations.RunPython(tables.install, migrations.RunPython.noop, hints={"model_name": "job"}),)
