"""A declaration concerns only its own database, even if another has a table, a job or a schedule of the same name."""

import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import App, Archive, Context, Lease, Lifecycle, QueueTable, Retention, State
from rowlock.errors import NotFound, WrongDatabase
from rowlock.features.schedules.resolver import Resolver, SuspendReason
from rowlock.testing import TestApp
from rowlock.worker.registry import KnownVersions, jobs_of
from support import ready
from support.cli import commands
from support.databases import SQLite
from support.jobtable import NOON
from support.metrics import counted
from support.waiting import wait_until

NAMES = ("default", "books")
DAY = timedelta(days=1)
WEEK = Lifecycle("transient", retention=Retention("7d"))
Engines = dict[str, sa.Engine]

metadata = sa.MetaData()
bill = sa.Table(
    "bill",
    metadata,
    sa.Column("id", sa.Integer, primary_key=True),
    sa.Column("kind", sa.Text),
    sa.Column("body", sa.Text),
    *(sa.Column(name, sa.DateTime) for name in ("created_at", "run_at", "locked_until")),
)
old_bill = bill.to_metadata(metadata, name="old_bill")
BILLS = QueueTable(bill, id="id", payload="body", group="kind", run_at="run_at", lease="locked_until", claim=Lease())


@pytest.fixture
def engines(tmp_path: Path) -> Iterator[Engines]:
    with ExitStack() as ending:
        made = {}
        for name in NAMES:
            database = SQLite(tmp_path / f"{name}.db")
            with closing(App(database.url)) as app:
                ready.migrate(database, app.migrate)
            made[name] = sa.create_engine(database.url)
            ending.callback(made[name].dispose)
            metadata.create_all(made[name])
        yield made


@pytest.fixture
def app(engines: Engines) -> Iterator[App]:
    with closing(App(databases=engines)) as made:
        yield made


def add_to_both(engines: Engines, table: sa.Table, **values: Any) -> None:
    for name, engine in engines.items():
        with engine.begin() as conn:
            conn.execute(table.insert().values({"body": name, **values}))


def count(engines: Engines, table: sa.Table) -> dict[str, int]:
    counts = {}
    for name, engine in engines.items():
        with engine.connect() as conn:
            counts[name] = len(conn.execute(table.select()).all())
    return counts


@dataclass
class Invoice:
    cents: int


def ignore(body: str) -> None: ...


def test_a_lifecycle_sweeps_only_its_own_database(app: App, engines: Engines) -> None:  # contract: N3
    app.lifecycle(bill, WEEK, database="books")
    app.subscribe(BILLS)(ignore)  # in the same database, this would protect the row
    add_to_both(engines, bill, created_at=NOON - 8 * DAY)
    with TestApp(app, engine=engines, now=NOON) as t:
        t.sweep()
    assert count(engines, bill) == {"default": 1, "books": 0}


def test_an_archive_expires_only_in_its_own_database(app: App, engines: Engines) -> None:  # contract: N7
    app.lifecycle(bill, Lifecycle("audit", archive=Archive(old_bill, after="1d", keep="7d", database="books")))
    add_to_both(engines, old_bill, created_at=NOON - 30 * DAY)
    with TestApp(app, engine=engines, now=NOON) as t:
        t.sweep()
    assert count(engines, old_bill) == {"default": 1, "books": 0}


def test_each_subscription_gets_the_rows_of_its_own_database(app: App, engines: Engines) -> None:  # contract: Q1
    received = []

    @app.subscribe(BILLS)
    def send(body: str) -> None:
        received.append(("send", body))

    @app.subscribe(BILLS, database="books")
    def book(body: str) -> None:
        received.append(("book", body))

    add_to_both(engines, bill)
    with TestApp(app, engine=engines) as t:
        t.drain()
    assert sorted(received) == [("book", "books"), ("send", "default")]


def test_a_worker_needs_a_queue_table_only_in_its_database(app: App, engines: Engines) -> None:  # contract: Q1
    app.subscribe(BILLS, database="books")(ignore)
    add_to_both(engines, bill)
    bill.drop(engines["default"])
    with app.worker_thread():
        wait_until(lambda: count({"books": engines["books"]}, bill) == {"books": 0})


