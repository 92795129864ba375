"""Add the index that finds the jobs of a key, in any state."""

from typing import Any

from django.db import migrations

from rowlock.django import tables


class Migration(migrations.Migration):
    """Applies Rowlock's own migration. Reversing it keeps the index."""

    atomic = False  # Rowlock takes its own lock and transaction
    dependencies: Any = (("rowlock", "0003_running_rows"),)
    operations: Any = (migrations.RunPython(tables.install, migrations.RunPython.noop, hints={"model_name": "job"}),)
