"""Handlers' transactions use READ COMMITTED, and a process says so if its engine has a stricter level (C7)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session

from rowlock import App, Context, QueueTable
from support.databases import Database
from support.queue_tables import FORMS, Instant, claim_of
from support.waiting import wait_until

pytestmark = pytest.mark.core  # also with the lowest SQLAlchemy, because the warning reads a private attribute
SERVERS = pytest.mark.databases("postgresql", "mariadb", "mysql", reason="C7: SQLite has one writer")

ONE = sa.select(1)
COLUMNS = sa.Column("id", sa.Integer, primary_key=True), sa.Column("cents", sa.Integer), sa.Column("until", Instant)
account = sa.Table("account", sa.MetaData(), *COLUMNS)


def engine_of(database: Database, level: str | None = None, **options: Any) -> sa.Engine:
    return sa.create_engine(database.sync_url, poolclass=sa.NullPool, isolation_level=level, **options)


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [message for message in caplog.messages if "isolation level" in message]


def job(ctx: Context) -> None:
    ctx.session.scalar(ONE)


async def async_job(ctx: Context) -> None:
    await ctx.asession.scalar(ONE)


def step(ctx: Context) -> None:
    def read() -> None:
        ctx.connection.scalar(ONE)

    ctx.transaction("read", read)


async def async_step(ctx: Context) -> None:
    async def read() -> None:
        await ctx.aconnection.scalar(ONE)

    await ctx.atransaction("read", read)


def unused_transaction() -> None: ...


def run_twice(app: App, handler: Callable[..., Any]) -> None:
    declared = app.job(name="work", max_attempts=1, timeout=60, transactional=handler not in (step, async_step))(
        handler
    )
    ids = [declared.enqueue().id for _ in range(2)]
    app.run_burst()
    assert [app.jobs.get(id).state for id in ids] == ["succeeded"] * 2


@SERVERS
@pytest.mark.parametrize("handler", [job, async_job, step, async_step, unused_transaction])
def test_a_handler_that_uses_its_transaction_warns_once(
    app_factory: Callable[..., App], database: Database, caplog: pytest.LogCaptureFixture, handler: Callable[..., Any]
) -> None:  # contract: C7
    run_twice(app_factory(url=engine_of(database, "SERIALIZABLE")), handler)
    assert len(warnings(caplog)) == (handler is not unused_transaction)


@SERVERS
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("transactional", [True, False])
def test_only_a_transactional_subscription_warns(
    app_factory: Callable[..., App],
    database: Database,
    caplog: pytest.LogCaptureFixture,
    form: str,
    transactional: bool,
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
    app.run_burst()
    with engine.connect() as conn:
        assert conn.execute(account.select()).all() == []
    assert len(warnings(caplog)) == transactional


def async_engine_of(database: Database, level: str) -> Any:
    return create_async_engine(database.async_url, poolclass=sa.NullPool, isolation_level=level)


TARGETS: dict[str, tuple[Callable[[Database], Any], str | None]] = {
    "async engine": (lambda db: async_engine_of(db, "repeatable_read"), "REPEATABLE READ"),
    "pair": (lambda db: (engine_of(db, "SERIALIZABLE"), async_engine_of(db, "SERIALIZABLE")), "SERIALIZABLE"),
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
def test_only_a_stricter_level_of_the_engine_is_named(
    app_factory: Callable[..., App],
    database: Database,
    caplog: pytest.LogCaptureFixture,
    target: str,
    handler: Callable[..., Any],
) -> None:  # contract: C7
    make, level = TARGETS[target]
    run_twice(app_factory(url=make(database)), handler)
    assert [f"level {level}," in message for message in warnings(caplog)] == ([True] if level else [])


@pytest.mark.databases("sqlite", reason="C7: only SQLite's transactions are always serializable")
def test_sqlite_gets_no_warning(
    app_factory: Callable[..., App], database: Database, caplog: pytest.LogCaptureFixture
) -> None:  # contract: C7
    run_twice(app_factory(url=engine_of(database, "SERIALIZABLE")), job)
    assert not warnings(caplog)


@SERVERS
@pytest.mark.rest
@pytest.mark.parametrize("follows_advice", [True, False])
def test_the_advice_keeps_both_deposits_and_ends_the_warning(
    app_factory: Callable[..., App], database: Database, caplog: pytest.LogCaptureFixture, follows_advice: bool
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
    app.run_burst()
    with engine.connect() as conn:
        assert conn.scalar(sa.select(account.c.cents)) == (20 if follows_advice else 10)
    assert len(warnings(caplog)) == (not follows_advice)
