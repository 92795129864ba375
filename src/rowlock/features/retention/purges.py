"""Apply a sweep's rules for foreign keys when an operator deletes the dead rows of a queue table."""

import sqlalchemy as sa
from sqlalchemy.engine import Connection

from rowlock.errors import InvalidState
from rowlock.features.retention.failures import Unsweepable
from rowlock.features.retention.references import read_references
from rowlock.features.retention.registry import lifecycles_of
from rowlock.features.retention.tables import refuse_hidden_references
from rowlock.model.helpers.django_models import model_of
from rowlock.store.admin.dead_rows import Reference
from rowlock.store.connections.database import Database
from rowlock.worker.feature import consumed_tables
from rowlock.worker.setup.app_view import AppView


def references_to(conn: Connection, db: Database, app: AppView, table: sa.Table, *, is_move: bool) -> list[Reference]:
    """Return what a DELETE in a table meets. Raises `InvalidState` if none of its rows may be deleted."""
    lifecycles = lifecycles_of(app)
    name = f"{table.fullname}"
    if not is_move and (rule := lifecycles.rule_against_deletion(db.name, name)):
        raise InvalidState(f"Table {name!r} {rule}, so its dead rows can't be purged. Replay them instead.")
    protected = lifecycles.protected_tables(consumed_tables(app))
    model = model_of(table)
    # A moved row lives on, so no action may run. Django's actions can't run, because the DELETE is plain SQL.
    every_key_blocks = is_move or model is not None
    try:
        references = read_references(conn, db, table, protected, is_due=sa.false(), has_archive=every_key_blocks)
    except Unsweepable:
        raise InvalidState(
            f"Rowlock deletes rows with plain SQL, which would leave the generic relations or the parent model of "
            f"table {name!r} behind. Delete these rows with Django."
        ) from None
    try:
        refuse_hidden_references(conn, db, references)
    except Unsweepable as error:
        raise InvalidState(f"The dead rows of table {name!r} can't be deleted, because {error}.") from None
    return [
        *(Reference(each.table, each.keeps) for each in references.blocking),
        *(Reference(each, keeps=None) for each in references.reached_tables),
    ]
