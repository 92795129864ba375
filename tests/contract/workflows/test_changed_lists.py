"""A loop whose list has changed since the last attempt stops, before it skips or repeats an item."""

# contract: U28, U32

import asyncio
import itertools
import secrets
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from typing import Any
from uuid import UUID, uuid4

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from rowlock import App, Context
from support.resumed import STEP_ERROR, assert_stops, assert_succeeds, finish
from support.shop import Shop, only_logic, open_shop
from support.stops import is_asked_to_stop
from support.waiting import BOUND, wait_until

shop = pytest.fixture(open_shop)
INVOICES = [41, 42, 43, 44, 45]


@dataclass
class Invoice:
    id: int


class Base(orm.DeclarativeBase): ...


class Parcel(Base):
    __tablename__ = "parcel"
    number: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    status: orm.Mapped[str] = orm.mapped_column(default="new")


@pytest.fixture
def parcels() -> Iterator[sa.Engine]:
    """A database of the application's own, with three new parcels."""
    engine = sa.create_engine("sqlite://", poolclass=sa.StaticPool, connect_args={"check_same_thread": False})
    Base.metadata.create_all(engine)
    with orm.Session(engine) as session, session.begin():
        session.add_all(Parcel(number=number) for number in (5, 6, 7))
    yield engine
    engine.dispose()


def unpaid(shop: Shop, invoices: list[Any]) -> list[Any]:
    return [each for each in invoices if each not in shop.calls]


def payment_that_fails_once(shop: Shop, failing: object) -> Callable[[Any], None]:
    failures = [ConnectionError()]

    def pay(invoice: object) -> None:
        if invoice == failing and failures:
            raise failures.pop()
        shop.calls.append(invoice)

    return pay


# --- lists that change ----------------------------------------------------------------------------------------------


@pytest.mark.sql
@pytest.mark.parametrize("invoices", [list("abcde"), INVOICES], ids=["texts", "ids"])
def test_a_query_that_shrinks_before_a_retry_stops_the_job(shop: Shop, invoices: list[Any]) -> None:
    pay = payment_that_fails_once(shop, invoices[2])

    @shop.job()
    def payout(ctx: Context) -> None:
        for number, invoice in enumerate(unpaid(shop, invoices)):
            ctx.step(f"pay:{number}", pay, invoice)

    id = payout.enqueue().id
    assert_stops(shop, id, "'pay:", "--restart", "keep the old code under `else:`")
    assert shop.calls == invoices[:2]
    shop.t.jobs.replay(id)
    assert_stops(shop, id)
    shop.t.jobs.replay(id, restart=True)
    assert_succeeds(shop, id)
    assert shop.calls == invoices


@only_logic
@pytest.mark.parametrize(
    ("how", "item"),
    [
        ("argument", int),
        ("argument", Invoice),
        ("argument", lambda number: (number, "EUR")),
        ("argument", lambda number: {number, 7}),
        ("keyword", lambda number: UUID(int=number)),
        ("lambda", lambda number: {"id": number}),
        ("default", int),
        ("partial", int),
        ("transaction", int),
    ],
)
def test_a_query_that_shrinks_during_a_wait_stops_the_job(shop: Shop, item: Callable[[int], Any], how: str) -> None:
    invoices = list(map(item, INVOICES))

    def pay(invoice: object) -> None:
        shop.calls.append(invoice)

    def take_step(ctx: Context, name: str, invoice: object) -> None:
        match how:
            case "argument":
                ctx.step(name, pay, invoice)
            case "keyword":
                ctx.step(name, pay, invoice=invoice)
            case "lambda":
                ctx.step(name, lambda: pay(invoice))
            case "default":
                ctx.step(name, lambda each=invoice: pay(each))
            case "partial":
                ctx.step(name, partial(pay, invoice))
            case "transaction":
                ctx.transaction(name, pay, invoice)

    @shop.job()
    def payout(ctx: Context) -> None:
        for number, invoice in enumerate(unpaid(shop, invoices)):
            take_step(ctx, f"pay:{number}", invoice)
            ctx.sleep(f"pause:{number}", 60)

    assert_stops(shop, payout.enqueue().id, "'pay:0'")
    assert shop.calls == invoices[:1]


