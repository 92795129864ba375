"""`assert_idempotent` detects handlers that aren't safe to rerun after a crash (X6)."""

import asyncio
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from rowlock import App, Context, JobGroup
from rowlock.errors import KitError
from rowlock.testing import TestApp, assert_idempotent

pytestmark = pytest.mark.rest


class Base(DeclarativeBase): ...


class Receipt(Base):
    __tablename__ = "receipt"
    id: Mapped[int] = mapped_column(primary_key=True)
    number: Mapped[int]


class Shop:
    """A case with receipts, on the engine of the test."""

    def __init__(self, t: TestApp, jobs: JobGroup) -> None:
        self.t = t
        self.jobs = jobs
        self.engine = t.engine()

    def add(self, number: int) -> None:
        with Session(self.engine) as session, session.begin():
            session.add(Receipt(number=number))

    def receipts(self) -> list[int]:
        with Session(self.engine) as session:
            return list(session.scalars(sa.select(Receipt.number).order_by(Receipt.number)))


@pytest.fixture
def engine(engine: sa.Engine, migrated_database: object) -> sa.Engine:
    """Spare `TestApp` the migration."""
    return engine


@pytest.fixture
def shop(engine: sa.Engine) -> Iterator[Shop]:
    jobs = JobGroup()
    with TestApp(App("sqlite:////nowhere/at/all.db", include=[jobs]), engine=engine) as t:
        Base.metadata.create_all(engine)
        yield Shop(t, jobs)


def test_a_duplicate_effect_after_a_crash_is_detected(shop: Shop) -> None:
    # contract: X6
    @shop.jobs.job(max_attempts=3, timeout=30, name="charge")
    def charge(order: int) -> None:
        shop.add(order)

    shop.add(1)
    with pytest.raises(AssertionError) as found:
        assert_idempotent(charge, 7, shop.receipts)
    assert str(found.value).splitlines() == [
        "job 'charge' doesn't survive every crash. No crash: succeeded, [1, 7]. After a crash",
        "  at the end of the handler: succeeded, [1, 7, 7]",
    ]


def test_a_handler_that_checks_first_or_is_transactional_passes(shop: Shop) -> None:
    # contract: X6, L8
    @shop.jobs.job(max_attempts=3, timeout=30, name="looks")
    def looks(order: int) -> None:
        if order not in shop.receipts():
            shop.add(order)

    @shop.jobs.job(max_attempts=3, timeout=30, name="joins", transactional=True)
    def joins(order: int, ctx: Context) -> None:
        ctx.session.add(Receipt(number=order))
        ctx.session.flush()
        ctx.session.add(Receipt(number=order + 1))

    assert_idempotent(looks, 7, shop.receipts)
    assert_idempotent(joins, 8, shop.receipts)
    assert shop.receipts() == [7, 8, 9]


def test_a_crash_between_two_transactions_is_tested(shop: Shop) -> None:
    # contract: X6
    @shop.jobs.job(max_attempts=3, timeout=30, name="twice")
    def twice(order: int) -> None:
        if order not in shop.receipts():
            shop.add(order)
            shop.add(-order)

    with pytest.raises(
        AssertionError, match=r"before INSERT INTO receipt .*\(test_kit_crashes\.py:\d+\): succeeded, \[7\]"
    ):
        assert_idempotent(twice, 7, shop.receipts)


@pytest.mark.databases("sqlite", reason="X6: about the handler's own steps")
def test_an_async_handler_can_die_after_each_await(database_url: str) -> None:
    # contract: X6
    app, sent = App(database_url), list[str]()

    async def send(what: str) -> None:
        sent.append(what)
        await asyncio.sleep(0)

    @app.job(max_attempts=2, timeout=30, name="greet")
    async def greet() -> None:
        await send("hello")
        await send("world")

    def observe() -> set[str] | list[str]:
        seen = sent.copy()
        sent.clear()
        return seen

    with pytest.raises(AssertionError) as found:
        assert_idempotent(greet, None, observe)
    assert [line.split(": ")[-1] for line in str(found.value).splitlines()[1:]] == [
        "succeeded, ['hello', 'hello', 'world']",
        "succeeded, ['hello', 'world', 'hello', 'world']",
        "succeeded, ['hello', 'world', 'hello', 'world']",
    ]
    assert_idempotent(greet, None, lambda: set(observe()))


def test_assert_idempotent_refuses_a_handler_that_always_fails(shop: Shop) -> None:
    # contract: X6
    @shop.jobs.job(max_attempts=1, timeout=30, name="fails")
    def fails(order: int) -> None:
        raise LookupError

    with pytest.raises(KitError, match="'fails' is dead even without a crash"):
        assert_idempotent(fails, 7, shop.receipts)
    assert len(shop.t.failures) == 1


@pytest.mark.parametrize("closes", [True, False])
@pytest.mark.parametrize("connect", [Session, sa.Engine.connect])
def test_the_open_transaction_of_a_dead_handler_is_rolled_back(shop: Shop, connect: Any, closes: bool) -> None:
    # contract: X6
    with ExitStack() as left_open:

        @shop.jobs.job(max_attempts=3, timeout=30)
        def replace(number: int) -> None:
            with ExitStack() as closed:
                conn = (closed if closes else left_open).enter_context(connect(shop.engine))
                conn.execute(sa.delete(Receipt))
                conn.execute(sa.insert(Receipt).values(id=1, number=number))
                conn.commit()

        assert_idempotent(replace, 7, shop.receipts)
