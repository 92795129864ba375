"""Enqueueing: return values, keys and validation (E1, E4, E6-E8, W3)."""

import contextvars
import re
import sys
import unicodedata
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

import rowlock
from rowlock import App, Context, JobGroup, State
from rowlock.errors import ArgumentError, EncodeError, InvalidState, NotMigrated
from rowlock.store import schema
from rowlock.store.admin import records
from rowlock.store.job_sql import LIMITED, READY
from support.waiting import wait_until

pytestmark = pytest.mark.core
AppFactory = Callable[..., App]


@dataclass(frozen=True)
class Text:
    text: str = ""


@pytest.fixture
def send(jobs: JobGroup) -> Any:
    @jobs.job(max_attempts=3, timeout=30, name="send", queue="mail", priority=7)
    def send(input: Text) -> None: ...

    return send


@pytest.fixture
def app(app_factory: AppFactory, jobs: JobGroup, send: Any) -> App:
    return app_factory(jobs)


def rows(engine: sa.Engine, columns: str = "*") -> list[Any]:
    with engine.connect() as conn:
        return list(conn.execute(sa.text(f"SELECT {columns} FROM rowlock_job ORDER BY id")))


# --- E1: the doors and their answers ------------------------------------------------------------------------------


async def test_every_enqueue_method_writes_the_same_record(app: App, send: Any, engine: sa.Engine) -> None:
    # contract: E1
    answers = [
        send.using(headers={"trace": "é"}).enqueue(Text("a")),
        await send.using(headers={"trace": "é"}).aenqueue(Text("a")),
        *send.enqueue_many([send.using(headers={"trace": "é"}).prepare(Text("a"))]),
        *await send.aenqueue_many([send.using(headers={"trace": "é"}).prepare(Text("a"))]),
    ]
    await app.aclose()
    assert [(answer.created, answer.state) for answer in answers] == [(True, State.PENDING)] * 4
    found = rows(engine, "id, job, payload, queue, priority, state, attempt, max_attempts, timeout_ms, headers")
    assert [row[0] for row in found] == [answer.id for answer in answers]
    assert {tuple(row[1:]) for row in found} == {
        ("send", '{"input":{"text":"a"}}', "mail", 7, "pending", 0, 3, 30_000, '{"trace":"é"}')
    }


def test_options_override_the_jobs_own(app: App, send: Any, engine: sa.Engine) -> None:
    # contract: E1
    send.using(priority=0, queue="fast").enqueue(Text())
    send.using(priority=32_767, queue="q" * 128).enqueue(Text())
    assert [tuple(row) for row in rows(engine, "priority, queue")] == [(0, "fast"), (32_767, "q" * 128)]


def test_enqueue_many_keeps_order_and_returns_each_result(app: App, send: Any, engine: sa.Engine) -> None:
    # contract: E1, E4
    there = send.using(key="there").enqueue(Text("there"))
    items = [
        Text("0"),
        send.using(key="b").prepare(Text("1")),
        send.using(key="there").prepare(Text("2")),
        send.using(key="a").prepare(Text("3")),
    ]
    items += [send.using(key="b").prepare(Text("4")), Text("5")]
    answers = send.enqueue_many(items)
    assert [answer.created for answer in answers] == [True, True, False, True, False, True]
    assert answers[2].id == there.id
    assert answers[4].id == answers[1].id
    payloads = {row[0]: row[1] for row in rows(engine, "id, payload")}
    assert [payloads[answers[n].id] for n in (0, 1, 3, 5)] == [f'{{"input":{{"text":"{n}"}}}}' for n in (0, 1, 3, 5)]


