"""New tables in `public` are closed to the roles of a host's public API, whatever the default privileges say (S1)."""

from collections.abc import Iterator
from contextlib import closing

import pytest
import sqlalchemy as sa

from rowlock import App
from rowlock.store import migrations, schema
from rowlock.store.migrations.migration import Migration
from support.databases import Database

pytestmark = [pytest.mark.rest, pytest.mark.databases("postgresql", reason="S1: Supabase runs PostgreSQL")]
ROLES = ("anon", "authenticated", "reporting")


@pytest.fixture
def conn(own_database: Database) -> Iterator[sa.Connection]:
    """A connection to a database that grants each new table to `ROLES`. Roles belong to the whole server."""
    with own_database.connect() as conn:
        conn.exec_driver_sql("CREATE SCHEMA jobs")
        for role in ROLES:
            conn.exec_driver_sql(f"CREATE ROLE {role}")
            conn.exec_driver_sql(f"ALTER DEFAULT PRIVILEGES IN SCHEMA public, jobs GRANT ALL ON TABLES TO {role}")
    with own_database._engine.execution_options(isolation_level="AUTOCOMMIT").connect() as conn:
        yield conn
        conn.exec_driver_sql(f"DROP OWNED BY {', '.join(ROLES)}")
        conn.exec_driver_sql(f"DROP ROLE {', '.join(ROLES)}")


def create_app(database: Database, **settings: str) -> closing[App]:
    return closing(App(settings={"database": {"default": {"url": database.url, **settings}}}))


def grantees(conn: sa.Connection) -> dict[str, int]:
    """Return how many of Rowlock's tables each role has a right on."""
    rows = conn.exec_driver_sql(
        "SELECT grantee, count(DISTINCT table_name) FROM information_schema.table_privileges"
        " WHERE starts_with(table_name, 'rowlock_') AND grantee <> current_user GROUP BY 1"
    )
    return dict(rows.all())


def migrate(app: App, conn: sa.Connection, how: str) -> None:
    if how == "migrate":
        app.migrate()
        return
    db = app.databases["default"]
    for statement in db.run(migrations.upgrade_script) or migrations.script(db):
        if not statement.startswith("\\"):  # a command of psql
            conn.exec_driver_sql(statement)


@pytest.mark.parametrize("how", ["migrate", "script"])
@pytest.mark.parametrize("settings", [{}, {"schema": "public"}], ids=["default", "named"])
def test_the_api_has_no_right_on_any_new_table(
    own_database: Database, conn: sa.Connection, monkeypatch: pytest.MonkeyPatch, how: str, settings: dict[str, str]
) -> None:
    # contract: S1
    with create_app(own_database, **settings) as app:
        migrate(app, conn, how)
        assert grantees(conn) == {"reporting": len(schema.metadata.tables)}

        conn.exec_driver_sql("DROP TABLE rowlock_pause")  # a repair
        migrate(app, conn, how)
        assert grantees(conn) == {"reporting": len(schema.metadata.tables)}

        conn.exec_driver_sql("DROP TABLE rowlock_pause")  # an upgrade that adds a table
        conn.exec_driver_sql("GRANT INSERT ON rowlock_job TO authenticated")
        monkeypatch.setattr(migrations, "MIGRATIONS", (*migrations.MIGRATIONS, Migration("pauses", ())))
        migrate(app, conn, how)
        assert grantees(conn) == {"reporting": len(schema.metadata.tables), "authenticated": 1}


@pytest.mark.parametrize("chosen_by", ["setting", "search_path"])
def test_the_privileges_of_another_schema_stay(own_database: Database, conn: sa.Connection, chosen_by: str) -> None:
    # contract: S1
    if chosen_by == "search_path":
        conn.exec_driver_sql(f"ALTER DATABASE {own_database.sync_url.database} SET search_path = jobs")
    with create_app(own_database, **({"schema": "jobs"} if chosen_by == "setting" else {})) as app:
        app.migrate()
    assert grantees(conn) == dict.fromkeys(ROLES, len(schema.metadata.tables))
