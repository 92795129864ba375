"""Snapshot and restore all tables of a test database."""

import warnings
from collections.abc import Callable, Generator
from contextlib import contextmanager

import sqlalchemy as sa


@contextmanager
def snapshot(engine: sa.Engine, schemas: set[str | None]) -> Generator[Callable[[], None]]:
    """Copy all tables of these schemas inside the database. Yield a function that restores their rows."""
    metadata = sa.MetaData()
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # reflection warns about unknown types and indexes
        for schema in {None, *(schemas - {sa.inspect(engine).default_schema_name})}:
            metadata.reflect(engine, schema)
    tables = metadata.sorted_tables
    columns = {table: [column for column in table.c if column.computed is None] for table in tables}
    copies = {table: sa.table(f"rowlock_copy_{n}", *map(_untyped, columns[table])) for n, table in enumerate(tables)}
    with engine.begin() as conn:
        for table, copy in copies.items():
            conn.exec_driver_sql(f"CREATE TABLE {copy.name} AS {sa.select(*columns[table]).compile(engine)}")

    def restore() -> None:
        with engine.begin() as conn:
            for table in reversed(tables):
                conn.execute(table.delete())
            for table, copy in copies.items():
                conn.execute(table.insert().from_select(list(copy.c.keys()), sa.select(*copy.c)))

    try:
        yield restore
    finally:
        with engine.begin() as conn:
            for copy in copies.values():
                conn.exec_driver_sql(f"DROP TABLE {copy.name}")


def _untyped(column: sa.Column[object]) -> sa.ColumnClause[object]:
    return sa.column(column.name)
