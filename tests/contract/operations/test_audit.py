"""The audit log records each operator action with its time, count and actor (O6)."""

import re
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

from rowlock import App, JobGroup
from rowlock.errors import ArgumentError, InvalidState
from rowlock.store.admin import audit
from rowlock.store.admin.audit import Action
from rowlock.types import AuditEntry
from support.databases import Database
from support.jobtable import FINGERPRINT, JobTable, failing


@pytest.fixture
def app(app_factory: Callable[..., App]) -> App:
    made = app_factory()

    @made.job(name="a", max_attempts=5, timeout=1)
    def a() -> None:
        pass

    return made


def audit_entries(app: App, **wanted: Any) -> list[tuple[str, dict[str, Any], int, str | None]]:
    return [(each.action, dict(each.detail), each.count, each.by) for each in app.audit.list(**wanted).items]


def test_each_action_is_one_row_with_its_target(app: App, table: JobTable) -> None:  # contract: O6
    [first, second] = table.dead(2)
    blocked = table.dead(
        1,
        state="blocked",
        error_category="unknown_job",
        fingerprint=app.declared_jobs["a"]._definition.parameters.fingerprint,
    )
    before = table.now()
    app.jobs.replay(first, by="Zoë")
    app.jobs.purge(second)
    app.jobs.replay(job="a", category="unknown_job", by="cron", runnable=True)
    assert audit_entries(app) == [
        ("replay", {"job": "a", "category": "unknown_job"}, 1, "cron"),
        ("purge", {"id": second}, 1, None),
        ("replay", {"id": first}, 1, "Zoë"),
    ]
    assert audit_entries(app, action="replay")[1:] == audit_entries(app, by="Zoë") == audit_entries(app, limit=3)[2:]
    assert all(before <= each.at <= table.now() for each in app.audit.list().items)
    assert table.row(blocked[0]).state == "pending"


def test_an_action_without_effect_is_not_audited(app: App, table: JobTable) -> None:  # contract: O6
    table.dead(3)
    app.jobs.replay(state="dead", dry_run=True, by="me")
    app.jobs.purge(state="blocked")
    [running] = [lease.id for lease in table.running()]
    with pytest.raises(InvalidState):
        app.jobs.purge(running)
    assert audit_entries(app) == []


@pytest.mark.sql
def test_an_action_over_many_transactions_is_one_row(app: App, table: JobTable) -> None:  # contract: O6
    table.dead(450)
    app.jobs.replay(state="dead", older_than="1s", queue="default")
    assert audit_entries(app) == [("replay", {"state": "dead", "queue": "default", "older_than": 1.0}, 450, None)]


@pytest.mark.parametrize(
    ("what", "state"), [("replay", "dead"), ("purge", "dead"), ("replay", "blocked"), ("cancel", "pending")]
)
def test_an_interrupted_action_audits_its_completed_part(app: App, table: JobTable, what: str, state: str) -> None:
    # contract: O2, O3, O4, O6: what is many is done in bounded transactions
    known = {"fingerprint": app.declared_jobs["a"]._definition.parameters.fingerprint, "error_category": "unknown_job"}
    ids = table.dead(450, state=state, **(known if state == "blocked" else {}))
    writes: list[str] = []

    def third(statement: str) -> bool:
        if re.search(r"(UPDATE|DELETE FROM) [`\"]?rowlock_job\b", statement):
            writes.append(statement)
        return len(writes) == 3

    with failing(sa.Engine, third, lambda: RuntimeError("cut off"), 1), pytest.raises(RuntimeError, match="cut off"):
        getattr(app.jobs, what)(queue="default", **({"runnable": True} if state == "blocked" else {}))
    assert [row.id for row in table.rows() if row.state == state] == ids[400:]
    assert audit_entries(app) == [(what, {"queue": "default"}, 400, None)]


def test_the_entry_commits_and_rolls_back_with_the_action(app: App, table: JobTable, engine: sa.Engine) -> None:
    # contract: O6, O2
    ids = table.dead(3)
    with Session(engine) as session:
        app.jobs.replay(ids[0], connection=session)
        session.rollback()
    assert audit_entries(app) == []
    with Session(engine) as session, session.begin():
        app.jobs.purge(ids[0], connection=session)
        app.jobs.replay(state="dead", connection=session, by="me")
    assert audit_entries(app) == [("replay", {"state": "dead"}, 2, "me"), ("purge", {"id": ids[0]}, 1, None)]


