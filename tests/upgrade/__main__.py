"""Store a database of the newest format as SQL, for each kind of database. It needs all three servers."""

import logging
import socket
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import sqlalchemy as sa

from rowlock.store import migrations, schema
from rowlock.testing import TestApp
from support import servers
from support.databases import SQLite, make_database
from upgrade import formats, program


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
                conn.execute(schema.meta.delete().where(schema.meta.c.name.startswith("tests:")))  # the kit's notes
                statements = [
                    *migrations.objects.statements(t._test_databases["default"]).values(),
                    *inserts(conn, dialect),
                ]
    return "\n".join(f"{statement};\n" for statement in statements)


if __name__ == "__main__":
    logging.disable()  # two jobs fail on purpose
    newest = formats.Format(migrations.MIGRATIONS[-1].name)
    if newest.folder.exists():
        raise SystemExit(f"{newest.folder} is already stored, and never changes. Add a migration first.")
    dumps = {kind: dump(kind) for kind in formats.KINDS}
    newest.folder.mkdir()
    for kind, text in dumps.items():
        (newest.folder / f"{kind}.sql").write_text(text, encoding="utf-8")
    print(f'Add this to CHECKSUMS in {formats.__file__}:\n"{newest.migration}": "{newest.checksum()}",')
