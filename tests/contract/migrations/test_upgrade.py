"""The database of each release can be migrated, and its waiting work is then finished (S1). See tests/upgrade."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest
from sqlalchemy import Engine, make_url

from rowlock.store import migrations
from rowlock.store.connections.database import Database
from rowlock.store.dialects import DIALECTS
from rowlock.store.sql_context import SqlContext
from rowlock.testing import TestApp
from upgrade import program

VERSIONS = sorted(each.parent for each in Path(program.__file__).parent.glob("*/sqlite.sql"))
ADVICE = "add a migration; before this version's release, run `PYTHONPATH=tests .venv/bin/python -m upgrade` instead"


def test_a_database_is_stored() -> None:
    assert VERSIONS


@pytest.mark.parametrize("kind", ["sqlite", "postgresql", "mariadb", "mysql"])
def test_every_change_of_the_tables_is_a_migration(kind: str) -> None:
    # contract: S1
    db = SqlContext("default", make_url("sqlite://"))
    db.use_server_dialect(DIALECTS[kind])
    for version in VERSIONS:
        stored = (version / f"{kind}.sql").read_text(encoding="utf-8")
        if all(f"'{each.key}'" in stored for each in migrations.MIGRATIONS):
            ddl = {statement for statement in stored.split(";\n\n") if not statement.startswith("INSERT")}
            assert set(migrations.objects.statements(db).values()) == ddl, ADVICE


@pytest.mark.sql
@pytest.mark.parametrize("version", VERSIONS, ids=lambda folder: folder.name)
def test_waiting_work_survives_an_upgrade(
    version: Path, dialect: str, database_url: str, engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: S1
    with engine.execution_options(no_parameters=True).begin() as conn:
        for statement in (version / f"{dialect}.sql").read_text(encoding="utf-8").split(";\n\n"):
            conn.exec_driver_sql(statement)
    with closing(Database("default", database_url)) as store:
        store.run(migrations.migrate, allow_breaking=True)
        assert store.run(migrations.check) == [], ADVICE

    monkeypatch.setattr("rowlock.testing.databases._delete_all_rows", lambda *_: None)  # keep the rows
    program.effects.clear()
    with TestApp(program.app, engine=engine, now=program.STORED_AT) as t:
        assert not program.note.using(key="due").enqueue("duplicate").created
        assert program.note.enqueue("new").created
        program.fulfil.using(key="signal").signal(program.approval, True)
        t.advance(days=1)
        t.drain()
        assert program.note.result(1) == "finished"
        unfinished = [job for job in program.app.jobs.list().items if job.state != "succeeded"]
        assert [(job.job, job.state) for job in unfinished] == [
            ("note", "cancelled"),
            ("book", "cancelled"),
            ("doomed", "dead"),
        ]
    # No "charge" is among them: saved steps don't run again.
    assert sorted(program.effects) == [
        "batch of 2",
        "child",
        "delayed",
        "due",
        "edit 2",
        "invoice 7 2026-02-01 50% 'off' \\ für 🙂",
        "late member",
        "new",
        "nightly 02 02:00",
        "refund",
        "report",
        "retried, attempt 2",
        "shipped with receipt child",
        "shipped with receipt sent signal",
        "shipped with receipt signal",
        "shipped with receipt time",
    ]
