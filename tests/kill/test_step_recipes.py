"""The workflows of the README, the guides and the examples, under a real worker with faults."""

import re
import sqlite3
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from rowlock import Signal
from rowlock.errors import InvalidState
from support.llm import completion, serving
from support.recipes import FAULTS, ROOT, Recipe, every_fault
from support.waiting import in_threads

pytestmark = pytest.mark.databases("sqlite", reason="the subject is the code of the pages, which use SQLite")
slow = pytest.mark.slow  # together, these take minutes

REMOTE_PROVIDER = '''
import provider
from pathlib import Path

class Payments:
    """Outlasts a worker, as a real provider does."""
    def __len__(self): return len(list(Path().glob("payment *")))
    def __getitem__(self, name): return Path(name).read_text()
    def __setitem__(self, name, state): Path(name).write_text(state)

provider.payments = Payments()
from saga import approval, refund
'''


def payments() -> list[str]:
    """Return the states of the payments that have moved money."""
    states = [path.read_text() for path in sorted(Path().glob("payment *"))]
    return [state for state in states if state != "open"]


def arguments(recipe: Recipe, beginning: str) -> set[str]:
    """Return the distinct arguments of the calls that begin like this."""
    return {call.partition("(")[2] for call in recipe.effects(beginning)}


def test_the_readme_sends_its_tips_after_a_kill_and_no_second_welcome(recipe: Recipe) -> None:
    job = recipe.load("README.md", "from shop import *").onboard.enqueue("Ann")
    recipe.until_waiting()
    recipe.workers[-1].kill()
    assert recipe.effects(("welcome", "tips")) == ["welcome, Ann"]
    recipe.app.jobs.run_now(job.id)
    assert recipe.finish() == {"succeeded": 1}
    assert recipe.effects(("welcome", "tips")) == ["welcome, Ann", "tips for Ann"]


def test_a_saga_with_its_own_key_charges_once_if_its_order_comes_twice(recipe: Recipe) -> None:
    shop = recipe.load("sagas.md", "from orders import *")
    recipe.table.write("CREATE TABLE orders (id integer PRIMARY KEY)")
    shop.accept_order(recipe.engine, 8)
    shop.fulfil.using(key="order:8:v1").signal(shop.approval, None)
    recipe.finish()
    shop.accept_order(recipe.engine, 8)
    assert recipe.finish() == {"succeeded": 1}
    assert recipe.effects(("charging", "shipping")) == ["charging 8", "shipping 8"]


def test_a_saga_with_its_own_key_charges_a_refunded_order_only_after_a_restart(recipe: Recipe) -> None:
    shop = recipe.load("sagas.md", "from orders import *")
    recipe.table.write("CREATE TABLE orders (id integer PRIMARY KEY)")
    shop.accept_order(recipe.engine, 8)
    job = recipe.table.one("shop.fulfil")
    recipe.plan("stall", "charging")
    recipe.wait_for("fault at")
    recipe.workers[-1].kill()
    recipe.app.jobs.cancel(job.id)
    recipe.finish()
    shop.accept_order(recipe.engine, 8)
    assert recipe.finish() == {"cancelled": 1, "succeeded": 1}

    recipe.app.jobs.replay(job.id, restart=True)
    shop.fulfil.signal(shop.approval, None, id=job.id)
    recipe.finish()
    [voided], [paid] = arguments(recipe, "refund("), arguments(recipe, "charge(")
    assert paid != voided


@slow
@every_fault
def test_a_first_saga_ships_or_refunds(recipe: Recipe, fault: str) -> None:
    shop = recipe.load("sagas.md", "from orders import *")
    order = shop.fulfil.using(key="order:7")
    recipe.plan(fault, "charge(", "shipping")
    for _ in range(2):
        order.enqueue(7)
        order.signal(shop.approval, None)
    assert recipe.finish() == {"succeeded": 1}

    recipe.plan(fault, "refunding")
    job = shop.fulfil.enqueue(8)
    recipe.until_waiting()
    recipe.app.jobs.cancel(job.id)
    assert recipe.finish() == {"succeeded": 2, "cancelled": 1}
    story = dict.fromkeys(recipe.effects(("charging", "shipping", "refunding")))
    assert list(story) == ["charging 7", "shipping 7", "charging 8", "refunding 8"]
    assert len(arguments(recipe, "charge(7,")) == 1
    assert arguments(recipe, "refund(") == arguments(recipe, "charge(8,")