@pytest.mark.databases(
    "mariadb", "mysql", reason="E2: on other databases, a session's character set loses no character"
)
def test_strings_survive_a_legacy_character_set(app: App, table: JobTable, database: Database) -> None:
    # contract: O6, O2
    [id_] = table.dead(job="Überweisung 支付", key="ключ")
    table.dead(job="?berweisung ??")
    old = sa.create_engine(database.sync_url.update_query_dict({"charset": "latin1"}))
    with Session(old) as session, session.begin():
        app.jobs.replay(job="Überweisung 支付", key="ключ", by="Иван", connection=session)
    old.dispose()
    assert table.row(id_).state == "pending"
    assert audit_entries(app) == [("replay", {"job": "Überweisung 支付", "key": "ключ"}, 1, "Иван")]


async def test_the_log_is_read_in_pages(app: App, table: JobTable) -> None:  # contract: O6
    for id_ in table.dead(5):
        await app.jobs.apurge(id_)
    page = app.audit.list(limit=2)
    seen = list(page.items)
    while page.next is not None:
        page = app.audit.list(limit=2, after=page.next)
        seen += page.items
    assert [each.id for each in seen] == [each.id for each in app.audit.list().items]
    assert len(seen) == 5
    await app.aclose()


@pytest.mark.parametrize(
    "wanted", [{"action": "destroy"}, {"by": ""}, {"by": "x" * 256}, {"by": 1}, {"limit": 0}, {"after": -1}], ids=repr
)
def test_an_invalid_filter_is_refused(app: App, wanted: dict[str, Any]) -> None:  # contract: O6, Z1
    with pytest.raises(ArgumentError, match=next(iter(wanted))):
        app.audit.list(**wanted)


def test_each_action_has_a_name(table: JobTable) -> None:  # contract: O6
    for action in Action:
        table.db.run(audit.write_entry, action, count=2, detail={"queue": "a", "for": timedelta(seconds=90)}, by="me")
    found = table.db.run(audit.list_).items
    assert [(each.action, each.count, each.detail) for each in reversed(found)] == [
        (word, 2, {"queue": "a", "for": 90.0})
        for word in (
            "enqueue",
            "replay",
            "purge",
            "cancel",
            "run_now",
            "rerun",
            "update",
            "prioritize",
            "signal",
            "discard_signal",
            "pause",
            "resume",
            "accept",
            "delete",
            "forget",
            "run",
            "limit",
            "view",
        )
    ]
    assert isinstance(found[0], AuditEntry)
    assert FINGERPRINT not in repr(found)


async def test_a_telemetry_database_holds_the_entries_of_all(
    app_factory: Callable[..., App], database: Database, tmp_path: Path, async_engine: Any
) -> None:
    # contract: O6, N9
    jobs = JobGroup(database="main")

    @jobs.job(name="a", max_attempts=5, timeout=1)
    def a() -> None:
        pass

    databases = {"main": database.url, "telemetry": f"sqlite:///{tmp_path}/telemetry.db"}
    settings = {"database": {name: {"url": url} for name, url in databases.items()}, "runtime": {"mode": "worker"}}
    app = app_factory(jobs, settings=settings)
    with JobTable(database, real_time=True) as table:
        ids = table.dead(450)
        app.jobs.replay(ids[0], database="main", by="me")
        await app.jobs.areplay(state="dead", database="main")
        async with async_engine() as engine, engine.begin() as connection:
            await app.queues.apause("q", connection=connection, database="main")
        with table.db.engine().connect() as conn:
            assert conn.exec_driver_sql("SELECT COUNT(*) FROM rowlock_audit").scalar_one() == 0
    for name in ("main", "telemetry"):
        assert audit_entries(app, database=name) == [
            ("pause", {"database": "main", "queue": "q"}, 1, None),
            ("replay", {"database": "main", "state": "dead"}, 449, None),
            ("replay", {"database": "main", "id": ids[0]}, 1, "me"),
        ]
    await app.aclose()