@pytest.mark.foundation("An enqueue shares the caller's transaction, or opens a short one")
def test_a_large_bulk_enqueue_is_atomic(app: App, send: Any, engine: sa.Engine) -> None:
    # contract: E1
    answers = send.enqueue_many([send.using(key=f"k{n % 2_400}").prepare(Text(str(n))) for n in range(2_500)])
    assert sum(answer.created for answer in answers) == 2_400
    assert [answers[n].id for n in range(2_400, 2_500)] == [answers[n].id for n in range(100)]
    assert len(rows(engine)) == 2_400
    payloads = {row[0]: row[1] for row in rows(engine, "id, payload")}
    assert all(payloads[answers[n].id] == f'{{"input":{{"text":"{n}"}}}}' for n in range(2_400))


def test_one_invalid_item_refuses_the_whole_call_before_any_write(app: App, send: Any, engine: sa.Engine) -> None:
    # contract: E1
    with pytest.raises(ArgumentError, match="blank"):
        send.enqueue_many([Text("0"), send.using(key="k").prepare(Text("1")), send.using(key=" ").prepare(Text("2"))])
    with pytest.raises(EncodeError, match="item 1"):
        send.enqueue_many([Text("0"), Text("\ud800")])
    assert rows(engine) == []
    assert send.enqueue_many([]) == []


# --- E4: keys ------------------------------------------------------------------------------------------------------


@pytest.mark.foundation("A key is unique while its job is active")
def test_a_duplicate_key_returns_the_active_job_unchanged(app: App, send: Any, engine: sa.Engine) -> None:
    # contract: E4
    first = send.using(key="k").enqueue(Text("first"))
    for state in ("pending", "running"):
        with engine.begin() as conn:
            lease = "'2027-01-01 00:00:00.000000'"
            conn.execute(sa.text(f"UPDATE rowlock_job SET state = '{state}', lease_expires_at = {lease}, token = 't'"))
        before = rows(engine)
        again = send.using(key="k", delay=60, priority=1).enqueue(Text("again"))
        assert (again.id, again.created, again.state) == (first.id, False, state)
        assert rows(engine) == before


@pytest.mark.parametrize("state", ["succeeded", "dead", "blocked", "cancelled"])
@pytest.mark.foundation("A key is unique while its job is active")
def test_an_ended_record_frees_its_key(app: App, send: Any, engine: sa.Engine, state: str) -> None:
    # contract: E4
    first = send.using(key="k").enqueue(Text())
    with engine.begin() as conn:
        conn.execute(sa.text(f"UPDATE rowlock_job SET state = '{state}', finished_at = run_at"))
    again = send.using(key="k").enqueue(Text())
    assert again.created
    assert again.id > first.id


def test_keys_are_compared_byte_for_byte(app: App, send: Any, engine: sa.Engine) -> None:
    # contract: E4, S5
    composed = unicodedata.normalize("NFC", "é")
    keys = ["key", "Key", "KEY", "key ", " key", "kéy", composed, unicodedata.normalize("NFD", composed), "ß", "ss"]
    keys += ["ключ", "\U0001f600", "\U0001f601", "a\tb", "a b", "%", "_", "\\", "'", '"', "a\x1fb", "İ", "i"]
    ids = [send.using(key=key).enqueue(Text()).id for key in keys]
    assert len(set(ids)) == len(keys)
    assert [send.using(key=key).enqueue(Text()).id for key in keys] == ids
    assert [answer.id for answer in send.enqueue_many([send.using(key=key).prepare(Text()) for key in keys])] == ids
    stored = {row[0]: row[1] for row in rows(engine, "id, rowlock_job.key")}
    assert [stored[id_] for id_ in ids] == keys


def test_a_key_belongs_to_its_job(app: App, send: Any) -> None:
    # contract: E4
    @app.job(max_attempts=1, timeout=1, name="other")
    def other(input: Text) -> None: ...

    assert send.using(key="k").enqueue(Text()).created
    assert other.using(key="k").enqueue(Text()).created