@slow
@every_fault
def test_the_tutorial_ships_or_refunds_by_the_first_signal(recipe: Recipe, fault: str) -> None:
    shop = recipe.load("tutorial_shop", "from shop import *")
    recipe.plan(fault, "charge(", "shipping")
    shop.fulfil.using(key="order:7").enqueue(7)
    shop.mark_packed(7)
    shop.withdraw(7)  # no worker runs yet, so the job can't have ended
    assert recipe.finish() == {"succeeded": 1}

    recipe.plan(fault, "refunding")
    shop.fulfil.using(key="order:8").enqueue(8)
    shop.withdraw(8)
    assert recipe.finish() == {"succeeded": 2}
    assert set(recipe.effects(("shipping", "refunding"))) == {"shipping order 7", "refunding order 8"}
    assert len(arguments(recipe, "charge(7,")) == 1
    assert arguments(recipe, "refund(") == arguments(recipe, "charge(8,")


@slow
@every_fault
def test_the_saga_pays_once_and_again_only_after_a_restart(recipe: Recipe, fault: str) -> None:
    shop = recipe.load("sagas.md", REMOTE_PROVIDER)
    recipe.plan(fault, "create(", "confirm(", "cancel(")
    job = shop.fulfil.enqueue(7)
    recipe.until_waiting()
    assert payments() == ["paid"]
    recipe.app.jobs.cancel(job.id)
    recipe.finish()
    assert payments() == ["cancelled"]

    recipe.app.jobs.replay(job.id, restart=True)
    shop.fulfil.signal(shop.approval, None, id=job.id)
    recipe.finish()
    assert (payments(), recipe.effects("shipping")) == (["cancelled", "paid"], ["shipping 7"])


@pytest.mark.parametrize("fault", FAULTS[:2])
def test_an_edited_order_is_refunded_once_and_ships_once(recipe: Recipe, fault: str) -> None:
    shop = recipe.load("sagas.md", REMOTE_PROVIDER)
    recipe.table.write("CREATE TABLE orders (id integer PRIMARY KEY, version integer DEFAULT 1)")
    shop.accept_order(recipe.engine, 7)
    recipe.plan("stall", "create(")
    recipe.wait_for("fault at create(")
    with pytest.raises(RuntimeError):
        shop.edit_order(recipe.engine, 7, 1)
    recipe.stop()
    recipe.until_waiting()

    recipe.plan(fault, "cancel(", "confirm(")
    in_threads(*2 * [lambda: shop.edit_order(recipe.engine, 7, 1)])
    recipe.finish(waiting=1)
    shop.fulfil.using(key="order:7:v2").signal(shop.approval, None)
    recipe.finish()
    assert not shop.edit_order(recipe.engine, 7, 1)
    with pytest.raises(InvalidState):
        shop.edit_order(recipe.engine, 7, 2)
    assert recipe.table.states("shop.fulfil") == {"cancelled": 1, "succeeded": 1}
    assert (payments(), recipe.effects("shipping")) == (["cancelled", "paid"], ["shipping 7"])
    assert recipe.column("SELECT version FROM orders") == [2]


def test_a_repeated_webhook_does_not_charge_a_refunded_order(recipe: Recipe) -> None:
    shop = recipe.load("sagas.md", REMOTE_PROVIDER)
    recipe.table.write("CREATE TABLE orders (id integer PRIMARY KEY)")
    in_threads(*2 * [lambda: shop.accept_order(recipe.engine, 7)])
    recipe.until_waiting()
    recipe.app.jobs.cancel(key="order:7:v1")
    recipe.finish()
    shop.accept_order(recipe.engine, 7)
    assert (recipe.table.states("shop.fulfil"), payments()) == ({"cancelled": 1}, ["cancelled"])


