"""Enqueueing with any SQL mode, time zone, character set, client clock and statement size (E2, E4, E6, L2, W3)."""

from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from rowlock import App, JobGroup
from rowlock.errors import ArgumentError, TransactionConflict, UnsupportedDatabase
from rowlock.model.jobs.enqueue_options import EnqueueRequest
from rowlock.store.admin import records
from rowlock.store.clock import Clock
from rowlock.store.dialects.mysql import server
from rowlock.store.jobs import insert
from rowlock.store.types.new_jobs import NewJob
from support.databases import Database
from support.jobtable import statements

pytestmark = pytest.mark.sql

AppFactory = Callable[..., App]
MARIADB = pytest.mark.databases(
    "mariadb", "mysql", reason="S5: other databases have no SQL modes or packet limit, and only one character set"
)
SERVERS = pytest.mark.databases(
    "postgresql", "mariadb", "mysql", reason="L2: SQLite uses the host's clock, and has no session time zone"
)
EMOJI = "a\U0001f600b"


@dataclass(frozen=True)
class Text:
    text: str = ""


@pytest.fixture
def send(jobs: JobGroup) -> Any:
    @jobs.job(max_attempts=3, timeout=30, name="send")
    def send(input: Text) -> None: ...

    return send


@pytest.fixture
def app(app_factory: AppFactory, jobs: JobGroup, send: Any) -> App:
    return app_factory(jobs)


def payload(app: App, id_: int) -> bytes:
    return app.databases["default"].run(records.payload, id_)


# --- modes and zones --------------------------------------------------------------------------------------------------


@MARIADB
def test_enqueue_works_in_any_sql_mode(app: App, send: Any, engine: sa.Engine) -> None:
    # contract: E2, S5
    modes = ["", "ANSI", "NO_BACKSLASH_ESCAPES", "TRADITIONAL"]
    modes += ["ORACLE", "EMPTY_STRING_IS_NULL", "MSSQL"] if engine.name == "mariadb" else ["TIME_TRUNCATE_FRACTIONAL"]
    for mode in [*modes, "NO_BACKSLASH_ESCAPES,ANSI_QUOTES,PIPES_AS_CONCAT", "PAD_CHAR_TO_FULL_LENGTH"]:
        text, key = "it's \\ \" ` \x00 é", f"k\\'\"{mode}"
        with engine.begin() as conn:
            conn.exec_driver_sql(f"SET sql_mode = '{mode}'")
            one = send.using(conn, key=key, delay=5, headers={"a": "\\'"}).enqueue(Text(text))
            assert not send.using(conn, key=key).enqueue(Text()).created
            many = send.enqueue_many(
                [send.using(key=f"{key}{n}", queue=f"q'\\{n}").prepare(Text(text)) for n in range(3)], connection=conn
            )
        assert {payload(app, answer.id) for answer in (one, *many)} == {
            send.prepare(Text(text))._request.payload.encode()
        }
        found = app.jobs.get(one.id)
        assert (found.key, found.headers, found.run_at - found.created_at) == (key, {"a": "\\'"}, timedelta(0, 5))
        assert [app.jobs.get(answer.id).queue for answer in many] == ["q'\\0", "q'\\1", "q'\\2"]


@SERVERS
def test_enqueue_works_in_any_session_time_zone(app: App, send: Any, engine: sa.Engine) -> None:
    # contract: E6, S5, L2
    at = datetime(2031, 2, 3, 4, 5, 6, 789_012, tzinfo=UTC)
    before = app.jobs.get(send.enqueue(Text()).id)
    for zone in ("+13:00", "-12:00", "+05:30"):
        with engine.begin() as conn:
            name = "time_zone" if engine.name != "postgresql" else "timezone"
            conn.exec_driver_sql(f"SET {name} = '{zone}'")
            now = send.using(conn).enqueue(Text())
            later = send.using(conn, delay=3_600).enqueue(Text())
            then = send.enqueue_many(
                [send.using(run_at=at).prepare(Text()), send.using(run_at=at).prepare(Text())], connection=conn
            )
        found = app.jobs.get(now.id)
        assert timedelta(0) <= found.created_at - before.created_at < timedelta(minutes=10)
        assert found.run_at == found.created_at
        found = app.jobs.get(later.id)
        assert found.run_at - found.created_at == timedelta(hours=1)
        assert [app.jobs.get(answer.id).run_at for answer in then] == [at, at]