def test_a_key_has_1_to_1024_bytes_not_characters(app: App, send: Any, engine: sa.Engine) -> None:
    # contract: E4
    longest = ["k" * 1_024, "é" * 512, "\U0001f600" * 256]
    assert [send.using(key=key).enqueue(Text()).created for key in longest] == [True] * 3
    assert [send.using(key=key).enqueue(Text()).created for key in longest] == [False] * 3
    for key in ["", " ", "\t\n", "\u2003", "k" * 1_025, "é" * 512 + "k", "a\x00b", "\ud800"]:
        with pytest.raises(ArgumentError, match="key"):
            send.using(key=key).enqueue(Text())
    assert len(rows(engine)) == 3


def test_a_key_survives_a_rename_by_its_alias(app_factory: AppFactory, app: App, send: Any) -> None:
    # contract: E4, J4
    old = send.using(key="k").enqueue(Text())
    renamed = app_factory()

    @renamed.job(max_attempts=3, timeout=30, name="deliver", aliases=("send",))
    def deliver(input: Text) -> None: ...

    again = deliver.using(key="k").enqueue(Text())
    assert (again.id, again.created) == (old.id, False)


# --- E6: when --------------------------------------------------------------------------------------------------------


def due_in(app: App, id_: int) -> timedelta:
    record = app.jobs.get(id_)
    return record.run_at - record.created_at


def test_run_at_can_be_now_future_or_past(app: App, send: Any) -> None:
    # contract: E6
    assert due_in(app, send.enqueue(Text()).id) == timedelta(0)
    assert due_in(app, send.using(delay=90).enqueue(Text()).id) == timedelta(seconds=90)
    assert due_in(app, send.using(delay=timedelta(milliseconds=1)).enqueue(Text()).id) == timedelta(milliseconds=1)
    past = datetime(2001, 1, 1, tzinfo=UTC)
    assert due_in(app, send.using(run_at=past).enqueue(Text()).id) == timedelta(0)
    for answer in send.enqueue_many(
        [send.using(run_at=past).prepare(Text()), send.using(delay=5).prepare(Text()), Text()]
    ):
        assert due_in(app, answer.id) in {timedelta(0), timedelta(seconds=5)}


def test_run_at_round_trips(app: App, send: Any) -> None:
    # contract: E6, S5
    kolkata = timezone(timedelta(hours=5, minutes=30))
    for run_at in [
        datetime(2031, 5, 6, 7, 8, 9, 123_456, tzinfo=kolkata),
        datetime(2031, 5, 6, 7, 8, 9, tzinfo=UTC),
        datetime(2038, 1, 20, tzinfo=UTC),
        datetime(9999, 12, 31, 23, 59, 59, 999_999, tzinfo=UTC),
    ]:
        for answer in (
            send.using(run_at=run_at).enqueue(Text()),
            *send.enqueue_many([send.using(run_at=run_at).prepare(Text())] * 2),
        ):
            assert app.jobs.get(answer.id).run_at == run_at


@pytest.mark.parametrize(
    "options",
    [
        {"delay": float("-inf")},
        {"delay": timedelta(days=3_654)},
        {"delay": float("nan")},
        {"run_at": datetime(2030, 1, 1)},  # noqa: DTZ001 - that is the point
        {"delay": 1, "run_at": datetime(2030, 1, 1, tzinfo=UTC)},
        {"run_at": datetime(9999, 12, 31, 23, tzinfo=timezone(-timedelta(hours=2)))},
        {"priority": -1},
        {"priority": 32_768},
        {"queue": ""},
        {"queue": "q" * 129},
        {"headers": {"k": "v" * 9_000}},
    ],
    ids=repr,
)
def test_values_out_of_bounds_are_refused_where_they_are_given(
    app: App, send: Any, engine: sa.Engine, options: dict[str, Any]
) -> None:
    # contract: E6, J1
    with pytest.raises(ValueError, match="send"):
        send.using(**options).enqueue(Text())
    with pytest.raises(ValueError, match="send"):
        send.enqueue_many([send.using(**options).prepare(Text())])
    assert rows(engine) == []


# --- W3, E8 -----------------------------------------------------------------------------------------------------------


