"""Parallel steps end in another order when a job resumes. It stops before that repeats or forgets an effect."""

# contract: U28, U29, U30

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from rowlock import Context, Dead
from rowlock.errors import StepFailed
from support.resumed import assert_stops, assert_succeeds
from support.shop import Shop, only_logic, open_shop
from support.waiting import BOUND

shop = pytest.fixture(open_shop)


async def wait_for_ever() -> None:
    await asyncio.Event().wait()


@pytest.mark.parametrize("how", ["agather", "gather", "group"])
def test_a_list_that_branches_fill_bills_nothing_twice(shop: Shop, how: str) -> None:
    def bill(what: str, key: str) -> None:
        shop.calls.append(what)

    @shop.job()
    async def trip(ctx: Context) -> None:
        order = ["flight", "hotel"] if shop.calls else ["hotel", "flight"]
        booked = []
        has_first = asyncio.Event()

        async def book(what: str) -> None:
            await ctx.astep(what, list)
            if what != order[0]:
                await has_first.wait()
            booked.append(what)
            has_first.set()

        if how == "group":
            async with asyncio.TaskGroup() as group:
                group.create_task(book("flight"))
                group.create_task(book("hotel"))
        else:
            await (ctx.agather if how == "agather" else asyncio.gather)(book("flight"), book("hotel"))
        for number, what in enumerate(booked):
            await ctx.astep(f"bill:{number}", bill, what, f"{ctx.idempotency_key}:bill:{number}")
            await ctx.asleep(f"pause:{number}", 60)

    assert_stops(shop, trip.enqueue().id, "'bill:")
    assert shop.calls == ["hotel"]


def test_a_list_that_threads_fill_bills_nothing_twice(shop: Shop) -> None:
    @shop.job()
    def trip(ctx: Context) -> None:
        order = ["flight", "hotel"] if shop.calls else ["hotel", "flight"]
        booked = []
        has_first = threading.Event()

        def book(what: str) -> None:
            ctx.step(what, list)
            assert what == order[0] or has_first.wait(BOUND)
            booked.append(what)
            has_first.set()

        with ThreadPoolExecutor() as pool:
            futures = [pool.submit(book, what) for what in ("flight", "hotel")]
        for future in futures:
            future.result()
        for number, what in enumerate(booked):
            ctx.step(f"bill:{number}", shop.calls.append, what)
            ctx.sleep(f"pause:{number}", 60)

    assert_stops(shop, trip.enqueue().id, "'bill:")
    assert shop.calls == ["hotel"]


def test_a_race_with_another_winner_confirms_no_other_carrier(shop: Shop) -> None:
    @shop.job()
    async def ship(ctx: Context) -> None:
        fastest = "post" if shop.calls else "rail"
        has_winner = asyncio.Event()

        async def quote(carrier: str) -> str:
            await ctx.astep(carrier, list)
            if carrier != fastest:
                await has_winner.wait()
            return carrier

        first, second = asyncio.as_completed([asyncio.create_task(quote(each)) for each in ("post", "rail")])
        winner = await first
        has_winner.set()
        await second
        await ctx.astep("book", shop.calls.append, f"book {winner}")
        await ctx.asleep("pack", 60)
        await ctx.astep("confirm", shop.calls.append, f"confirm {winner}")

    assert_stops(shop, ship.enqueue().id, "'book'")
    assert shop.calls == ["book rail"]


def test_a_cancelled_background_task_leaves_no_seat_reserved(shop: Shop) -> None:
    @shop.job()
    async def show(ctx: Context) -> None:
        is_resumed = bool(shop.calls)
        seats = []
        has_seats = asyncio.Event()

        async def reserve() -> None:
            for seat in "ab":
                await ctx.astep(f"reserve {seat}", shop.calls.append, f"reserve {seat}")
                seats.append(seat)
                if is_resumed:  # the saved work takes no time, so any pause is too long
                    await wait_for_ever()
            has_seats.set()
            await wait_for_ever()

        await ctx.astep("check", list)
        task = asyncio.create_task(reserve())
        await ctx.astep("work", has_seats.wait)
        task.cancel()
        await ctx.asleep("grace", 60)
        for seat in seats:
            await ctx.astep(f"release {seat}", shop.calls.append, f"release {seat}")

    assert_stops(shop, show.enqueue().id, "'reserve ", "agather")
    assert shop.calls == ["reserve a", "reserve b"]


def test_a_failed_task_group_forgets_no_booking(shop: Shop) -> None:
    @shop.job()
    async def trip(ctx: Context) -> None:
        is_resumed = bool(shop.calls)
        booked = []
        has_room = asyncio.Event()

        async def book() -> None:
            if is_resumed:  # the saved failure takes no time, so any pause is too long
                await wait_for_ever()
            await ctx.astep("room", shop.calls.append, "book room")
            booked.append("room")
            has_room.set()

        async def decline() -> None:
            await has_room.wait()
            raise Dead("declined")

        await ctx.astep("check", list)
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(book())
                group.create_task(ctx.astep("pay", decline))
        except* StepFailed:
            pass
        await ctx.asleep("grace", 60)
        for what in booked:
            await ctx.astep(f"release {what}", shop.calls.append, f"release {what}")

    assert_stops(shop, trip.enqueue().id, "'room'", "agather")
    assert shop.calls == ["book room"]


@only_logic
def test_a_step_after_agather_can_get_a_new_token(shop: Shop) -> None:
    @shop.job()
    async def order(ctx: Context) -> None:
        async def charge() -> None:
            await ctx.astep("reserve", list)
            await asyncio.create_task(ctx.astep("charge", list))

        await ctx.agather(ctx.astep("poll", list), charge())
        await ctx.astep("notify", shop.calls.append, f"bearer {len(shop.calls)}")
        await ctx.asleep("first", 60)
        await ctx.asleep("second", 60)

    assert_succeeds(shop, order.enqueue().id)
    assert shop.calls == ["bearer 0"]


@only_logic
def test_a_cancelled_heartbeat_without_steps_stops_nothing(shop: Shop) -> None:
    @shop.job()
    async def order(ctx: Context) -> None:
        heartbeat = asyncio.create_task(wait_for_ever())
        await asyncio.gather(ctx.astep("charge", shop.note, "charge"), ctx.astep("reserve", shop.note, "reserve"))
        heartbeat.cancel()
        await ctx.asleep("pack", 60)
        await ctx.astep("ship", shop.note, "ship")

    assert_succeeds(shop, order.enqueue().id)
    assert sorted(shop.calls) == ["charge", "reserve", "ship"]
