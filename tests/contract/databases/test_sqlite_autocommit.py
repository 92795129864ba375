"""SQLAlchemy's SQLite engines work with the driver's `autocommit` set either way (C8)."""

from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from rowlock import App, Context
from rowlock.errors import KitError, TransactionMisuse
from rowlock.testing import TestApp
from support.waiting import wait_until_async

pytestmark = [
    pytest.mark.rest,
    pytest.mark.parametrize("autocommit", [False, True]),
]
each_driver = pytest.mark.parametrize("is_async", [False, True], ids=["pysqlite", "aiosqlite"])
BOOK = sa.text("INSERT INTO booking VALUES (:number)")


class Shop:
    """An application on an engine with `autocommit`, whose transactional job books a number, and fails for 13."""

    def __init__(self, path: Path, *, autocommit: bool, is_async: bool) -> None:
        self.is_async = is_async
        create = create_async_engine if is_async else sa.create_engine
        arguments = {"autocommit": autocommit, "check_same_thread": is_async}
        self.engine: Any = create(f"sqlite{'+aiosqlite' * is_async}:///{path}", connect_args=arguments)
        self.app = App(self.engine, max_attempts=1, timeout=30)

        def book(ctx: Context, number: int) -> None:
            ctx.connection.execute(BOOK, {"number": number})
            assert number != 13

        async def abook(ctx: Context, number: int) -> None:
            await ctx.aconnection.execute(BOOK, {"number": number})
            assert number != 13

        self.book = self.app.job(name="book", transactional=True)(abook if is_async else book)

    async def enqueue(self, end: str) -> None:
        """Enqueue in a session, commit, enqueue again, and then call the session's method `end`."""
        if self.is_async:
            async with AsyncSession(self.engine) as session:
                await self.book.using(connection=session).aenqueue(0)
                await session.commit()
                await self.book.using(connection=session).aenqueue(1)
                await getattr(session, end)()
        else:
            with Session(self.engine) as session:
                self.book.using(connection=session).enqueue(0)
                session.commit()
                self.book.using(connection=session).enqueue(1)
                getattr(session, end)()

    def sql(self, statement: str) -> list[Any]:
        with self.app.databases["default"].engine().connect() as conn:
            result = conn.exec_driver_sql(statement)
            return list(result.scalars()) if result.returns_rows else []

    async def __aenter__(self) -> None:
        await self.app.amigrate()
        self.sql("CREATE TABLE booking (number integer)")

    async def __aexit__(self, *_: object) -> None:
        await self.app.aclose()
        await self.engine.dispose() if self.is_async else self.engine.dispose()


@pytest.fixture
def shop(tmp_path: Path, autocommit: bool, is_async: bool) -> Shop:
    return Shop(tmp_path / "shop.db", autocommit=autocommit, is_async=is_async)


@each_driver
async def test_a_transactional_job_commits_or_rolls_back(shop: Shop) -> None:  # contract: C8
    async with shop:
        await shop.book.aenqueue_many([7, 13, 21])
        async with shop.app.worker():
            states = "SELECT state FROM rowlock_job ORDER BY id"
            await wait_until_async(lambda: shop.sql(states) == ["succeeded", "dead", "succeeded"])
        assert shop.sql("SELECT number FROM booking ORDER BY number") == [7, 21]


@each_driver
async def test_an_enqueue_behaves_like_the_callers_own_writes(shop: Shop, autocommit: bool) -> None:  # contract: C8
    async with shop:
        await shop.enqueue("rollback")
        assert shop.sql("SELECT count(*) FROM rowlock_job") == [2 if autocommit else 1]


@each_driver
async def test_a_missing_commit_raises_only_if_it_loses_the_job(shop: Shop, autocommit: bool) -> None:
    # contract: C8
    async with shop:
        with nullcontext() if autocommit else pytest.raises(TransactionMisuse):
            await shop.enqueue("close")
        assert shop.sql("SELECT count(*) FROM rowlock_job") == [2 if autocommit else 1]


@pytest.mark.parametrize("is_async", [False])
async def test_the_kit_takes_only_a_connection_that_can_roll_back(shop: Shop, autocommit: bool) -> None:
    # contract: C8, X1
    async with shop:
        with shop.engine.connect() as conn:
            if autocommit:
                with pytest.raises(KitError, match="autocommit"), TestApp(shop.app, connection=conn):
                    pass
            else:
                with TestApp(shop.app, connection=conn) as case:
                    shop.book.enqueue(7)
                    assert await case.adrain() == 1
        assert shop.sql("SELECT number FROM booking") == []