def test_status_and_metrics_read_a_queue_table_only_in_its_database(app: App, engines: Engines) -> None:  # contract: O8
    @app.subscribe(BILLS, database="books", fifo=True)
    def book(body: Invoice) -> None: ...

    add_to_both(engines, bill, kind="ann", run_at=NOON + 9_000 * DAY)
    add_to_both(engines, bill, kind="ann", run_at=NOON - 9_000 * DAY)
    status = app.status()
    for kind in ("held_group", "unreadable_row"):
        assert [each.database for each in status.problems if each.kind == kind] == ["books"]
    assert [each.table for each in app.queues.list(database="default") if each.table] == []
    samples = [each for metric in counted(app) for each in metric.samples]
    assert sum(each.value for each in samples if each.labels.get("state") == "due") == 1


def test_only_its_own_database_knows_a_job(app: App) -> None:
    @app.job(max_attempts=1, timeout=5, database="books", queue="ledger")
    def close_day() -> None: ...

    fingerprint = close_day.prepare()._request.fingerprint
    for name, db in app.databases.items():
        knows = {
            "worker": close_day in jobs_of(app, db),
            "replay": bool(list(KnownVersions(app, db))),
            "scheduler": Resolver(app, db).check_version(close_day.name, fingerprint) is not SuspendReason.UNKNOWN_JOB,
            "queues": "ledger" in [each.name for each in app.queues.list(database=name)],
        }
        assert knows == dict.fromkeys(knows, name == "books")


def test_a_schedule_exists_only_in_the_database_of_its_job(app: App, engines: Engines) -> None:  # contract: T1
    @app.job(max_attempts=1, timeout=5, database="books", schedule="@daily")
    def close_day() -> None: ...

    with TestApp(app, engine=engines, now=NOON) as t:
        t.drain()
        t.advance(DAY)
        t.drain()
        assert [len(app.jobs.list(database=name).items) for name in NAMES] == [0, 1]
        with pytest.raises(NotFound):
            app.schedules.pause(close_day.name, database="default")


def test_a_batch_and_a_parent_refuse_a_job_of_another_database(app: App, engines: Engines) -> None:
    @app.job(max_attempts=1, timeout=5, database="books")
    def close_day() -> None: ...

    @app.job(max_attempts=1, timeout=5)
    def report(ctx: Context) -> None:
        ctx.child("close", close_day.prepare())

    with TestApp(app, engine=engines, allow_failures=True) as t:
        with pytest.raises(WrongDatabase), app.batch(then=report) as batch:
            close_day.using(batch=batch).enqueue()
        id = report.enqueue().id
        t.drain()
        parent = app.jobs.get(id, database="default")
    assert (parent.state, parent.error_class) == (State.DEAD, "rowlock.errors.StepError")


def test_a_command_names_the_databases_that_it_leaves_out(
    engines: Engines, tmp_path: Path, capsys: Any, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: J13
    app = App(databases={**engines, "telemetry": f"sqlite:///{tmp_path}/telemetry.db"})
    app.migrate()
    app.queues.pause("mail", database="books")
    monkeypatch.setitem(sys.modules, "shop", SimpleNamespace(app=app))
    monkeypatch.setenv("ROWLOCK_APP", "shop:app")
    partial = ["jobs list", "jobs counts", "jobs cancel --job render --yes", "queues list", "queues pause mail"]
    with commands(capsys, tmp_path) as cli:
        for command in [*partial, "limits list", "workers"]:
            done = cli(*command.split(), "--json")
            assert (done.code, done.json is not None, "left out: books." in done.err) == (0, True, True), command
            assert "left out" not in cli(*command.split(), "--database", "default").err
        for command in ("audit", "status", "schedules list", "retention"):
            assert "left out" not in cli(*command.split()).err
        assert len(cli("audit", "--json").json["items"]) == 2