@slow
@pytest.mark.parametrize("fault", FAULTS[:3])
@pytest.mark.parametrize("step", ["reserve_or_give_up(ctx, 7)", "ctx.step('confirm', confirm, 'payment 2')"])
def test_a_saga_that_gives_up_refunds(recipe: Recipe, step: str, fault: str) -> None:
    saga = f"""
import rowlock
from support import recipe_faults
def unreachable(*_): raise ConnectionError
recipe_faults.printed = unreachable

def confirm(payment: str) -> None:
    try:
        provider.confirm(payment)
    except ValueError:
        raise rowlock.Dead("card declined") from None

@app.job
def order(ctx: Context):
    ctx.add_compensation("refund", refund.prepare("payment 1"))
    {step}
"""
    recipe.copy("sagas.md", REMOTE_PROVIDER + saga)
    Path("payment 1").write_text("paid")
    Path("payment 2").write_text("cancelled")
    recipe.script("order.enqueue()")
    recipe.plan(fault, "cancel(")
    assert (recipe.finish(), payments()) == ({"dead": 1, "succeeded": 1}, ["cancelled", "cancelled"])


@every_fault
def test_the_order_example_books_and_refunds_once(recipe: Recipe, fault: str) -> None:
    shop = recipe.load("orders.py")
    recipe.plan(fault, "pay(", "book_back(")
    [job, _] = [shop.accept_order(recipe.engine, 7, 500) for _ in range(2)]
    recipe.until(lambda: recipe.table.states("orders.label")["succeeded"] == 3)
    recipe.app.jobs.cancel(job)
    recipe.finish()
    shop.accept_order(recipe.engine, 7, 500)
    assert recipe.table.states("orders.fulfil") == {"cancelled": 1}
    recipe.app.jobs.rerun(recipe.table.one("orders.refund").id)
    recipe.finish()
    assert recipe.column("SELECT cents FROM order_ledger") == [500, -500]
    [voided] = set(recipe.effects("voided"))
    assert set(recipe.effects("pay(")) == {f"pay(500, {voided.removeprefix('voided ')})"}


@slow
@every_fault
@pytest.mark.parametrize("name", ["fulfil", "checkout", "pay"])
def test_a_saved_charge_is_not_repeated(recipe: Recipe, name: str, fault: str) -> None:
    getattr(recipe.load("steps.md", "from shop import fulfil"), name).enqueue(7)
    recipe.plan(fault, "shipping" if name == "fulfil" else f"{name}(")
    assert (recipe.finish(), len(recipe.effects("charge("))) == ({"succeeded": 1}, 1)


@slow
@every_fault
def test_a_loop_charges_each_order_that_was_unpaid(recipe: Recipe, fault: str) -> None:
    recipe.load("steps.md").collect.enqueue()
    recipe.plan(fault, "charge(42")
    assert (recipe.finish(), len(recipe.effects("unpaid_orders("))) == ({"succeeded": 1}, 1)
    assert arguments(recipe, "charge(") == {"41)", "42)", "43)"}
    assert recipe.effects("charge(41") == ["charge(41)"]


@slow
def test_a_patch_spares_a_job_that_the_old_code_has_charged(recipe: Recipe) -> None:
    recipe.load("steps.md").pay.enqueue(7)
    program = Path("page.py")
    new = program.read_text()
    program.write_text(new.replace("ctx.patched('fraud check')", "False"))
    recipe.plan("stall", "pay(")
    recipe.wait_for("fault at")
    recipe.workers[-1].kill()
    program.write_text(new)
    assert (recipe.finish(), recipe.effects(("charge(", "checking"))) == ({"succeeded": 1}, ["charge(7)"])


@slow
@every_fault
def test_a_transaction_step_writes_and_enqueues_once(recipe: Recipe, fault: str) -> None:
    recipe.load("steps.md").sell.enqueue(7)
    recipe.table.write("CREATE TABLE ledger (id integer)")
    recipe.plan(fault, "start(", "write(", "book(")
    assert (recipe.finish(), recipe.column("SELECT id FROM ledger")) == ({"succeeded": 2}, [7])