PAYMENTS: dict[str, Callable[..., tuple[Any, ...]]] = {
    "id and amount": lambda pay, item, amount, **_: (pay, item, amount),
    "keywords": lambda pay, item, amount, **_: (partial(pay, id=item, amount=amount),),
    "variables": lambda pay, item, amount, **_: (lambda: pay(item, amount),),
    "id and counter": lambda pay, item, number, **_: (pay, item, number),
    "index": lambda pay, ids, number, **_: (lambda: pay(ids[number]),),
    "index as a default": lambda pay, ids, number, **_: (lambda at=number: pay(ids[at]),),
}
"""Each returns the function and the arguments of a step."""


@only_logic
@pytest.mark.parametrize("how", PAYMENTS)
@pytest.mark.parametrize("key", [int, lambda number: UUID(int=number)], ids=["integers", "UUIDs"])
def test_an_equal_amount_or_a_counter_hides_no_other_invoice(shop: Shop, how: str, key: Callable[[int], Any]) -> None:
    amounts = {key(1): 100, key(2): 100, key(3): 250, key(4): 70}

    def pay(id: object, amount: object = None) -> None:
        shop.calls.append(id)

    @shop.job()
    def payout(ctx: Context) -> None:
        ids = unpaid(shop, list(amounts))
        for number, id in enumerate(ids):
            ctx.step(f"pay:{number}", *PAYMENTS[how](pay, ids=ids, number=number, item=id, amount=amounts[id]))
            if number == 0:
                ctx.sleep("pause", 60)

    assert_stops(shop, payout.enqueue().id, "'pay:0'")
    assert shop.calls == [key(1)]


@only_logic
def test_a_counter_before_an_integer_hides_no_other_invoice(shop: Shop) -> None:
    @shop.job()
    def payout(ctx: Context) -> None:
        for number, id in enumerate(unpaid(shop, INVOICES)):
            ctx.step(f"pay:{number}", lambda _, item: shop.calls.append(item), number, id)
            ctx.sleep(f"pause:{number}", 60)

    assert_stops(shop, payout.enqueue().id, "'pay:0'")
    assert shop.calls == INVOICES[:1]


@only_logic
@pytest.mark.parametrize("start", [0, 1])
def test_a_counter_hides_no_id_that_has_moved_to_another_step(shop: Shop, start: int) -> None:
    invoices = [UUID(int=number) for number in INVOICES]
    pay = payment_that_fails_once(shop, invoices[2])

    @shop.job()
    def payout(ctx: Context) -> None:
        for number, id in enumerate(unpaid(shop, invoices), start):
            ctx.step(f"pay:{number}", lambda _, item: pay(item), number, id)

    assert_stops(shop, payout.enqueue().id, "'pay:")
    assert shop.calls == invoices[:2]


def test_the_last_item_is_not_skipped(shop: Shop) -> None:
    @shop.job()
    def payout(ctx: Context) -> None:
        for number, invoice in enumerate(unpaid(shop, [41, 42])):
            ctx.step(f"pay:{number}", lambda: shop.calls.append(invoice))  # noqa: B023 - the step calls it at once
            ctx.sleep(f"pause:{number}", 60)

    assert_stops(shop, payout.enqueue().id, "'pay:0'")
    assert shop.calls == [41]


@only_logic
def test_parallel_steps_over_a_shrinking_query_stop_the_job(shop: Shop) -> None:
    pay = payment_that_fails_once(shop, 45)

    @shop.job()
    async def payout(ctx: Context) -> None:
        invoices = unpaid(shop, INVOICES)
        await ctx.agather(*(ctx.astep(f"pay:{number}", pay, each) for number, each in enumerate(invoices)))

    assert_stops(shop, payout.enqueue().id, "'pay:")
    assert 45 not in shop.calls


