"""Pass a migrated database on from test to test, because creating and dropping its tables costs more than most tests.

After a test, its own tables are dropped and Rowlock's are emptied. If it changed anything else in the catalog, the next
test gets a new database.
"""

import re
from collections.abc import Iterator
from contextlib import closing, contextmanager

import sqlalchemy as sa

from rowlock import App
from support import ready
from support.databases import Database, MariaDB, MySQL, PostgreSQL, make_database
from support.ids import FIRST_IDS, restart_ids
from support.servers import Server

_idle: dict[str, Reusable] = {}


@contextmanager
def migrated(server: Server, dialect: str) -> Iterator[Database]:
    """Lend a database with Rowlock's tables. On a cluster it is empty, and isn't reused."""
    if (reusable := _idle.pop(dialect, None)) is None:
        database = make_database(server, dialect)
        if type(database) not in KINDS:
            yield database
            database.clear()
            return
        reusable = KINDS[type(database)](database)
    database = reusable.database
    database.prepared_tables, database.is_migrated = reusable.tables, False
    yield database
    if reusable.reset():
        _idle[dialect] = reusable
    else:
        database.clear()


def close() -> None:
    """Release the idle databases."""
    while _idle:
        _idle.popitem()[1].database.clear()


class Reusable:
    """A migrated database, and a snapshot of its catalog."""

    def __init__(self, database: Database) -> None:
        self.database = database
        with closing(App(database.url)) as app:
            ready.migrate(database, app.migrate)
        with database.connect() as conn:
            self.tables = database.table_names(conn)
            self.meta = dict(conn.exec_driver_sql("SELECT name, value FROM rowlock_meta").all())
            self.catalog = self.read_catalog(conn)

    def reset(self) -> bool:
        """Undo what a test did. Return False if that isn't possible."""
        self.database.reset_sessions()
        with self.database.connect() as conn:
            found = self.database.table_names(conn)
            if not found >= self.tables:
                return False
            self.database.drop_tables(conn, found - self.tables)
            if self.read_catalog(conn) != self.catalog:
                return False
            self.delete_rows(conn)
            meta = self.meta | {"installation": ready.new_installation()}
            conn.execute(sa.text(ready.META), [{"name": name, "value": value} for name, value in meta.items()])
        return True

    def read_catalog(self, conn: sa.Connection) -> object:
        """Return a value that changes with any DDL."""
        raise NotImplementedError

    def delete_rows(self, conn: sa.Connection) -> None:
        """Empty all tables, and restart their ids."""
        raise NotImplementedError


class ReusablePostgreSQL(Reusable):
    # Lower oids are the system's. Statistics and bloat count as changes, because they affect query plans.
    CATALOG = """
        SELECT oid, concat_ws(' ', xmin, reltuples, pg_relation_size(oid) > 100000) FROM pg_class WHERE oid >= 16384
        UNION ALL SELECT attrelid, sum(xmin::text::bigint)::text
            FROM pg_attribute WHERE attrelid >= 16384 GROUP BY attrelid
        UNION ALL SELECT indexrelid, xmin::text FROM pg_index WHERE indexrelid >= 16384
        UNION ALL SELECT seqrelid, xmin::text FROM pg_sequence
        UNION ALL SELECT oid, xmin::text FROM pg_namespace
        UNION ALL SELECT classid, sum(objid::bigint)::text FROM pg_depend WHERE objid >= 16384 GROUP BY classid
    """

    def read_catalog(self, conn: sa.Connection) -> object:
        return conn.exec_driver_sql(f"SELECT string_agg(c::text, '' ORDER BY c) FROM ({self.CATALOG}) c").scalar()

    def delete_rows(self, conn: sa.Connection) -> None:
        deletes = "".join(f"DELETE FROM {table};" for table in self.tables)
        conn.exec_driver_sql(deletes + ";".join(restart_ids("postgresql")))


class ReusableMySQL(Reusable):
    OTHER_OBJECTS = """
        SELECT @@collation_database,
            (SELECT count(*) FROM information_schema.triggers WHERE event_object_schema = :name),
            (SELECT count(*) FROM information_schema.routines WHERE routine_schema = :name),
            (SELECT count(*) FROM information_schema.tables WHERE table_schema = :name)
    """
    NEXT_ID = re.compile(r" AUTO_INCREMENT=(\d+)")

    def read_catalog(self, conn: sa.Connection) -> object:
        ddl = {table: conn.exec_driver_sql(f"SHOW CREATE TABLE {table}").one()[1] for table in self.tables}
        self.with_used_ids = {
            table for table in FIRST_IDS if self.NEXT_ID.findall(ddl[table]) != [str(FIRST_IDS[table])]
        }
        others = conn.execute(sa.text(self.OTHER_OBJECTS), {"name": self.database.parsed.database}).one()
        return others, {table: self.NEXT_ID.sub("", ddl[table]) for table in ddl}

    def delete_rows(self, conn: sa.Connection) -> None:
        for table in self.with_used_ids:
            conn.exec_driver_sql(f"TRUNCATE TABLE {table}")
        for table in self.tables - self.with_used_ids:
            conn.exec_driver_sql(f"DELETE FROM {table}")
        for statement in restart_ids(self.database.dialect, self.with_used_ids):
            conn.exec_driver_sql(statement)


KINDS: dict[type[Database], type[Reusable]] = {
    PostgreSQL: ReusablePostgreSQL,
    MariaDB: ReusableMySQL,
    MySQL: ReusableMySQL,
}