@slow
@every_fault
def test_the_first_answer_to_a_review_counts(recipe: Recipe, fault: str) -> None:
    shop = recipe.load("steps.md")
    job = shop.review.enqueue(7)
    for answer in (False, False, True):
        shop.review.signal(shop.approval, answer, id=job.id)
    recipe.plan(fault, "please approve", "review(")
    recipe.finish()
    assert shop.review.result(job.id) is False


@slow
@every_fault
def test_children_are_enqueued_once(recipe: Recipe, fault: str) -> None:
    shop = recipe.load("steps.md")
    job = shop.pack.enqueue([1, 2])
    recipe.plan(fault, "label(2", "pack(")
    assert (recipe.finish(), shop.pack.result(job.id)) == ({"succeeded": 3}, ["label 1", "label 2"])


@every_fault
def test_a_chat_answers_a_repeated_message_once(recipe: Recipe, fault: str) -> None:
    shop = recipe.load("steps.md")
    for text in ("hello", "order it", "order it", "bye"):
        shop.send(7, text, f"id of {text}")
    recipe.plan(fault, "answering hello")
    recipe.wait_for("answering bye")
    assert recipe.effects("answering order") == ["answering order it"]


@slow
@every_fault
def test_a_child_has_its_own_retries(recipe: Recipe, fault: str) -> None:
    shop = recipe.load("workflow-recipes.md")
    job = shop.dispatch.enqueue(7)
    recipe.plan(fault, "book(", "dispatch(")
    assert (recipe.finish(), shop.dispatch.result(job.id)) == ({"succeeded": 2}, "label 7")


@slow
@every_fault
def test_the_first_of_several_signals_stays_the_first(recipe: Recipe, fault: str) -> None:
    shop = recipe.load("workflow-recipes.md")
    job = shop.offer.enqueue()
    for event in ("withdrawn", "paid", "paid"):
        shop.offer.signal(shop.event, event, id=job.id)
    recipe.plan(fault, "offer(")
    assert (recipe.finish(), shop.offer.result(job.id)) == ({"succeeded": 1}, "withdrawn")


@slow
@every_fault
@pytest.mark.parametrize("module", ["helpdesk", "assistant"])
def test_a_double_click_approves_one_refund_of_an_agent(
    recipe: Recipe, monkeypatch: pytest.MonkeyPatch, module: str, fault: str
) -> None:
    llm = recipe.ending.enter_context(serving())
    for name, value in {"BASE_URL": llm.url, "API_KEY": "none", "MODEL": "m"}.items():
        monkeypatch.setenv(f"OPENAI_{name}", value)
    llm.replies += [completion(None, 7, 8), completion("Refunded one.")]
    page = recipe.load("agents.md", f"from {module} import *")
    if module == "helpdesk":
        agent, id = page.chat, page.chat.enqueue([]).id
        agent.signal(page.question, "Refund my orders.", id=id)
    else:
        agent, id = page.assist, page.assist.enqueue("Refund my orders.").id
    recipe.plan(fault, "Refund order 8?")
    for order, clicks in ((7, [True, True]), (8, [False])):
        request = recipe.wait_for(f"Refund order {order}?")[0].split()[4]
        recipe.until_waiting()
        with recipe.engine.begin() as connection:
            for click in clicks:
                agent.using(connection).signal(Signal[bool](request), click, id=id)
    recipe.until(lambda: not llm.replies)
    assert (recipe.effects("refund("), len(llm.requests)) == (["refund(7)"], 2)


@slow
@every_fault
def test_a_repeated_request_gets_its_first_reply(recipe: Recipe, fault: str) -> None:
    shop = recipe.load("workflow-recipes.md")
    recipe.table.write("CREATE TABLE item (cart integer, price integer)")
    recipe.plan(fault, "add(")
    shop.add.using(key="7:first").enqueue(7, 300)
    recipe.finish()
    assert (shop.add_to_cart(7, "first", 300), recipe.column("SELECT price FROM item")) == (300, [300])


@slow
def test_an_auction_remembers_its_requests_after_a_deploy(recipe: Recipe) -> None:
    shop = recipe.load("workflow-recipes.md")
    job = shop.auction.enqueue()
    for request, price in (("first", 300), ("first", 300), ("second", 600)):
        recipe.until_waiting()
        assert shop.raise_bid(job.id, request, 300) == price
        recipe.stop()