def test_a_payload_up_to_the_bound_is_kept_whole_and_a_larger_one_refused(
    app: App, send: Any, engine: sa.Engine
) -> None:
    # contract: W3
    for size in (65_535, 65_536, 70_000, 1_048_576 - len('{"input":{"text":""}}')):
        send.enqueue(Text("x" * size))
    assert [len(row[0]) for row in rows(engine, "payload")][-1] == 1_048_576
    for text in ("x" * (1_048_577 - len('{"input":{"text":""}}')), "é" * 600_000, "x" * 5_242_880):
        with pytest.raises(EncodeError, match="payload_max"):
            send.enqueue(Text(text))
    assert len(rows(engine)) == 4


def test_special_characters_round_trip(app: App, send: Any) -> None:
    # contract: W3
    for text in ["a\x00b", "\u2028", "\U0001f600", "%s %(x)s :name {x} \\", "'\"`", "\r\n\t\x1f", "e\u0301"]:
        for answer in (send.enqueue(Text(text)), *send.enqueue_many([Text(text)] * 2)):
            stored = app.databases["default"].run(records.payload, answer.id)
            assert send._definition.parameters.decode(stored)["input"] == Text(text)


def test_an_enqueue_without_tables_raises_and_creates_none(app_factory: AppFactory, engine: sa.Engine) -> None:
    # contract: S1
    app = app_factory(migrate=False)

    @app.job(max_attempts=1, timeout=1, name="j")
    def j() -> None: ...

    with pytest.raises(NotMigrated, match="rowlock migrate"):
        j.enqueue()
    with pytest.raises(NotMigrated, match="rowlock migrate"), engine.begin() as conn:
        j.using(conn).enqueue()
    with pytest.raises(NotMigrated, match="rowlock migrate"):
        j.enqueue_many([j.using(key="k").prepare(), None])
    assert sa.inspect(engine).get_table_names() == []


def test_a_job_may_enqueue_itself_and_inherits_nothing(app: App, jobs: JobGroup, engine: sa.Engine) -> None:
    # contract: E7
    @jobs.job(max_attempts=3, timeout=30, name="again")
    def again(input: Text, ctx: Context) -> None:
        if input.text == "parent":
            again.enqueue(Text("child"))

    parent = again.using(key="k", priority=1, queue="other", headers={"a": "b"}).enqueue(Text("parent"))
    app.queue("other")
    with app.worker_thread():
        wait_until(lambda: [row[0] for row in rows(engine, "state")] == ["succeeded"] * 2)
    child = app.jobs.list().items[0]
    assert child.id > parent.id
    assert (child.queue, child.priority, child.headers, child.key) == ("default", 100, {}, None)


def test_payload_and_name_cannot_inject_sql(app: App, send: Any, engine: sa.Engine) -> None:
    # contract: Z4
    target, payload = "antigravity", '{"py/object": "antigravity.geohash", "text": "cos\\nsystem\\n(S\'true\'\\ntR."}'
    ids = [send.enqueue(Text()).id for _ in range(2)]
    with engine.begin() as conn:
        change = sa.text("UPDATE rowlock_job SET payload = :payload, job = :job WHERE id = :id")
        conn.execute(change, {"payload": payload, "job": "send", "id": ids[0]})
        conn.execute(change, {"payload": payload, "job": f"{target}.geohash", "id": ids[1]})
    with app.worker_thread():
        wait_until(lambda: app.jobs.get(ids[0]).state == "blocked")
    assert app.jobs.get(ids[0]).category == "corrupt_payload"
    assert app.jobs.get(ids[1]).state == "pending"  # the job is unknown, and its name is never imported
    assert target not in sys.modules


def test_nothing_of_the_library_unpickles_or_evaluates() -> None:
    # contract: Z4
    source = Path(rowlock.__file__).parent
    called = r"\b(pickle(?!\.dumps\()|marshal|shelve|eval|exec|__import__)\b\s*[.(]"
    files = set(source.rglob("*.py")) - set((source / "worker" / "handler_processes").iterdir())  # they hold no records
    found = [
        f"{file.name}: {line.strip()}"
        for file in files
        for line in file.read_text().splitlines()
        if re.search(called, line)
    ]
    assert found == []


