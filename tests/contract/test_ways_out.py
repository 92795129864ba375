"""A program meets an error, does what its message says, and then works."""

import asyncio
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

from rowlock import Context
from rowlock.errors import ConnectionTypeError, DeclarationError
from support.shop import Shop, only_logic, open_shop
from support.visitor import Visitor, by_name

shop = pytest.fixture(open_shop)
pytestmark = only_logic


def test_a_session_is_created_in_the_handler(shop: Shop) -> None:
    def takes_it(session: Session) -> None: ...

    with pytest.raises(DeclarationError, match="such as a session, in the handler"):
        shop.job()(takes_it)

    @shop.job()
    def creates_it() -> None:
        with Session(shop.engine) as session:
            shop.calls.append(session.scalar(sa.select(sa.literal(7))))

    assert (shop.run(creates_it.enqueue().id), shop.calls) == ("succeeded", [7])


def test_a_hook_ignores_the_job_that_it_enqueues(shop: Shop) -> None:
    @shop.job()
    async def announce(job: str) -> None:
        shop.note(job)

    async def awaits(job: str, _headers: dict[str, str]) -> None: ...

    with pytest.raises(DeclarationError, match="must ignore that job"):
        shop.t.app.before_enqueue(awaits)

    @shop.t.app.before_enqueue
    def enqueues(job: str, _headers: dict[str, str]) -> None:
        if job != announce.name:
            announce.enqueue(job)

    shop.day.enqueue(1)
    shop.t.drain()
    assert shop.calls == ["day", 1]


def test_authorize_returns_an_access_or_none(shop: Shop) -> None:
    with pytest.raises(DeclarationError, match=r"rowlock\.Access or None"):
        shop.t.app.dashboard()
    dashboard = shop.t.app.dashboard(authorize=by_name)
    assert Visitor(dashboard).get("/").status_code == 200
    assert Visitor(dashboard, name=None).get("/").status_code == 403


def test_a_coroutine_with_a_sync_session_awaits_nothing(shop: Shop) -> None:
    async def view() -> None:
        with Session(shop.engine) as session, session.begin():
            with pytest.raises(ConnectionTypeError, match="without await"):
                await shop.day.using(session).aenqueue(1)
            shop.day.using(session).enqueue(1)

    asyncio.run(view())
    shop.t.drain()
    assert shop.calls == [1]


@pytest.mark.parametrize("kind", ["session", "connection"])
def test_what_replaces_an_ended_transaction_is_committed(shop: Shop, kind: str) -> None:
    def connect() -> Any:
        return Session(shop.engine, close_resets_only=False) if kind == "session" else shop.engine.connect()

    ended = connect()
    ended.close()
    with pytest.raises(ConnectionTypeError, match="and commit it"):
        shop.day.using(ended).enqueue(1)
    with connect() as opened:
        shop.day.using(opened).enqueue(1)
        opened.commit()
    shop.t.drain()
    assert shop.calls == [1]


def test_a_handlers_commit_is_removed(shop: Shop) -> None:
    shop.execute("CREATE TABLE ledger (id integer)")

    @shop.job(transactional=True)
    def book(ctx: Context) -> None:
        ctx.connection.exec_driver_sql("INSERT INTO ledger VALUES (7)")
        if not is_corrected:
            ctx.connection.commit()

    is_corrected = False
    id = book.enqueue().id
    shop.t.drain()
    [(_, error)] = shop.t.failures
    assert "Remove the commit" in str(error)  # a Connection has no flush()
    is_corrected = True
    assert (shop.run(id), shop.count("ledger")) == ("succeeded", 1)


@pytest.mark.parametrize("is_async", [False, True])
def test_an_enqueue_moves_into_a_step_while_a_job_waits(shop: Shop, is_async: bool) -> None:  # contract: U27
    def sale(ctx: Context, n: int) -> None:
        def write() -> None:
            with shop.t.app.batch(then=shop.day.prepare(n)):  # a plain enqueue would be saved
                pass

        if not is_corrected:
            write()
        elif ctx.patched("day"):
            ctx.transaction("day", write)
        ctx.sleep("delivery", "1m")

    async def async_sale(ctx: Context, n: int) -> None:
        async def write() -> None:
            async with shop.t.app.batch(then=shop.day.prepare(n)):
                pass

        if not is_corrected:
            await write()
        elif await ctx.apatched("day"):
            await ctx.atransaction("day", write)
        await ctx.asleep("delivery", "1m")

    job = shop.job()(async_sale if is_async else sale)
    is_corrected = False
    waiting = job.enqueue(1).id
    shop.t.drain()
    with pytest.warns(RuntimeWarning, match="if await ctx.apatched" if is_async else "if ctx.patched"):
        shop.t.check_failures()
    is_corrected = True
    new = job.enqueue(2).id
    assert [shop.run(waiting), shop.run(new)] == ["succeeded", "succeeded"]
    assert shop.calls == [1, 2]