@SERVERS
def test_an_enqueue_never_uses_the_client_clock(
    app: App, send: Any, engine: sa.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: L2, E6
    def asked(self: Clock) -> None:
        raise AssertionError("the host's clock was asked")

    monkeypatch.setattr(Clock, "host_now", asked)
    for options in ({}, {"delay": 2}, {"run_at": datetime(2001, 1, 1, tzinfo=UTC)}):
        answers = [
            send.using(**options).enqueue(Text()),
            *send.enqueue_many([send.using(**options).prepare(Text())] * 2),
        ]
        with engine.begin() as conn:
            answers += [send.using(conn, **options).enqueue(Text())]
        for answer in answers:
            found = app.jobs.get(answer.id)
            assert found.run_at - found.created_at == timedelta(seconds=options.get("delay", 0))


@pytest.mark.databases("postgresql", reason="E6: only PostgreSQL's now() returns the start of the transaction")
def test_now_is_the_enqueue_time_not_the_transaction_start(app: App, send: Any, engine: sa.Engine) -> None:
    # contract: E6
    with engine.begin() as conn:
        begun = conn.execute(sa.text("SELECT now()")).scalar_one()
        ids = [send.using(conn).enqueue(Text()).id]
        ids += [answer.id for answer in send.enqueue_many([Text()] * 2, connection=conn)]
    found = [app.jobs.get(id_) for id_ in ids]
    assert all(record.created_at > begun for record in found)
    assert found[0].created_at < found[1].created_at == found[2].created_at


# --- character sets ---------------------------------------------------------------------------------------------------


@MARIADB
@pytest.mark.parametrize("charset", ["utf8", "latin1", "utf8mb4"])
async def test_no_character_is_lost_in_a_session_of_a_legacy_character_set(
    app: App, send: Any, database: Database, charset: str, caplog: pytest.LogCaptureFixture
) -> None:
    # contract: W3, E4
    caplog.set_level("ERROR", "asyncmy")  # MySQL warns about the caller's own choice of utf8
    texts = [EMOJI, "é", "plain", "ключ\U0001f601"]
    sync = sa.create_engine(database.sync_url.update_query_dict({"charset": charset}))
    with sync.begin() as conn:
        conn.exec_driver_sql("SET sql_mode = ''")  # a strict mode would reject characters instead of losing them
        ids = [send.using(conn, key=text, headers={"a": text}).enqueue(Text(text)).id for text in texts]
        assert [send.using(conn, key=text).enqueue(Text()).id for text in texts] == ids
        many = send.enqueue_many([send.using(key=f"m{text}").prepare(Text(text)) for text in texts], connection=conn)
    sync.dispose()
    asyncronous = create_async_engine(database.async_url.update_query_dict({"charset": charset}))
    async with asyncronous.begin() as conn:
        assert [(await send.using(conn, key=text).aenqueue(Text())).id for text in texts] == ids
        amany = await send.aenqueue_many(
            [send.using(key=f"a{text}").prepare(Text(text)) for text in texts], connection=conn
        )
    await asyncronous.dispose()
    assert [app.jobs.get(id_).key for id_ in ids] == texts
    for answers in (ids, [answer.id for answer in many], [answer.id for answer in amany]):
        assert [payload(app, id_) for id_ in answers] == [
            send.prepare(Text(text))._request.payload.encode() for text in texts
        ]
    await app.aclose()


@MARIADB
@pytest.mark.parametrize("setting", ["NAMES latin1", "character_set_connection = latin1"])
def test_an_engine_of_a_legacy_character_set_is_refused_for_rowlocks_own_work(
    app_factory: AppFactory, database: Database, setting: str
) -> None:
    # contract: W3, Z1
    old = sa.create_engine(database.sync_url)
    sa.event.listen(old, "connect", lambda raw, _: raw.query(f"SET {setting}"))
    with pytest.raises(UnsupportedDatabase, match="charset=utf8mb4"):
        app_factory(url=old)
    old.dispose()


# --- sizes ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("joined", [False, True], ids=["own", "joined"])
def test_a_batch_may_be_larger_than_a_statement(app: App, send: Any, engine: sa.Engine, joined: bool) -> None:
    # contract: E1, W3
    texts = [f"{n}" + "\"'" * 250_000 for n in range(20)]  # MariaDB's limit is 16 MiB; escaping doubles each quote
    items = [send.using(key=text[:2] if n % 2 else None).prepare(Text(text)) for n, text in enumerate(texts)]
    if joined:
        with engine.begin() as conn:
            answers = send.enqueue_many(items, connection=conn)
    else:
        answers = send.enqueue_many(items)
    assert all(answer.created for answer in answers)
    assert [payload(app, answer.id) for answer in answers] == [
        send.prepare(Text(text))._request.payload.encode() for text in texts
    ]


@MARIADB
def test_an_oversized_statement_is_refused_and_the_session_survives(
    app: App, send: Any, engine: sa.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: W3, E4, Z1
    monkeypatch.setattr(server, "longest_statement", lambda conn: 300_000)
    with engine.begin() as conn:
        for call in (
            lambda: send.using(conn).enqueue(Text("x" * 300_000)),
            lambda: send.using(conn, key="k").enqueue(Text("'" * 150_000)),
            lambda: send.enqueue_many(
                [send.using(key="a").prepare(Text()), Text(), Text("x" * 300_000)], connection=conn
            ),
            lambda: send.enqueue(Text("x" * 300_000)),
        ):
            with pytest.raises(ArgumentError, match="max_allowed_packet"):
                call()
        assert conn.execute(sa.text("SELECT count(*) FROM rowlock_job")).scalar_one() == 0
        assert len(send.enqueue_many([Text("x" * 100_000)] * 9, connection=conn)) == 9
    assert app.jobs.counts()[0].count == 9


# --- sessions that are not in order -----------------------------------------------------------------------------------


@pytest.mark.databases("postgresql", reason="E4: only PostgreSQL aborts the whole transaction after an error")
async def test_an_aborted_transaction_is_reported(app: App, send: Any, engine: sa.Engine, async_engine: Any) -> None:
    # contract: E4, E2
    for number in range(2):
        with engine.connect() as conn:
            if number:
                send.using(conn).enqueue(Text())
            with pytest.raises(sa.exc.DBAPIError):
                conn.exec_driver_sql("SELECT 1 / 0")
            with pytest.raises(TransactionConflict, match="had already failed"):
                send.using(conn).enqueue(Text())
            conn.rollback()
            assert send.using(conn).enqueue(Text()).created
            conn.rollback()
    async with async_engine() as aengine, aengine.connect() as conn:
        with pytest.raises(sa.exc.DBAPIError):
            await conn.exec_driver_sql("SELECT 1 / 0")
        with pytest.raises(TransactionConflict, match="had already failed"):
            await send.using(conn, key="k").aenqueue(Text())
        await conn.rollback()
        await send.using(conn).aenqueue(Text())
        with pytest.raises(sa.exc.DBAPIError):
            await conn.exec_driver_sql("SELECT 1 / 0")
        with pytest.raises(TransactionConflict, match="had already failed"):
            await send.using(conn).aenqueue(Text())
        assert not conn.invalidated  # the session may hold locks, or have a savepoint to return to
    await app.aclose()


def test_ids_are_correct_in_autocommit_mode(app: App, send: Any, engine: sa.Engine, database: Database) -> None:
    # contract: E1, E2
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as conn:
        if database.dialect == "sqlite":  # as if another process wrote between two rows
            conn.exec_driver_sql(
                "CREATE TRIGGER amid AFTER INSERT ON rowlock_job WHEN new.job = 'send' BEGIN INSERT INTO rowlock_job"
                " (job, fingerprint, payload, max_attempts, timeout_ms) VALUES ('other', 'f', 'null', 1, 1); END"
            )
        answers = send.enqueue_many([Text(str(n)) for n in range(5)], connection=conn)
        assert [payload(app, answer.id) for answer in answers] == [
            f'{{"input":{{"text":"{n}"}}}}'.encode() for n in range(5)
        ]


def test_many_jobs_join_a_transaction_that_began_in_autocommit_mode(app: App, send: Any, engine: sa.Engine) -> None:
    # contract: E2
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as conn:
        conn.exec_driver_sql("BEGIN")
        send.enqueue_many([Text("a"), Text("b")], connection=conn)
        conn.exec_driver_sql("ROLLBACK")
    assert not app.jobs.list().items


async def test_many_jobs_join_an_async_transaction_that_began_in_autocommit_mode(
    app: App, send: Any, database: Database
) -> None:  # contract: E2
    engine = create_async_engine(database.async_url, isolation_level="AUTOCOMMIT")
    async with engine.connect() as conn:
        await conn.exec_driver_sql("BEGIN")
        await send.aenqueue_many([Text("a"), Text("b")], connection=conn)
        await conn.exec_driver_sql("ROLLBACK")
        await send.aenqueue_many([Text("c"), Text("d"), Text("e")], connection=conn)
    await engine.dispose()
    await app.aclose()
    assert len(app.jobs.list().items) == 3


def test_many_jobs_are_atomic_in_autocommit_mode(
    app: App, send: Any, engine: sa.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: E2
    monkeypatch.setattr(insert, "CHUNK", 2)
    dialect = type(app.databases["default"].dialect.enqueue)
    real = dialect.insert

    def fail_second(self: Any, conn: sa.Connection, db: Any, rows: Any) -> Any:
        if len(rows) == 1:
            raise ZeroDivisionError
        return real(self, conn, db, rows)

    monkeypatch.setattr(dialect, "insert", fail_second)
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as conn, pytest.raises(ZeroDivisionError):
        send.enqueue_many([Text(str(n)) for n in range(3)], connection=conn)
    assert not app.jobs.list().items


@pytest.mark.core
def test_nobody_sees_a_part_of_an_enqueue_in_autocommit_mode(
    app: App, jobs: JobGroup, send: Any, engine: sa.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: E2
    @jobs.job(max_attempts=1, timeout=30, name="once", dedupe_for="1h")
    def once() -> None: ...

    def count() -> int:
        with engine.connect() as other:
            return other.exec_driver_sql("SELECT count(*) FROM rowlock_job").scalar_one()

    def insert_and_count(*args: Any) -> Any:
        inserted = real(*args)
        seen.append(count())  # a crash at this point would leave these
        return inserted

    dialect, seen = type(app.databases["default"].dialect.enqueue), list[int]()
    real = dialect.insert
    monkeypatch.setattr(dialect, "insert", insert_and_count)
    monkeypatch.setattr(insert, "CHUNK", 1)
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as conn:
        app.enqueue_many([send.prepare(Text()), send.prepare(Text())], connection=conn)
        app.enqueue_many([send.prepare(Text()), once.prepare()], connection=conn)
        once.using(conn, key="k").enqueue()  # it looks for a duplicate again after its insert

    assert (seen, count()) == ([0, 0, 2, 2, 4], 5)


def test_the_applications_engine_is_not_modified(app_factory: AppFactory, database: Database) -> None:
    # contract: C8, E2
    given = sa.create_engine(database.sync_url)
    app = app_factory(url=given)

    @app.job(max_attempts=1, timeout=1, name="own")
    def own() -> None: ...

    with statements(given) as sent:
        own.enqueue()
        own.enqueue_many([own.using(key="k").prepare(), None])
    assert sent == []
    assert given.pool.checkedin() == 0  # Rowlock took no connection from this pool
    with given.connect() as conn:
        own.using(conn).enqueue()
        conn.rollback()  # undoes the enqueue, since the connection isn't in autocommit mode
    assert app.jobs.counts()[0].count == 3
    given.dispose()


@pytest.mark.databases(
    "sqlite", reason="E4: other databases get the ids from the INSERT, or by an id range and a nonce"
)
def test_ids_are_correct_despite_concurrent_inserts(app_factory: Any, engine: sa.Engine) -> None:
    # contract: E4
    app = app_factory()
    db = app.databases["default"]
    foreign = sa.create_engine(engine.url)

    def between(_conn: Any, _cursor: Any, sql: str, *_: Any) -> None:
        if sql.startswith("SELECT nonce, id"):
            with foreign.begin() as other:
                other.exec_driver_sql(
                    "INSERT INTO rowlock_job (job, fingerprint, payload, max_attempts, timeout_ms, nonce)"
                    " VALUES ('theirs', 'f', 'null', 1, 1, 'their-nonce')"
                )

    request = EnqueueRequest(payload="null", fingerprint="f", queue="default", priority=1, max_attempts=1, timeout_ms=1)
    mine = [NewJob(**request.columns(), job="j", key=f"k{n}", nonce=f"nonce-{n}") for n in range(3)]
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as conn:
        sa.event.listen(conn, "before_cursor_execute", between)
        made = db.dialect.enqueue.insert(conn, db, mine)
    foreign.dispose()
    assert list(made) == [row.nonce for row in mine]
