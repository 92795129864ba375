"""Statements that must not make MariaDB create a temporary table on disk."""

import pytest

from rowlock.features.steps import sql
from support.jobtable import JobTable


@pytest.mark.databases("mariadb", reason="only MariaDB can't keep a TEXT column in a temporary table in memory")
def test_a_wait_reads_its_signal_without_one(table: JobTable) -> None:
    def read(conn, db):
        status = "SHOW SESSION STATUS LIKE 'Created_tmp_disk_tables'"
        sql.send(conn, db, 1, "say", '"first"')
        sql.send(conn, db, 1, "say", '"second"')
        before = conn.exec_driver_sql(status).one()
        found, _ = sql.next_signal(conn, db, 1, "say", None)
        return found.value, conn.exec_driver_sql(status).one() == before

    assert table.db.run(read) == ('"first"', True)
