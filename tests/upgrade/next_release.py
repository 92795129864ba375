"""An imitated next release of Rowlock, in which a job can wait for a person's approval.

It adds a table, a column, an index and a `hold`. `install` turns this process's Rowlock into that release.
"""

import sqlalchemy as sa

from rowlock.store import migrations, schema
from rowlock.store.dialects.ddl import Index
from rowlock.store.job_sql import UNPARK
from rowlock.store.migrations.migration import AddColumn, Backfill, CreateIndex, Migration

HOLD = "waiting_for_an_approval"
NAME = "approvals"


def install(*, breaking: bool) -> None:
    approval = sa.Column("job_id", sa.BigInteger, primary_key=True, autoincrement=False)
    sa.Table("rowlock_approval", schema.metadata, approval)
    schema.job.append_column(sa.Column("approver", sa.String(64)))
    index = Index("rowlock_job", "approver", "approver, id")
    vars(schema)["INDEXES"] = (*schema.INDEXES, index)
    steps = [
        AddColumn("rowlock_job", sa.Column("approver", sa.String(64))),
        Backfill("rowlock_job", "approver = 'nobody'", "approver IS NULL", batch_size=100),
        CreateIndex(index),
    ]
    vars(migrations)["MIGRATIONS"] = (*migrations.MIGRATIONS, Migration(NAME, steps, breaking=breaking))


def hold(conn: sa.Connection, id: int) -> None:
    """Hold a job that this transaction has enqueued. It stays due, so only its hold keeps it from running."""
    conn.exec_driver_sql(f"UPDATE rowlock_job SET hold = '{HOLD}', wait_key = 'held', approver = 'ann' WHERE id = {id}")
    conn.exec_driver_sql(f"INSERT INTO rowlock_approval (job_id) VALUES ({id})")


def approve_all(conn: sa.Connection) -> None:
    for id in conn.exec_driver_sql("SELECT job_id FROM rowlock_approval").scalars().all():
        conn.exec_driver_sql(f"UPDATE rowlock_job SET {UNPARK} WHERE id = {id} AND approver = 'ann'")
        conn.exec_driver_sql(f"DELETE FROM rowlock_approval WHERE job_id = {id}")
