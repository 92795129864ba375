"""Listing, filtering, showing and counting jobs (O1)."""

import pickle
from collections.abc import Callable, Iterator
from dataclasses import asdict
from datetime import timedelta
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import App, Context, State
from rowlock.errors import ArgumentError, NotFound
from rowlock.store.clock import Clock
from rowlock.testing import TestApp
from support.databases import Database
from support.jobtable import JobTable
from support.statements import all_statements

AppFactory = Callable[..., App]


@pytest.fixture
def app(app_factory: AppFactory, table: JobTable) -> App:
    return app_factory()


def ended(table: JobTable, state: str, **columns: Any) -> int:
    return table.add(state=state, finished_at=table.now(), **columns)[0]


# --- list -------------------------------------------------------------------------------------------------------------


@pytest.mark.sql
def test_filters_work_alone_and_combined(app: App, table: JobTable) -> None:
    # contract: O1
    old = timedelta(days=3)
    dead = ended(
        table, "dead", job="mail.send", error_category="failed", queue="mail", key="k", error_class="smtplib.Refused"
    )
    blocked = ended(table, "blocked", job="mail.send", error_category="unknown_job", created_at=table.now() - old)
    [pending] = table.add(job="Mail.send", key="K")
    [running] = [lease.id for lease in table.running(queue="mail")]

    def found(**wanted: Any) -> set[int]:
        return {record.id for record in app.jobs.list(**wanted).items}

    assert found() == {dead, blocked, pending, running}
    assert found(state="dead") == found(state=State.DEAD) == {dead}
    assert found(job="mail.send") == {dead, blocked}
    assert found(job="Mail.send") == {pending}
    assert found(queue="mail") == {dead, running}
    assert found(category="unknown_job") == {blocked}
    assert found(error_class="smtplib.Refused") == {dead}
    assert found(error_class="smtplib") == set()
    assert found(key="k") == {dead}
    assert found(key="k ") == found(key="ḱ") == set()
    assert found(older_than=timedelta(days=2)) == found(older_than=172_800) == {blocked}
    assert found(older_than=0) == {dead, blocked, pending, running}
    assert found(state="dead", job="mail.send", queue="mail", category="failed", key="k") == {dead}
    assert found(state="dead", queue="default") == set()


def test_pages_are_newest_first_and_stable_under_inserts(app: App, table: JobTable) -> None:
    # contract: O1
    ids = table.add(25, queue="a")
    page = app.jobs.list(queue="a", limit=10)
    seen = [record.id for record in page.items]
    while page.next is not None:
        table.add(3, queue="a")
        page = app.jobs.list(queue="a", limit=10, after=page.next)
        seen += [record.id for record in page.items]
    assert seen == ids[::-1]
    exact = app.jobs.list(queue="a", limit=31)
    assert (len(exact.items), exact.next) == (31, None)
    assert app.jobs.list(queue="nobody's").items == []


@pytest.mark.parametrize(
    "wanted",
    [
        {"limit": 0},
        {"limit": 1_001},
        {"limit": True},
        {"state": "done"},
        {"state": 1},
        {"job": 1},
        {"older_than": -1},
        {"key": "a\0b"},
        {"job": "\udcff"},
        {"after": "1"},
        {"after": -1},
    ],
    ids=repr,
)
def test_an_invalid_filter_is_refused(app: App, wanted: dict[str, Any]) -> None:
    # contract: O1, Z1
    with pytest.raises(ArgumentError, match=next(iter(wanted))):
        app.jobs.list(**wanted)


@pytest.mark.parametrize("value", ["' OR 1 = 1 --", "%", "_", "\\", '"', "`", ":key", "%(key)s", "{key}"])
def test_a_filter_is_a_value_never_sql(app: App, table: JobTable, value: str) -> None:
    # contract: O1, Z2
    table.add(2)
    assert app.jobs.list(job=value, queue=value, category=value, key=value).items == []


# --- one --------------------------------------------------------------------------------------------------------------


async def test_a_job_is_shown_with_column_names_and_no_payload(app: App, table: JobTable) -> None:
    # contract: O1, S6
    earlier = {"claimed_by": "host:7", "error_category": "failed"}
    [lease] = table.running(payload='"a secret"', key="k", headers='{"trace":"é"}', **earlier)
    row = table.row(lease.id)
    record = await app.jobs.aget(lease.id)
    assert record == app.jobs.get(lease.id) == app.jobs.list().items[0] == (await app.jobs.alist()).items[0]
    names = set(type(record).__slots__)
    more = {"error_location", "waits_for", "progress", "result_expires_at", "timeout", "cancel_at"}
    more |= {"may_be_half_done", "worker_gone"}
    hidden = {"payload", "token", "handed_back", "wait_key", "ordered", "hold", "suspicion", "checkpoint_at", "nonce"}
    renamed = {"claimed_by": "worker", "error_category": "category"}
    columns = {renamed.get(name, name): value for name, value in row._asdict().items()}
    assert names == columns.keys() - hidden - {"timeout_ms", "in_shutdown"} | more
    assert record.timeout.total_seconds() * 1000 == row.timeout_ms
    stored = {name: columns[name] for name in names - more} | {"run_number": 1, "headers": {"trace": "é"}}
    assert {name: getattr(record, name) for name in names - more} == stored
    assert "secret" not in repr(record)
    assert lease.token not in repr(record)
    assert app.jobs.payload(lease.id) == b'"a secret"'
    await app.aclose()


def exports(app: App, t: TestApp, number: int) -> list[int]:
    """Run jobs that report different progress. The even ones store a result, and the others fail."""
    ids = [app.declared_jobs["export"].using(headers={"n": str(n)}).enqueue(n).id for n in range(number)]
    t.drain()
    return ids