@only_logic
def test_a_restart_pays_the_texts_that_a_shrinking_query_has_skipped(shop: Shop) -> None:
    @shop.job()
    def payout(ctx: Context) -> None:
        for number, user in enumerate(unpaid(shop, list("abc"))):
            ctx.step(f"pay:{number}", shop.calls.append, user)
            ctx.sleep(f"pause:{number}", 60)

    id = payout.enqueue().id
    assert_stops(shop, id, "--restart")
    shop.t.jobs.replay(id, restart=True)
    finish(shop, id)
    assert shop.calls == ["a", "c", "b"]


@only_logic
def test_a_new_first_item_repeats_no_other(shop: Shop) -> None:
    users = ["al", "bo", "cy"]

    @shop.job()
    def mail(ctx: Context) -> None:
        for number, user in enumerate(users):
            ctx.step(f"mail {number} of the list", shop.note, user)
            ctx.sleep(f"pause:{number}", 60)

    id = mail.enqueue().id
    shop.run(id)
    users.insert(0, "zed")
    assert_stops(shop, id, "'mail 1 of the list'")
    assert shop.calls == ["al"]


@only_logic
def test_a_query_of_records_that_shrinks_stops_the_job(shop: Shop, parcels: sa.Engine) -> None:
    def ship(session: orm.Session, parcel: Parcel) -> None:
        shop.calls.append(parcel.number)
        parcel.status = "shipped"
        session.commit()

    @shop.job()
    def ship_all(ctx: Context) -> None:
        with orm.Session(parcels) as session:
            for number, parcel in enumerate(session.scalars(sa.select(Parcel).filter_by(status="new")).all()):
                ctx.step(f"ship:{number}", ship, session, parcel)
                ctx.sleep(f"pause:{number}", 60)

    assert_stops(shop, ship_all.enqueue().id, "'ship:0'")
    assert shop.calls == [5]


@pytest.mark.rest
@pytest.mark.parametrize("invoices", [INVOICES, list("abcde")], ids=["ids", "texts"])
def test_a_query_that_shrinks_before_a_shutdown_stops_the_job(
    app_factory: Callable[..., App], invoices: list[Any]
) -> None:
    app = app_factory()
    paid = []
    is_paying = threading.Event()

    def pay(ctx: Context, invoice: object) -> None:
        paid.append(invoice)
        if invoice == invoices[1]:
            is_paying.set()
            wait_until(lambda: is_asked_to_stop(ctx))

    @app.job(name="payout", max_attempts=2, timeout=60)
    def payout(ctx: Context) -> None:
        for number, invoice in enumerate([each for each in invoices if each not in paid]):
            ctx.step(f"pay:{number}", pay, ctx, invoice)

    id = payout.enqueue().id
    with app.worker_thread():
        assert is_paying.wait(BOUND)
    app.run_burst()
    assert (app.jobs.get(id).error_class, paid) == (STEP_ERROR, invoices[:2])


def test_one_child_after_another_skips_no_item(shop: Shop) -> None:
    @shop.job()
    def close_all(ctx: Context) -> None:
        for number, day in enumerate(unpaid(shop, [11, 12, 13, 14])):
            ctx.child(f"close:{number}", shop.day.prepare(day))

    assert_stops(shop, close_all.enqueue().id, "'close:0'")
    assert shop.calls == [11]


@pytest.mark.parametrize("users", [["al", "bo"], [41, 42]], ids=["texts", "ids"])
def test_results_of_children_are_not_paired_with_other_items(shop: Shop, users: list[Any]) -> None:
    users = list(users)

    @shop.job(keep_result="1h")
    def statement(user: str | int) -> str:
        users.sort(reverse=True)
        return f"statement of {user}"

    @shop.job()
    def statements(ctx: Context) -> None:
        found = list(users)
        for user, text in zip(found, ctx.children("make", map(statement.prepare, found)), strict=True):
            ctx.step(f"send {user}", shop.calls.append, (user, text))

    assert_stops(shop, statements.enqueue().id, "make")
    assert shop.calls == []