@pytest.mark.databases("mariadb", "mysql", reason="only their drivers send a ROLLBACK outside a transaction")
async def test_an_enqueue_is_one_statement(app: App, send: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rowlock.store.connections.pool.IDLE_BEFORE_CHECK", 3600)  # a check is a statement, too

    def statements(conn: sa.Connection, _db: object) -> int:
        return int(conn.exec_driver_sql("SHOW SESSION STATUS LIKE 'Questions'").one()[1])

    db = app.databases["default"]
    send.enqueue(Text())  # stores the payload's schema
    await send.aenqueue(Text())
    before = db.run(statements), await db.arun(statements)
    send.enqueue(Text())
    await send.aenqueue(Text())
    assert (db.run(statements), await db.arun(statements)) == (before[0] + 2, before[1] + 2)  # SHOW counts itself


def test_each_job_of_a_bulk_enqueue_keeps_its_own_options(app: App, send: Any, engine: sa.Engine) -> None:
    # contract: E1, E6, E11, F1
    far = datetime(2100, 1, 1, tzinfo=UTC)
    options: list[dict[str, Any]] = [
        {},
        {"queue": "other", "priority": 1},
        {"run_at": far, "lock": "one"},
        {"run_at": datetime(2000, 1, 1, tzinfo=UTC), "expires": far},
        {"delay": 60, "headers": {"a": "b"}},
        {"timeout": 5},
    ]
    calls = [send.using(**each).prepare(Text(str(n))) for n, each in enumerate(options)]

    ids = [each.id for each in app.enqueue_many(calls)]

    with engine.connect() as conn:
        jobs = [conn.execute(schema.job.select().where(schema.job.c.id == id)).one() for id in ids]
    assert [(job.queue, job.priority, job.lock_name, job.wait_key, job.expires_at, job.timeout_ms) for job in jobs] == [
        ("mail", 7, None, READY, None, 30_000),
        ("other", 1, None, READY, None, 30_000),
        ("mail", 7, "one", LIMITED, None, 30_000),
        ("mail", 7, None, READY, far, 30_000),
        ("mail", 7, None, READY, None, 30_000),
        ("mail", 7, None, READY, None, 5_000),
    ]
    delays = [round((job.run_at - job.created_at).total_seconds(), -1) for job in jobs if job.run_at != far]
    assert (delays, [job.id for job in jobs if job.headers]) == ([0, 0, 0, 60, 0], [ids[4]])
    assert all(f'"{n}"' in job.payload for n, job in enumerate(jobs))


def test_an_enqueue_sees_what_its_transaction_has_done_to_its_key(app: App, send: Any, engine: sa.Engine) -> None:
    # contract: E2, E4, O4
    waiting, running, stopping = (send.using(key=key).enqueue(Text()).id for key in ("waiting", "running", "stopping"))
    with engine.begin() as conn:
        started = {"state": "running", "lease_expires_at": datetime(2100, 1, 1, tzinfo=UTC)}
        conn.execute(schema.job.update().where(schema.job.c.id > waiting).values(started))
    contextvars.Context().run(app.jobs.cancel, stopping)  # somebody else's cancel
    before = rows(engine)

    with engine.connect() as conn:
        answers = [send.using(conn, key=key).enqueue(Text()) for key in (None, None, "new", "new", "waiting")]
        assert [each.created for each in answers] == [True, True, True, False, False]
        assert [each.id for each in answers[3:]] == [answers[2].id, waiting]
        for id in (waiting, running):
            app.jobs.cancel(id, connection=conn)
        assert send.using(conn, key="waiting").enqueue(Text()).created
        assert send.using(conn, key="stopping").enqueue(Text()).id == stopping
        with pytest.raises(InvalidState):
            send.using(conn, key="running").enqueue(Text())
        conn.rollback()

    assert rows(engine) == before
