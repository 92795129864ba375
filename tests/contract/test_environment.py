"""The ids, the zones and the SQL mode that a run asks for are in force. tests/tooling/test_ci.py shows a landing's."""

from datetime import datetime
from pathlib import Path
from zoneinfo import ZoneInfo

import pytest

from rowlock.store import schema
from support import session_defaults
from support.databases import Database
from support.ids import FIRST_IDS
from support.jobtable import JobTable
from support.suites import SERVERS
from support.zygote import run_python


def skip_on_a_named_server(database: Database) -> None:
    if not database.server.local:
        pytest.skip("a named server can keep its own defaults")


@pytest.mark.sql(*SERVERS)
@pytest.mark.databases(*SERVERS, reason="SQLite has no sessions")
@pytest.mark.skipif(not session_defaults.ZONE, reason="ROWLOCK_TEST_SESSION_ZONE isn't set")
def test_sessions_begin_in_the_chosen_zone(database: Database) -> None:
    skip_on_a_named_server(database)
    local_time = "to_timestamp({})::timestamp" if database.dialect == "postgresql" else "FROM_UNIXTIME({})"
    instant = 1_800_000_000
    expected = datetime.fromtimestamp(instant, ZoneInfo(session_defaults.ZONE)).replace(tzinfo=None)
    for _ in range(2):
        with database.connect() as conn:
            assert conn.exec_driver_sql(f"SELECT {local_time.format(instant)}").scalar() == expected
        database.reset_sessions()  # as before the database is passed to the next test


@pytest.mark.databases("mariadb", "mysql", reason="only they have an SQL mode")
@pytest.mark.skipif(not session_defaults.SQL_MODE, reason="ROWLOCK_TEST_SQL_MODE isn't set")
def test_sessions_begin_in_the_chosen_sql_mode_and_are_still_strict(database: Database) -> None:
    skip_on_a_named_server(database)
    with database.connect() as conn:
        modes = conn.exec_driver_sql("SELECT @@sql_mode").scalar().split(",")
    assert set(modes) >= {"STRICT_TRANS_TABLES", *session_defaults.SQL_MODE.split(",")}


def test_a_forked_process_is_in_the_zone_of_its_environment(tmp_path: Path) -> None:
    (tmp_path / "offset.py").write_text("import time; print(time.localtime().tm_gmtoff // 60)")
    for zone, minutes in {"Asia/Tokyo": 540, "America/Phoenix": -420}.items():
        assert int(run_python("offset.py", folder=tmp_path, TZ=zone).stdout) == minutes


@pytest.mark.sql(*SERVERS)
def test_each_table_begins_at_its_own_id(table: JobTable) -> None:
    numbered = [name for name, each in schema.metadata.tables.items() if each.autoincrement_column is not None]
    assert set(numbered) == set(FIRST_IDS)
    assert table.db.run(table.db.dialect.catalog.next_ids, numbered) == FIRST_IDS
