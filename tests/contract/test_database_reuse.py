"""A test sees nothing of the test that had its database before."""

import pytest

from support.databases import Database
from support.ids import FIRST_JOB_ID
from support.jobtable import JobTable
from support.reuse import KINDS, Reusable

pytestmark = pytest.mark.databases("postgresql", "mariadb", "mysql", reason="on SQLite each test gets a new file")


@pytest.fixture
def reusable(database: Database) -> Reusable:
    if type(database) not in KINDS:
        pytest.skip("a cluster's databases aren't reused")
    return KINDS[type(database)](database)


def test_a_reset_removes_rows_and_tables_and_restarts_ids(database: Database, reusable: Reusable) -> None:
    installations = set()
    for _ in range(2):
        with JobTable(database) as table, database.connect() as conn:
            table.add(2)
            assert [row.id for row in table.rows()] == [FIRST_JOB_ID, FIRST_JOB_ID + 1]
            conn.exec_driver_sql("CREATE TABLE orders (id int PRIMARY KEY)")
            conn.exec_driver_sql("INSERT INTO rowlock_pause VALUES ('mail', '2027-01-01')")
            installations.add(conn.exec_driver_sql("SELECT value FROM rowlock_meta WHERE name = 'installation'").one())
        assert reusable.reset()
    assert len(installations) == 2


def test_a_changed_catalog_prevents_reuse(database: Database, reusable: Reusable) -> None:
    for ddl in (
        "CREATE INDEX extra ON rowlock_pause (paused_at)",
        "ALTER TABLE rowlock_pause RENAME COLUMN queue TO name",
        "ALTER TABLE rowlock_pause ADD CHECK (name <> 'mail')",
        "CREATE VIEW pauses AS SELECT 1 AS one",
    ):
        with database.connect() as conn:
            reusable.catalog = reusable.read_catalog(conn)
            conn.exec_driver_sql(ddl)
        assert not reusable.reset(), ddl
