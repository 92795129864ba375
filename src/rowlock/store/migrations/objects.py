"""The tables, indexes and constraints of `schema.py`, and how those of a database differ from them."""

from collections.abc import Collection, Mapping

from sqlalchemy import Connection, inspect

from rowlock.store import schema
from rowlock.store.sql_context import SqlContext


def statements(db: SqlContext, tables: Collection[str] = schema.metadata.tables) -> dict[str, str]:
    """Return the DDL of all tables or of these, by the name of the object that each statement creates."""
    ddl = db.dialect.catalog.definitions
    by_name = {str(name): sql for table in tables for name, sql in ddl.table(schema.metadata.tables[table]).items()}
    for index in schema.INDEXES:
        if index.table in tables and ddl.shape(index)[0]:
            by_name[index.name] = ddl.index(index)
    return by_name


def with_rights(db: SqlContext, ddl: Mapping[str, str]) -> list[str]:
    """Return some of the `statements`, followed by those that keep their new tables private."""
    tables = [name for name in ddl if name in schema.metadata.tables]
    return [*ddl.values(), *db.dialect.catalog.definitions.revoke_api_rights(tables, db.schema)]


def existing_tables(conn: Connection, db: SqlContext) -> set[str]:
    """Return the tables that the database has."""
    return db.dialect.catalog.existing_tables(conn, db, list(schema.metadata.tables))


def missing_tables(conn: Connection, db: SqlContext) -> list[str]:
    """Return the tables that the database lacks."""
    return sorted(schema.metadata.tables.keys() - existing_tables(conn, db))


def other_columns(conn: Connection, db: SqlContext) -> list[str]:
    """Return the columns that the existing tables lack or have in addition, as `table.column`."""
    inspector = inspect(conn)
    others: list[str] = []
    for table in existing_tables(conn, db):
        live = {column["name"] for column in inspector.get_columns(table, db.schema)}
        expected = db.dialect.catalog.definitions.column_names(schema.metadata.tables[table])
        others += [f"{table}.{name}" for name in live ^ expected]
    return sorted(others)
