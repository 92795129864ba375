"""Store a database of the current version as SQL, for each kind of database. It needs all three servers."""

from __future__ import annotations

import logging
import socket
import tempfile
import tomllib
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import sqlalchemy as sa

from rowlock.store import migrations, schema
from rowlock.testing import TestApp
from support import servers
from support.databases import SQLite, make_database
from upgrade import program

HERE = Path(__file__).parent
VERSION = tomllib.loads((HERE.parents[1] / "pyproject.toml").read_text(encoding="utf-8"))["project"]["version"]


def literal(value: object, dialect: str) -> str:
    if value is None or isinstance(value, int):
        return "NULL" if value is None else str(value)
    text = (value.decode() if isinstance(value, bytes) else str(value)).replace(f"{socket.gethostname()}:", "host:")
    text = text.replace("\\", "\\\\") if dialect in ("mariadb", "mysql") else text
    quoted = "'" + text.replace("'", "''") + "'"
    return f"CAST({quoted} AS BLOB)" if isinstance(value, bytes) and dialect == "sqlite" else quoted


def inserts(conn: sa.Connection, dialect: str) -> Iterator[str]:
    """Yield an INSERT with the stored values of each table that has rows."""
    for table in schema.metadata.sorted_tables:
        columns = ", ".join(conn.dialect.identifier_preparer.quote(column.name) for column in table.columns)
        if rows := conn.exec_driver_sql(f"SELECT {columns} FROM {table.name} ORDER BY 1, 2").all():
            values = ",\n".join(f"({', '.join(literal(value, dialect) for value in row)})" for row in rows)
            always = " OVERRIDING SYSTEM VALUE" if dialect == "postgresql" else ""
            yield f"INSERT INTO {table.name} ({columns}){always} VALUES\n{values}"


def dump(dialect: str) -> str:
    with ExitStack() as ending:
        if dialect == "sqlite":
            database = SQLite(Path(ending.enter_context(tempfile.TemporaryDirectory()), "shop.db"))
        else:
            database = make_database(ending.enter_context(closing(servers.find(dialect))), dialect)
        ending.callback(database.clear)
        engine = sa.create_engine(database.sync_url)
        ending.callback(engine.dispose)
        with TestApp(program.app, engine=engine, now=program.STORED_AT, allow_failures=True) as t:
            program.leave_work(t)
            with engine.connect() as conn:
                statements = [
                    *migrations.objects.statements(t._test_databases["default"]).values(),
                    *inserts(conn, dialect),
                ]
    return "\n".join(f"{statement};\n" for statement in statements)


if __name__ == "__main__":
    logging.disable()  # two jobs fail on purpose
    (HERE / VERSION).mkdir(exist_ok=True)
    for name in ("sqlite", "postgresql", "mariadb", "mysql"):
        (file := HERE / VERSION / f"{name}.sql").write_text(dump(name), encoding="utf-8")
        print(file)