@only_logic
def test_the_guides_loop_pays_each_invoice_of_a_shrinking_query(shop: Shop) -> None:
    pay = payment_that_fails_once(shop, 43)

    @shop.job()
    def payout(ctx: Context) -> None:
        for id in ctx.step("unpaid", unpaid, shop, INVOICES):
            ctx.step(f"pay:{id}", pay, id)
            ctx.sleep(f"pause:{id}", 60)

    assert_succeeds(shop, payout.enqueue().id)
    assert shop.calls == INVOICES


@only_logic
def test_steps_that_are_named_after_their_items_survive_a_new_order(shop: Shop) -> None:
    invoices = list(INVOICES)

    @shop.job()
    def payout(ctx: Context) -> None:
        for id in invoices:
            ctx.step(f"pay:{id}", shop.note, id)
        ctx.sleep("pause", 60)

    id = payout.enqueue().id
    shop.run(id)
    invoices.reverse()
    assert_succeeds(shop, id)
    assert shop.calls == INVOICES


# --- arguments that change, in correct programs ---------------------------------------------------------------------


class Lazy:
    """A proxy that loads its value even for `isinstance`, as Django's `request.user` does."""

    @property
    def __class__(self) -> type:
        raise AssertionError("The value was loaded.")


CHANGING_ARGUMENTS: dict[str, Callable[[int, int], tuple[Any, ...]]] = {
    "fresh values": lambda number, _: (number, datetime.now(UTC), uuid4(), secrets.token_hex(4)),
    "only a fresh text": lambda *_: (str(uuid4()),),
    "a token that rotates": lambda _, sent: (f"bearer {sent}",),
    "an amount that falls": lambda _, sent: (7007, 900 - 100 * sent),
    "an item with a new price": lambda number, sent: (41 + number, 410 + 10 * number + sent),
    "another server": lambda number, sent: (number, ["eu", "us", "asia"][(number + sent) % 3]),
    "a mended typo": lambda number, sent: (["Welcome", "Tipps" if sent < 3 else "Tips", "Questions?", "Bye"][number],),
    "a lazy object": lambda number, _: (number, Lazy()),
}
"""Each gets the step's number, and how many mails were sent when the attempt began."""


@only_logic
@pytest.mark.parametrize("kind", CHANGING_ARGUMENTS)
@pytest.mark.parametrize("is_partial", [False, True])
def test_an_argument_that_is_no_item_can_change(shop: Shop, kind: str, is_partial: bool) -> None:
    def send(*_: object) -> None:
        shop.calls.append("mail")

    @shop.job()
    def remind(ctx: Context) -> None:
        sent = len(shop.calls)
        for number in range(4):
            arguments = CHANGING_ARGUMENTS[kind](number, sent)
            ctx.step(f"mail:{number}", *((partial(send, *arguments),) if is_partial else (send, *arguments)))
            ctx.sleep(f"pause:{number}", 60)

    assert_succeeds(shop, remind.enqueue().id)
    assert len(shop.calls) == 4


@only_logic
@pytest.mark.parametrize("items", [[1, 2, 3], INVOICES, ["A7", "A8", "A9"]], ids=str)
@pytest.mark.parametrize("is_lambda", [False, True])
def test_steps_that_are_named_after_their_items_can_get_fresh_ids(
    shop: Shop, items: list[Any], is_lambda: bool
) -> None:
    prices = itertools.count(100)

    def bill(price: int, request: UUID, item: object) -> None:
        shop.calls.append(item)

    def take_step(ctx: Context, price: int, request: UUID, item: object) -> None:
        call = (lambda: bill(price, request, item),) if is_lambda else (bill, price, request, item)
        ctx.step(f"bill:{item}", *call)

    @shop.job()
    def bill_all(ctx: Context) -> None:
        for item in ctx.step("items", list, items):
            take_step(ctx, next(prices), uuid4(), item)
            ctx.sleep(f"pause:{item}", 60)

    assert_succeeds(shop, bill_all.enqueue().id)
    assert shop.calls == items


