"""Create Rowlock's tables."""

from typing import Any

from django.db import migrations, models

from rowlock.django import tables


class Migration(migrations.Migration):
    """The initial migration. Reversing it keeps the tables, because they may have unfinished jobs."""

    initial = True
    atomic = False  # Rowlock takes its own lock and transaction

    operations: Any = (
        migrations.CreateModel(
            name="Job",
            fields=[("id", models.BigIntegerField(primary_key=True, serialize=False))],
            options={
                "managed": False,
                "db_table": "rowlock_job",
                "base_manager_name": "objects",
                "default_permissions": ("view", "change"),
                "permissions": (("view_payload", "Can view arguments, results and error texts"),),
            },
        ),
        migrations.RunPython(tables.install, migrations.RunPython.noop, hints={"model_name": "job"}),
    )
