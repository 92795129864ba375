"""The database of each format can be migrated, and its waiting work is then finished (S1). See tests/upgrade."""

import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import closing

import pytest
from sqlalchemy import Engine, make_url
from sqlalchemy.schema import CreateColumn

from rowlock.store import migrations
from rowlock.store.connections.database import Database
from rowlock.store.dialects import dialect_named
from rowlock.store.dialects.ddl import Index
from rowlock.store.migrations.migration import AddColumn, CreateIndex, DropIndex, Migration
from rowlock.store.sql_context import SqlContext
from rowlock.testing import TestApp
from upgrade import program
from upgrade.drop_steps import DropColumn, DropTable
from upgrade.formats import CHECKSUMS, KINDS, Format

pytestmark = pytest.mark.citus

FORMATS = [Format(migration) for migration in CHECKSUMS]
every_format = pytest.mark.parametrize("stored", FORMATS, ids=CHECKSUMS)
ADVICE = "Stored formats never change. Add a migration, as contributing/tables.md describes."


@every_format
def test_a_stored_format_never_changes(stored: Format) -> None:
    # contract: S1
    assert sorted(each.name for each in stored.folder.iterdir()) == sorted(f"{kind}.sql" for kind in KINDS), ADVICE
    assert stored.checksum() == CHECKSUMS[stored.migration], ADVICE


def test_each_migration_has_its_format_stored() -> None:
    # contract: S1
    assert list(CHECKSUMS) == [each.name for each in migrations.MIGRATIONS], "Run `python -m upgrade`."


def test_the_initial_migration_has_no_steps() -> None:
    # contract: S1
    assert migrations.MIGRATIONS[0] == Migration("initial", ()), ADVICE


def test_the_migrations_of_format_2_never_change() -> None:
    # contract: S1
    def spelled_out(step: object) -> object:
        return f"{step.table}.{CreateColumn(step.column)}" if isinstance(step, AddColumn) else step

    key_index = Index("rowlock_job", "key", "key, id", where="length(key) IS NOT NULL", mysql="`key`(766), id")
    released = migrations.MIGRATIONS[1:4]
    assert {each.name: list(map(spelled_out, each.steps)) for each in released} == {
        "step_checks": ["rowlock_step.digests TEXT", "rowlock_step.in_branch INTEGER", "rowlock_step.result_type TEXT"],
        "running_rows": ["rowlock_worker.running_rows TEXT"],
        "key_index": [CreateIndex(key_index)],
    }, ADVICE
    assert not any(each.breaking for each in released), ADVICE


def names_changed_by(later: Sequence[Migration]) -> set[str]:
    """Return the indexes, tables and `table.column`s that the steps of these migrations add or drop."""
    names = set()
    for step in (step for migration in later for step in migration.steps):
        match step:
            case AddColumn():
                names.add(f"{step.table}.{step.column.name}")
            case DropColumn():
                names.add(f"{step.table}.{step.name}")
            case CreateIndex():
                names.add(step.index.name)
            case DropIndex():
                names.add(step.name)
            case DropTable():
                names.add(step.table)
    return names


def definitions(statements: Iterable[str], ignored: set[str]) -> dict[str, list[str]]:
    """Return the lines of the DDL by table, without those that name something in `ignored`."""
    by_table = defaultdict(list)
    for statement in sorted(each for each in statements if not each.startswith("INSERT")):
        table = re.search(r"(?:TABLE|ON) (rowlock_\w+)", statement)[1]
        for line in statement.splitlines():
            words = re.findall(r"\w+", line)
            if ignored.isdisjoint([*words, *(f"{table}.{word}" for word in words)]) and table not in ignored:
                by_table[table].append(line.removesuffix(","))
    return by_table


@pytest.mark.parametrize("kind", KINDS)
@every_format
def test_the_tables_differ_from_a_format_only_by_later_migrations(stored: Format, kind: str) -> None:
    # contract: S1
    db = SqlContext("default", make_url("sqlite://"))
    db.use_server_dialect(dialect_named(kind))
    later = migrations.MIGRATIONS[[each.name for each in migrations.MIGRATIONS].index(stored.migration) + 1 :]
    then = definitions(stored.statements(kind), names_changed_by(later))
    now = definitions(migrations.objects.statements(db).values(), names_changed_by(later))
    if later:  # a new table needs a migration, but no step
        now = {table: lines for table, lines in now.items() if table in then}
    assert now == then, ADVICE


@pytest.mark.sql
@every_format
def test_waiting_work_survives_an_upgrade(
    stored: Format, dialect: str, database_url: str, engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: S1
    with engine.execution_options(no_parameters=True).begin() as conn:
        for statement in stored.statements(dialect):
            conn.exec_driver_sql(statement)
    with closing(Database("default", database_url)) as store:
        store.run(migrations.migrate, allow_breaking=True)
        assert store.run(migrations.check) == [], ADVICE

    monkeypatch.setattr("rowlock.testing.real_jobs.find_refusal", lambda *_: None)  # accept the stored jobs
    monkeypatch.setattr("rowlock.testing.leftovers.delete_all_rows", lambda *_: None)  # keep the rows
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
        *([] if stored.migration == "initial" else ["paid 3.00"]),
        "refund",
        "report",
        "retried, attempt 2",
        "shipped with receipt child",
        "shipped with receipt sent signal",
        "shipped with receipt signal",
        "shipped with receipt time",
    ]
