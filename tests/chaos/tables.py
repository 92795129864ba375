"""The application's own tables."""

import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.dialects import mysql

from chaos.config import QUEUE_TABLES

metadata = sa.MetaData()
commits = sa.Table("chaos_commit", metadata, sa.Column("request", sa.String(40), primary_key=True))
"""A row from each of the producers' transactions. If a reply was lost, it shows whether the transaction committed."""
effects = sa.Table(
    "chaos_effect",
    metadata,
    sa.Column("execution", sa.String(40), primary_key=True),
    sa.Column("item", sa.String(40), nullable=False),  # not unique: Rowlock must prevent duplicates, not the table
)


class Effect:
    """A row of `effects`, for a handler that uses the ORM."""

    def __init__(self, execution: str, item: str) -> None:
        self.execution, self.item = execution, item


orm.registry().map_imperatively(Effect, effects)
_INSTANT = sa.DateTime(timezone=True).with_variant(mysql.DATETIME(fsp=6), "mysql", "mariadb")
ROW_TABLES = [*QUEUE_TABLES, "chaos_dead_mail"]
for _name in ROW_TABLES:
    sa.Table(
        _name,
        metadata,
        sa.Column("id", sa.Integer, primary_key=True),
        sa.Column("item", sa.String(40), nullable=False),
        sa.Column("account", sa.Integer, nullable=False),
        sa.Column("attempt", sa.Integer),
        sa.Column("run_at", _INSTANT),
        sa.Column("locked_until", _INSTANT),
        sa.Column("token", sa.String(64)),
        sa.Column("processed_at", _INSTANT),
        sa.Index(f"{_name}_due", "processed_at", "id"),
        sqlite_autoincrement=True,
    )

tickets = sa.Table(
    "chaos_ticket",
    metadata,
    sa.Column("id", sa.Integer, primary_key=True),
    *(sa.Column(name, sa.String(40)) for name in ("round", "item", "kind", "state")),
    sa.Column("attempt", sa.Integer),
    sa.Column("run_at", _INSTANT),
    sa.Column("locked_until", _INSTANT),
    sa.Column("token", sa.String(64)),
    sa.Index("chaos_ticket_due", "state", "kind", "id"),
    sqlite_autoincrement=True,
)
"""The queue table of a spot check, with a status column and groups."""
probes = sa.Table(
    "chaos_probe", metadata, sa.Column("id", sa.Integer, primary_key=True), sa.Column("beats", sa.Integer)
)
messages, receipts, old_receipts = (
    sa.Table(
        name,
        metadata,
        sa.Column("item", sa.String(40), primary_key=True),
        sa.Column("status", sa.String(10)),
        sa.Column("created_at", _INSTANT, index=True),
    )
    for name in ("chaos_message", "chaos_receipt", "chaos_old_receipt")
)
"""Tables with a lifecycle. After 7 days, sent messages are deleted, and receipts are archived."""