@only_logic
@pytest.mark.parametrize("orders", [INVOICES[:2], INVOICES[:1], [UUID(int=41)]], ids=["two", "one", "UUID"])
def test_steps_that_are_named_after_their_items_can_get_another_record(
    shop: Shop, parcels: sa.Engine, orders: list[Any]
) -> None:
    @shop.job()
    def ship_all(ctx: Context) -> None:
        with orm.Session(parcels) as session:
            free = session.scalars(sa.select(Parcel).offset(1 if shop.calls else 0)).all()
            for order, parcel in zip(orders, free, strict=False):
                ctx.step(f"ship:{order}", lambda order, _: shop.calls.append(order), order, parcel)
        ctx.sleep("pause", 60)

    assert_succeeds(shop, ship_all.enqueue().id)
    assert shop.calls == orders


@only_logic
def test_a_lambda_can_get_an_item_and_then_its_new_price(shop: Shop) -> None:
    @shop.job()
    def bill(ctx: Context) -> None:
        for number, item in enumerate(INVOICES):
            amount = 10 * item + len(shop.calls)
            ctx.step(f"bill:{number}", lambda: shop.calls.append((item, amount)))  # noqa: B023 - called at once
            ctx.sleep(f"pause:{number}", 60)

    assert_succeeds(shop, bill.enqueue().id)
    assert [item for item, _ in shop.calls] == INVOICES


@only_logic
def test_a_growing_list_of_messages_can_have_fresh_ids(shop: Shop) -> None:
    @shop.job()
    def chat(ctx: Context) -> None:
        messages = [{"text": "question", "id": uuid4()}]
        for turn in range(12):
            messages.append({"text": ctx.step(f"model:{turn}", lambda _: "answer", messages), "id": uuid4()})
        ctx.sleep("pause", 60)

    assert_succeeds(shop, chat.enqueue().id)


@only_logic
def test_a_single_step_with_a_version_in_its_name_can_get_another_number(shop: Shop) -> None:
    @shop.job()
    def clean_up(ctx: Context) -> None:
        ctx.step("purge_s3", shop.calls.append, 60 if shop.calls else 30)
        ctx.sleep("pause", 60)

    assert_succeeds(shop, clean_up.enqueue().id)
    assert shop.calls == [30]


@only_logic
def test_steps_can_change_their_records_and_get_a_new_session(shop: Shop, parcels: sa.Engine) -> None:
    def ship(session: orm.Session, parcel: Parcel) -> None:
        shop.calls.append(parcel.number)
        parcel.status = "shipped"
        session.commit()

    @shop.job()
    def ship_all(ctx: Context) -> None:
        with orm.Session(parcels) as session:
            for number, parcel in enumerate(session.scalars(sa.select(Parcel).order_by(Parcel.number)).all()):
                ctx.step(f"ship:{number}", ship, session, parcel)
                ctx.sleep(f"pause:{number}", 60)

    assert_succeeds(shop, ship_all.enqueue().id)
    assert shop.calls == [5, 6, 7]


@only_logic
def test_a_list_that_the_loop_fills_can_be_an_argument(shop: Shop) -> None:
    @shop.job()
    def chat(ctx: Context) -> None:
        messages = ["question"]
        for turn in range(3):
            messages.append(ctx.step(f"model:{turn}", lambda messages: f"answer {len(messages)}", messages))
            ctx.sleep(f"pause:{turn}", 60)
        shop.calls += messages

    assert_succeeds(shop, chat.enqueue().id)
    assert shop.calls == ["question", "answer 1", "answer 2", "answer 3"]


