"""Queue tables for kill tests. `TABLES` is their source code, and `Rows` reads and writes them."""

from typing import Any

import sqlalchemy as sa

FAST = {"workers": 4, "poll_ms": 50}
TABLES = """
import sqlalchemy as sa
from sqlalchemy import Column, Integer, String

metadata = sa.MetaData()

def queue(name: str, claim, *more) -> QueueTable:
    for each in (name, "dead_" + name):
        sa.Table(each, metadata, Column("id", Integer, primary_key=True), Column("attempt", Integer, default=1),
                 Column("account", String(100)), *(Column(one.name, one.type) for one in more))
    roles = {one.name: one.name for one in more}
    return QueueTable(metadata.tables[name], id="id", attempt="attempt", claim=claim, **roles)
"""


class Rows:
    """The queue tables of a kill kit's program."""

    def __init__(self, kit: Any, engine: sa.Engine) -> None:
        self.engine = engine
        self.metadata = kit.module.metadata
        self.metadata.create_all(engine)

    def add(self, table: str, *rows: dict[str, Any]) -> None:
        with self.engine.begin() as connection:
            connection.execute(self.metadata.tables[table].insert(), list(rows))

    def ids(self, table: str) -> list[int]:
        with self.engine.connect() as connection:
            return list(connection.scalars(sa.select(self.metadata.tables[table].c.id).order_by("id")))

    def end_leases(self, name: str) -> None:
        """Let the leases of a killed worker run out."""
        with self.engine.begin() as connection:
            connection.exec_driver_sql(f"UPDATE {name} SET lease = '2020-01-01 00:00:00' WHERE lease IS NOT NULL")