@pytest.fixture
def t(app: App, engine: sa.Engine) -> Iterator[TestApp]:
    @app.job(name="export", max_attempts=1, timeout=30, keep_result="1h")
    def export(ctx: Context, n: int) -> int:
        ctx.progress(n, 99)
        return n // (1 - n % 2)

    with TestApp(app, engine=engine, allow_failures=True) as t:
        yield t


@pytest.mark.sql
def test_every_call_returns_the_whole_record(app: App, t: TestApp) -> None:  # contract: O1, P2
    ids = exports(app, t, 3)
    whole = [app.jobs.get(id) for id in reversed(ids)]
    assert [job.progress and job.progress.done for job in whole] == [2, 1, 0]
    assert [job.result_expires_at for job in whole] == [t.now + timedelta(hours=1), None, t.now + timedelta(hours=1)]
    for options in ({}, {"job": "export"}, {"search": "export"}, {"job": "export", "timeout": 600}):
        assert app.jobs.list(**options).items == whole
    assert app.jobs.list(state="succeeded").items == whole[::2]
    assert app.jobs.list(state="dead", search="export", timeout=600).items == [whole[1]]
    assert [group.latest for group in app.jobs.failures()] == [whole[1]]


def test_a_page_takes_as_many_statements_for_few_jobs_as_for_many(app: App, t: TestApp, database: Database) -> None:
    # contract: O1
    exports(app, t, 12)
    counts: list[int] = []
    for limit in (2, 12):
        with all_statements(database) as sent:
            assert all(job.progress for job in app.jobs.list(limit=limit).items)
        counts.append(len(sent))
    assert counts[0] == counts[1] > 0


def test_unreadable_headers_are_empty_and_break_no_list(app: App, table: JobTable) -> None:  # contract: O1
    damaged = [None, "", "{", "[]", "7", '{"a":1}', r'{"a":"\ud800"}', "[" * 5_000]
    for headers in [*damaged, '{"a":"é"}']:
        table.add(headers=headers)
    good, *others = app.jobs.list().items
    assert [job.headers for job in others] == [{}] * len(damaged)
    # Web frameworks serialize a record with `asdict`, and caches pickle it.
    assert asdict(good)["headers"] == {"a": "é"}
    assert {pickle.loads(pickle.dumps(good))} == {good}


async def test_an_unknown_id_is_not_found(app: App) -> None:
    # contract: O1
    for id_ in (0, -1, 1, 2**63 - 1, 2**63, 10**30):
        with pytest.raises(NotFound, match=str(id_)):
            app.jobs.get(id_)
        with pytest.raises(LookupError):
            app.jobs.payload(id_)
    for wrong in ("-1", "٣", "9" * 5_000, None, 1.0, True):
        with pytest.raises(TypeError, match="`id` is"):
            app.jobs.get(wrong)
    await app.aclose()


# --- counts -----------------------------------------------------------------------------------------------------------


async def test_counts_are_by_queue_and_state_due_and_future_apart(app: App, table: JobTable) -> None:
    # contract: O1
    assert app.jobs.counts() == ()
    table.add(3, queue="a")
    table.add(2, queue="a", run_at=table.now() + timedelta(hours=1))
    table.running(1, queue="a")
    for state in ("succeeded", "dead", "blocked", "cancelled"):
        ended(table, state, queue="b", run_at=table.now() + timedelta(hours=1))
    counts = {(count.queue, count.state): (count.count, count.scheduled) for count in app.jobs.counts()}
    assert counts == {
        ("a", State.PENDING): (5, 2),
        ("a", State.RUNNING): (1, 0),
        **{("b", State(state)): (1, 0) for state in ("succeeded", "dead", "blocked", "cancelled")},
    }
    await app.aclose()


@pytest.mark.databases("postgresql", "mariadb", "mysql", reason="L2: SQLite uses the host's clock")
def test_ages_and_due_times_are_by_the_databases_clock(
    app: App, table: JobTable, monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: O1, L2
    def asked(self: Clock) -> None:
        raise AssertionError("the host's clock was asked")

    monkeypatch.setattr(Clock, "host_now", asked)
    table.add(1)
    table.add(1, run_at=table.now() + timedelta(seconds=100), created_at=table.now() + timedelta(seconds=100))
    [count] = app.jobs.counts()
    assert (count.count, count.scheduled) == (2, 1)
    assert len(app.jobs.list(older_than=0).items) == 1


def test_hand_edited_rows_break_no_query(app: App, table: JobTable, engine: sa.Engine) -> None:
    # contract: O1, W5
    table.add(1, error_summary="\u2028\x1b[31m é \U0001f600", error_class="a" * 255, headers="no JSON")
    [id_] = table.add(1, payload="", fingerprint="", run_at=table.now() + timedelta(days=36_500))
    assert len(app.jobs.list().items) == 2
    assert app.jobs.get(id_).fingerprint == ""
    assert app.jobs.payload(id_) == b""
    assert sum(count.count for count in app.jobs.counts()) == 2


@pytest.mark.databases("sqlite", reason="O1: only the messages are the subject")
def test_a_read_in_a_transaction_says_that_the_job_may_not_be_committed(app: App, engine: sa.Engine) -> None:
    # contract: O1
    export = app.declare("export", max_attempts=1, timeout=5)
    with engine.begin() as conn, app.bind(conn):
        id = export.enqueue().id
        for read in (app.jobs.get, app.jobs.payload, app.jobs.explain, app.steps.get, app.batches.get):
            with pytest.raises(NotFound, match="may not be committed yet"):
                read(id)
    assert app.jobs.get(id).state == "pending"