@only_logic
def test_a_finished_loop_without_results_can_have_another_order(shop: Shop) -> None:
    users = ["al", "bo", "cy"]

    @shop.job()
    def mail(ctx: Context) -> None:
        for number, user in enumerate(users):
            ctx.step(f"mail:{number}", shop.calls.append, user)
        ctx.sleep("pause", 60)
        ctx.step("report", shop.calls.append, "report")

    id = mail.enqueue().id
    shop.run(id)
    users.reverse()
    assert_succeeds(shop, id)
    assert shop.calls == ["al", "bo", "cy", "report"]


@only_logic
def test_equal_calls_can_wait_for_a_semaphore(shop: Shop) -> None:
    failures = [ConnectionError()]

    async def sample(prompt: str) -> None:
        if failures:
            raise failures.pop()
        shop.calls.append(prompt)

    @shop.job()
    async def vote(ctx: Context) -> None:
        limit = asyncio.Semaphore(1)

        async def ask(name: str) -> None:
            async with limit:
                await ctx.astep(name, sample, "Is it spam?")

        await ctx.agather(ask("first"), ask("second"), ask("third"))
        await ctx.asleep("pause", 60)
        await ctx.agather(ask("fourth"), ask("fifth"))

    assert_succeeds(shop, vote.enqueue().id)
    assert len(shop.calls) == 5


@only_logic
def test_children_can_empty_their_list(shop: Shop) -> None:
    @shop.job(keep_result="1h")
    def count_days(ctx: Context) -> int:
        return sum(each.day for each in ctx.children("days", map(shop.day.prepare, unpaid(shop, [11, 12]))))

    id = count_days.enqueue().id
    assert_succeeds(shop, id)
    assert count_days.result(id) == 23


@only_logic
def test_children_can_get_fresh_arguments(shop: Shop) -> None:
    @shop.job(keep_result="1h")
    def label(parcel: int, request: str) -> int:
        return parcel

    @shop.job()
    def pack(ctx: Context) -> None:
        labels = ctx.children("labels", [label.prepare(parcel, str(uuid4())) for parcel in (41, 42)])
        spares = ctx.children("spares", [label.prepare(9, str(uuid4())) for _ in range(2)])
        shop.calls += labels + spares

    assert_succeeds(shop, pack.enqueue().id)
    assert shop.calls == [41, 42, 9, 9]


# --- harmless changes that look like a changed list -----------------------------------------------------------------


def edited_numbers(shop: Shop) -> Iterator[object]:
    return iter([15, 25, 35] if shop.calls else [10, 20, 30])


def reversed_after_the_loop(shop: Shop) -> Iterator[object]:
    return iter(["cy", "bo", "al"] if shop.calls else ["al", "bo", "cy"])


def counter_of_the_process(shop: Shop) -> Iterator[object]:
    return itertools.islice(itertools.count(100 + 10 * len(shop.calls)), 3)


@pytest.mark.sql
def test_one_forced_replay_revives_the_jobs_that_a_harmless_change_has_stopped(shop: Shop) -> None:
    kinds = {each.__name__: each for each in (edited_numbers, reversed_after_the_loop, counter_of_the_process)}
    sent: dict[str, list[object]] = {kind: [] for kind in kinds}

    @shop.job()
    def offers(ctx: Context, kind: str) -> None:
        def send(offer: object) -> str:
            sent[kind].append(offer)
            return "sent"

        for number, offer in enumerate(kinds[kind](shop)):
            ctx.step(f"offer:{number}", send, offer)
            if kind != "reversed_after_the_loop":
                ctx.sleep(f"pause:{number}", 60)
        ctx.sleep("first", 60)
        ctx.sleep("second", 60)

    ids = [offers.enqueue(kind).id for kind in kinds]
    shop.t.drain()
    shop.note("deploy")
    for id in ids:
        assert_stops(shop, id, "--force")
    shop.t.jobs.replay(error_class=STEP_ERROR, force=True)
    assert [finish(shop, id) for id in ids] == ["succeeded"] * 3
    assert list(sent.values()) == [[10, 25, 35], ["al", "bo", "cy"], [100, 111, 112]]
