"""Handlers' transactions use READ COMMITTED, so they are refused if the application has a stricter level (C7)."""

from collections.abc import Callable
from contextlib import nullcontext, suppress
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session

from rowlock import App, Context, QueueTable
from rowlock.admin.deploy import deployment_problems
from rowlock.errors import StartRefused
from support.databases import Database
from support.queue_tables import FORMS, Instant, claim_of
from support.waiting import wait_until

pytestmark = pytest.mark.core  # also with the lowest SQLAlchemy, because the check reads a private attribute
SERVERS = pytest.mark.databases("postgresql", "mariadb", "mysql", reason="C7: SQLite has one writer")

ONE = sa.select(1)
COLUMNS = sa.Column("id", sa.Integer, primary_key=True), sa.Column("cents", sa.Integer), sa.Column("until", Instant)
account = sa.Table("account", sa.MetaData(), *COLUMNS)


def engine_of(database: Database, level: str | None = None, **options: Any) -> sa.Engine:
    return sa.create_engine(database.sync_url, poolclass=sa.NullPool, isolation_level=level, **options)


def job(ctx: Context) -> None:
    ctx.session.scalar(ONE)


async def async_job(ctx: Context) -> None:
    await ctx.asession.scalar(ONE)


def refusal(level: str | None) -> Any:
    return pytest.raises(StartRefused, match=f"use {level}, but 1 transactional handler ") if level else nullcontext()


def declare(app: App, handler: Callable[..., Any], **options: Any) -> Any:
    return app.job(name="work", max_attempts=1, timeout=60, transactional=True, **options)(handler)


@SERVERS
def test_only_a_worker_that_serves_the_handler_is_refused(
    app_factory: Callable[..., App], database: Database
) -> None:  # contract: C7
    app = app_factory(url=engine_of(database, "SERIALIZABLE"))
    app.queue("bank")
    waiting = declare(app, job, queue="bank").enqueue().id

    @app.job(name="plain", max_attempts=1, timeout=60)
    def plain() -> None: ...

    other = plain.enqueue().id
    with refusal("SERIALIZABLE"):
        app.run_burst()
    app.run_burst(queues=["default"])
    assert [app.jobs.get(id).state for id in (waiting, other)] == ["pending", "succeeded"]


@SERVERS
@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("target", ["argument", "listener"])
def test_a_steps_transaction_fails_the_attempt_before_its_function_runs(
    app_factory: Callable[..., App], database: Database, caplog: pytest.LogCaptureFixture, target: str, is_async: bool
) -> None:  # contract: C7
    calls: list[str] = []

    def save() -> None:
        calls.append("save")

    async def asave() -> None:
        save()

    def flow(ctx: Context) -> None:
        with suppress(Exception):  # a fallback must not skip the step
            ctx.transaction("save", save)

    async def async_flow(ctx: Context) -> None:
        with suppress(Exception):
            await ctx.atransaction("save", asave)

    engine = TARGETS[target][0](database)
    strict = app_factory(url=engine)
    corrected = app_factory(url=engine.execution_options(isolation_level="READ COMMITTED"))
    for app in (strict, corrected):
        declared = app.job(name="flow", max_attempts=2, timeout=60, backoff="1h")(async_flow if is_async else flow)
    id = declared.enqueue().id
    strict.run_burst()
    failed = strict.jobs.get(id)
    assert (failed.state, failed.error_class, calls) == ("pending", "rowlock.errors.TransactionMisuse", [])
    assert "use SERIALIZABLE, but step 'save' would run at READ COMMITTED" in caplog.text
    corrected.jobs.run_now(id)
    corrected.run_burst()
    assert (corrected.jobs.get(id).state, calls) == ("succeeded", ["save"])


@SERVERS
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("transactional", [True, False])
def test_only_a_transactional_subscription_is_refused(
    app_factory: Callable[..., App], database: Database, form: str, transactional: bool
) -> None:  # contract: C7
    engine = engine_of(database, "SERIALIZABLE")
    app = app_factory(url=engine)
    lease = "until" if form == "lease" else None
    table = QueueTable(account, id="id", lease=lease, claim=claim_of(form, None, "account-{id}"))

    @app.subscribe(table, transactional=transactional)
    def read(ctx: Context) -> None:
        if transactional:
            ctx.connection.scalar(ONE)

    with engine.begin() as conn:
        account.create(conn)
        conn.execute(account.insert(), [{"id": 1}, {"id": 2}])
    assert [finding.code for finding in app.check()].count("isolation") == transactional
    with refusal("SERIALIZABLE" if transactional else None):
        app.run_burst()
    with engine.connect() as conn:
        assert len(conn.execute(account.select()).all()) == (2 if transactional else 0)


def async_engine_of(database: Database, level: str | None = None) -> Any:
    return create_async_engine(database.async_url, poolclass=sa.NullPool, isolation_level=level)


def with_listener(database: Database, engine: Any) -> Any:
    scope = "CHARACTERISTICS AS " if database.dialect == "postgresql" else ""

    @sa.event.listens_for(getattr(engine, "sync_engine", engine), "connect")
    def set_level(connection: Any, _record: object) -> None:
        connection.cursor().execute(f"SET SESSION {scope}TRANSACTION ISOLATION LEVEL SERIALIZABLE")
        connection.commit()

    return engine


def with_driver_option(database: Database) -> sa.Engine:
    if database.dialect == "postgresql":
        return engine_of(database, connect_args={"options": "-c default_transaction_isolation=serializable"})
    return engine_of(database, connect_args={"init_command": "SET SESSION TRANSACTION ISOLATION LEVEL SERIALIZABLE"})


