"""Add the columns with which resumed workflows are checked."""

from typing import Any

from django.db import migrations

from rowlock.django import tables


class Migration(migrations.Migration):
    """Applies Rowlock's own migration. Reversing it keeps the columns."""

    atomic = False  # Rowlock takes its own lock and transaction
    dependencies: Any = (("rowlock", "0001_initial"),)
    operations: Any = (migrations.RunPython(tables.install, migrations.RunPython.noop, hints={"model_name": "job"}),)