@slow
@every_fault
def test_a_preorder_that_misses_its_deadline_is_released(recipe: Recipe, fault: str) -> None:
    recipe.load("workflow-recipes.md").preorder.enqueue(7, "30d")
    recipe.plan(fault, "reserving", "releasing")
    recipe.until_waiting()
    assert recipe.effects("releasing") == []
    recipe.table.write("UPDATE rowlock_job SET expires_at = created_at WHERE expires_at IS NOT NULL")
    assert (recipe.finish(), recipe.effects("shipping")) == ({"cancelled": 1, "succeeded": 1}, [])
    assert recipe.table.one("shop.preorder").error_category == "missed_deadline"


@slow
@every_fault
def test_a_buyer_who_clicks_twice_does_not_sign_for_the_seller(recipe: Recipe, fault: str) -> None:
    shop = recipe.load("workflow-recipes.md")
    job = shop.contract.enqueue(datetime.now(UTC) + timedelta(days=1))
    for _ in range(2):
        shop.contract.signal(shop.buyer_signed, None, id=job.id)
    recipe.until_waiting()
    recipe.plan(fault, "contract(")
    shop.contract.signal(shop.seller_signed, None, id=job.id)
    assert (recipe.finish(), shop.contract.result(job.id)) == ({"succeeded": 1}, True)


def copy_database(source: str, target: str) -> None:
    with closing(sqlite3.connect(source)) as original, closing(sqlite3.connect(target)) as copy:
        original.backup(copy)


@slow
def test_the_steps_after_a_restore_repeat_no_id_payment_or_parcel(recipe: Recipe) -> None:
    shop, file = recipe.load("sagas.md", "from orders import *"), recipe.engine.url.database
    shipped = shop.fulfil.enqueue(1)
    recipe.until_waiting()
    recipe.stop()
    charged = shop.fulfil.enqueue(2)
    copy_database(file, "backup.db")
    lost = shop.fulfil.enqueue(3)
    shop.fulfil.signal(shop.approval, None, id=shipped.id)
    recipe.wait_for("charge(", 3)
    recipe.wait_for("shipping 1")
    recipe.stop()
    copy_database("backup.db", file)

    guide = (ROOT / "docs/guides/production/high-availability.md").read_text(encoding="utf-8")
    recipe.table.write(*re.findall(r"`(UPDATE sqlite_sequence .*)`", guide))
    recipe.app.jobs.cancel(shipped.id, force=True)
    new = shop.fulfil.enqueue(4)
    for job in (charged, new):
        shop.fulfil.signal(shop.approval, None, id=job.id)
    assert recipe.finish() == {"cancelled": 1, "succeeded": 2}
    assert new.id > lost.id
    first, repeated = recipe.effects("charge(2,")
    assert first == repeated
    assert sorted(recipe.effects(("shipping", "refunding"))) == ["shipping 1", "shipping 2", "shipping 4"]


@slow
@every_fault
def test_parallel_quotes_come_back_in_order(recipe: Recipe, fault: str) -> None:
    compare = recipe.load("steps.md").compare
    recipe.plan(fault, "quote(courier")
    job = compare.enqueue()
    assert recipe.finish() == {"succeeded": 1}
    assert compare.result(job.id) == ["price of post", "price of courier"]


@slow
@every_fault
def test_a_parallel_booking_takes_its_fallback_and_a_cancel_releases_all(recipe: Recipe, fault: str) -> None:
    job = recipe.load("sagas.md", "from trips import *").trip.enqueue()
    recipe.plan(fault, "reserving flight")
    recipe.until(lambda: recipe.app.jobs.explain(job.id).facts.get("signal") == "approval")
    recipe.app.jobs.cancel(job.id)
    assert recipe.finish() == {"cancelled": 1, "succeeded": 4}
    assert [len(arguments(recipe, f"reserve({what}")) for what in ("flight", "hostel")] == [1, 1]
    assert arguments(recipe, "reserve(") < arguments(recipe, "release(")