def at_begin(engine: Any, statement: str) -> Any:
    sa.event.listen(getattr(engine, "sync_engine", engine), "begin", lambda conn: conn.exec_driver_sql(statement))
    return engine


def strict_at_begin(database: Database, engine: Any) -> Any:
    scope = "" if database.dialect == "postgresql" else "SESSION "
    return at_begin(engine, f"SET {scope}TRANSACTION ISOLATION LEVEL SERIALIZABLE")


NEED_A_QUERY = {"listener", "async listener", "driver option", "begin", "async begin", "failing begin, strict"}
TARGETS: dict[str, tuple[Callable[[Database], Any], str | None]] = {
    "argument": (lambda db: engine_of(db, "SERIALIZABLE"), "SERIALIZABLE"),
    "listener": (lambda db: with_listener(db, engine_of(db)), "SERIALIZABLE"),
    "async listener": (lambda db: with_listener(db, async_engine_of(db)), "SERIALIZABLE"),
    "driver option": (with_driver_option, "SERIALIZABLE"),
    "lowered": (lambda db: with_driver_option(db).execution_options(isolation_level="READ COMMITTED"), None),
    "begin": (lambda db: strict_at_begin(db, engine_of(db)), "SERIALIZABLE"),
    "async begin": (lambda db: strict_at_begin(db, async_engine_of(db)), "SERIALIZABLE"),
    "begin, lowered": (
        lambda db: strict_at_begin(db, engine_of(db)).execution_options(isolation_level="READ COMMITTED"),
        None,
    ),
    "harmless begin": (lambda db: at_begin(engine_of(db), "SELECT 1"), None),
    "failing begin": (lambda db: at_begin(engine_of(db), "SELECT no_such_column"), None),
    "failing begin, strict": (lambda db: at_begin(with_driver_option(db), "SELECT no_such_column"), "SERIALIZABLE"),
    "async default": (async_engine_of, None),
    "async engine": (lambda db: async_engine_of(db, "repeatable_read"), "REPEATABLE READ"),
    "pair": (lambda db: (engine_of(db), async_engine_of(db, "SERIALIZABLE")), "SERIALIZABLE"),
    "option": (lambda db: engine_of(db).execution_options(isolation_level="REPEATABLE READ"), "REPEATABLE READ"),
    "at creation": (lambda db: engine_of(db, execution_options={"isolation_level": "SERIALIZABLE"}), "SERIALIZABLE"),
    "the server's default": (engine_of, None),
    "autocommit": (lambda db: engine_of(db, "AUTOCOMMIT"), None),
    "read committed": (lambda db: engine_of(db, "READ COMMITTED"), None),
    "url": (lambda db: db.url, None),
}


@SERVERS
@pytest.mark.parametrize("handler", [job, async_job])
@pytest.mark.parametrize("target", TARGETS)
def test_only_a_stricter_level_refuses_the_start(
    app_factory: Callable[..., App], database: Database, target: str, handler: Callable[..., Any]
) -> None:  # contract: C7
    make, level = TARGETS[target]
    app = app_factory(url=make(database))
    id = declare(app, handler).enqueue().id
    is_declared = level is not None and target not in NEED_A_QUERY
    assert [finding.code for finding in app.check()].count("isolation") == is_declared
    with refusal(level):
        app.run_burst()
    assert (app.jobs.get(id).state, app.jobs.get(id).attempt) == (("pending", 0) if level else ("succeeded", 1))
    assert len(deployment_problems(app, app.databases["default"])) == (level is not None)


@pytest.mark.databases("postgresql", reason="C7: only PostgreSQL has settings for one database")
@pytest.mark.new_database
def test_a_stricter_default_of_the_database_refuses_the_start(
    app_factory: Callable[..., App], database: Database
) -> None:  # contract: C7
    setting = "default_transaction_isolation = 'repeatable read'"
    database.server.run(f"ALTER DATABASE {database.parsed.database} SET {setting}")
    app = app_factory()
    declare(app, job)
    with refusal("REPEATABLE READ"):
        app.run_burst()


@pytest.mark.databases("sqlite", reason="C7: only SQLite's transactions are always serializable")
def test_sqlite_drops_no_level(app_factory: Callable[..., App], database: Database) -> None:  # contract: C7
    app = app_factory(url=engine_of(database, "SERIALIZABLE"))
    id = declare(app, job).enqueue().id
    app.run_burst()
    assert app.jobs.get(id).state == "succeeded"


@SERVERS
@pytest.mark.rest
@pytest.mark.parametrize("follows_advice", [True, False])
def test_two_deposits_wait_until_the_advice_is_followed(
    app_factory: Callable[..., App], database: Database, follows_advice: bool
) -> None:  # contract: C7
    engine = engine_of(database, "SERIALIZABLE")
    app = app_factory(url=engine.execution_options(isolation_level="READ COMMITTED") if follows_advice else engine)
    readers: list[int] = []

    @app.job(name="deposit", max_attempts=1, timeout=60, transactional=True)
    def deposit(ctx: Context) -> None:
        read = sa.select(account.c.cents)
        cents = ctx.session.scalar(read.with_for_update() if follows_advice else read)
        readers.append(ctx.id)
        wait_until(lambda: len(readers) == 2 or database.waiting())  # the other job has read, or waits for the lock
        ctx.session.execute(account.update().values(cents=cents + 10))

    account.create(engine)
    with Session(engine) as session, session.begin():
        session.execute(account.insert().values(id=1, cents=0))
        deposit.using(session).enqueue_many([None] * 2)
        assert session.connection().get_isolation_level() == "SERIALIZABLE"
    with refusal(None if follows_advice else "SERIALIZABLE"):
        app.run_burst()
    with engine.connect() as conn:
        assert conn.scalar(sa.select(account.c.cents)) == (20 if follows_advice else 0)
