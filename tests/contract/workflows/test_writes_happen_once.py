"""An enqueue, a signal or a cancel between steps happens once, after the next step or wait has saved it."""

# contract: U27

import re
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from threading import Event
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

from rowlock import App, Context, Dead, Signal, Snooze
from rowlock.errors import DatabaseUnavailable, InvalidState, NotFound
from rowlock.features.steps import notes, writes
from support.databases import Database
from support.resumed import assert_stops, assert_succeeds
from support.shop import Shop, only_logic, open_shop, plays_operator
from support.statements import all_statements
from support.waiting import wait_until

shop = pytest.fixture(open_shop)
vote = Signal[None]("vote")


@pytest.fixture
def payout(shop: Shop) -> Any:
    @shop.job()
    def payout(order: int) -> None:
        shop.calls.append(order)

    return payout


@pytest.fixture
def poll(shop: Shop) -> Any:
    @shop.job()
    def poll(ctx: Context) -> None:
        for number in range(9):
            ctx.wait_signal(f"vote:{number}", vote, timeout="1d")
            ctx.step(f"count:{number}", shop.calls.append, "vote")

    return poll


@pytest.mark.sql
@pytest.mark.parametrize("how", ["with a key", "plain", "many", "connection", "session", "bind"])
def test_a_payout_between_steps_is_enqueued_once(shop: Shop, payout: Any, how: str) -> None:
    ids = []

    def enqueue() -> Any:
        match how:
            case "with a key":
                return payout.using(key="payout:7").enqueue(7)
            case "many":
                return payout.enqueue_many([7])[0]
            case "connection":
                with shop.engine.begin() as connection:
                    return payout.using(connection).enqueue(7)
            case "session":
                with Session(shop.engine) as session, session.begin():
                    return payout.using(session).enqueue(7)
            case "bind":
                with shop.engine.begin() as connection, shop.t.app.bind(connection):
                    return payout.enqueue(7)
            case _:
                return payout.enqueue(7)

    @shop.job()
    def sale(ctx: Context) -> None:
        ctx.step("charge", list)
        ids.append(enqueue().id)
        ctx.sleep("delivery", 60)
        ctx.sleep("review", 60)

    assert_succeeds(shop, sale.enqueue().id)
    assert shop.calls == [7]
    assert ids == ids[:1] * 3


def test_a_signal_before_the_first_step_is_sent_once(shop: Shop, poll: Any) -> None:
    poll_id = poll.enqueue().id

    @shop.job()
    async def voter(ctx: Context) -> None:
        await poll.asignal(vote, None, id=poll_id)
        await ctx.asleep("first", 60)
        await ctx.asleep("second", 60)

    assert_succeeds(shop, voter.enqueue().id)
    assert shop.calls == ["vote"]


def test_a_signal_in_the_callers_transaction_is_sent_once(shop: Shop, poll: Any) -> None:
    poll_id = poll.enqueue().id

    @shop.job()
    def voter(ctx: Context) -> None:
        with shop.engine.begin() as connection:
            poll.using(connection).signal(vote, None, id=poll_id)
        ctx.sleep("first", 60)
        ctx.sleep("second", 60)

    assert_succeeds(shop, voter.enqueue().id)
    assert shop.calls == ["vote"]


@only_logic
def test_the_retry_of_a_later_step_repeats_no_enqueue(shop: Shop, payout: Any) -> None:
    @shop.job()
    def sale(ctx: Context) -> None:
        ctx.step("charge", list)
        payout.enqueue(7)
        ctx.step("ship", list if shop.calls else lambda: shop.fail("outage"))

    assert_succeeds(shop, sale.enqueue().id)
    assert shop.calls == ["outage", 7]


@only_logic
def test_equal_enqueues_each_count(shop: Shop, payout: Any) -> None:
    @shop.job()
    def sale(ctx: Context) -> None:
        for day in range(2):
            payout.enqueue(7)
            payout.enqueue(7)
            ctx.sleep(f"day:{day}", 60)

    assert_succeeds(shop, sale.enqueue().id)
    assert shop.calls == [7] * 4


@only_logic
def test_a_round_that_skips_its_enqueue_takes_none_from_a_later_round(shop: Shop, payout: Any) -> None:
    @shop.job()
    def remind(ctx: Context) -> None:
        for day in range(3):
            if len(shop.calls) <= day:
                payout.enqueue(7)
            ctx.sleep(f"day:{day}", 60)

    assert_succeeds(shop, remind.enqueue().id)
    assert shop.calls == [7] * 3


def test_an_enqueue_that_was_rolled_back_is_made_again(shop: Shop, payout: Any) -> None:
    failures = [ConnectionError()]

    @shop.job()
    def sale(ctx: Context) -> None:
        ctx.step("charge", list)
        with suppress(ConnectionError), shop.engine.begin() as connection:
            payout.using(connection).enqueue(7)
            if failures:
                raise failures.pop()
        ctx.sleep("delivery", 60)
        ctx.sleep("review", 60)

    assert_succeeds(shop, sale.enqueue().id)
    assert shop.calls == [7]


@pytest.mark.databases("postgresql", "mariadb", "mysql", reason="U4: on SQLite, the transaction would block the wait")
def test_an_enqueue_that_a_wait_has_rolled_back_is_made_again(shop: Shop, payout: Any) -> None:
    @shop.job()
    def sale(ctx: Context) -> None:
        with shop.engine.begin() as connection:
            payout.using(connection).enqueue(7)
            ctx.sleep("delivery", 60)

    assert_succeeds(shop, sale.enqueue().id)
    assert shop.calls == [7]


@only_logic
def test_each_run_makes_its_own_enqueue(shop: Shop, payout: Any) -> None:
    @shop.job()
    def subscription(ctx: Context, months: int) -> None:
        payout.enqueue(7)
        ctx.sleep("month", 60)
        if months > 1:
            ctx.continue_as_new(months - 1)

    assert_succeeds(shop, subscription.enqueue(3).id)
    assert shop.calls == [7] * 3


@only_logic
def test_a_restart_repeats_an_enqueue_and_a_forced_replay_does_not(shop: Shop, payout: Any) -> None:
    @shop.job(max_attempts=1)
    def sale(ctx: Context) -> None:
        payout.enqueue(7)
        ctx.sleep("delivery", 60)
        raise ConnectionError

    id = sale.enqueue().id
    assert shop.run(id, 2) == "dead"
    shop.t.jobs.replay(id, force=True)
    assert (shop.run(id, 2), shop.calls) == ("dead", [7])
    shop.t.jobs.replay(id, restart=True)
    assert (shop.run(id, 2), shop.calls) == ("dead", [7, 7])


@pytest.mark.parametrize("how", ["enqueue", "signal", "enqueue in autocommit", "signal in autocommit"])
def test_an_outage_while_a_write_is_saved_does_not_repeat_it(
    shop: Shop, payout: Any, poll: Any, monkeypatch: pytest.MonkeyPatch, how: str
) -> None:
    poll_id = poll.enqueue().id

    def lose_connection(*_: object) -> None:
        monkeypatch.undo()
        raise DatabaseUnavailable("The connection was lost.")

    @shop.job()
    def sale(ctx: Context) -> None:
        ctx.step("charge", list)
        with shop.engine.connect().execution_options(isolation_level="AUTOCOMMIT") as autocommit:
            connection = autocommit if "autocommit" in how else None
            if "enqueue" in how:
                payout.using(connection).enqueue(7)
            else:
                poll.using(connection).signal(vote, None, id=poll_id)
        ctx.sleep("delivery", 60)

    monkeypatch.setattr(notes, "put", lose_connection)
    assert_succeeds(shop, sale.enqueue().id)
    assert len(shop.calls) == 1


@only_logic
@pytest.mark.parametrize("how", ["enqueue", "signal"])
def test_a_job_with_a_new_name_gets_no_second_write(
    app_factory: Callable[..., App], engine: sa.Engine, how: str
) -> None:
    def deploy(name: str, *aliases: str) -> tuple[App, Any, Any]:
        app = app_factory(max_attempts=1, timeout=30)

        @app.job(name=name, aliases=aliases)
        def payout() -> None: ...

        @app.job(name="sale")
        def sale(ctx: Context, receiver: int) -> None:
            payout.enqueue() if how == "enqueue" else payout.signal(vote, None, id=receiver)
            ctx.sleep("delivery", "1d")

        return app, payout, sale

    app, payout, sale = deploy("old")
    id = sale.enqueue(payout.using(delay="9d").enqueue().id).id
    app.run_burst()
    app, _, _ = deploy("new", "old")
    app.jobs.run_now(id)
    app.run_burst()
    assert app.jobs.get(id).state == "succeeded"
    with engine.connect() as connection:
        counts = [connection.scalar(sa.text(f"SELECT count(*) FROM rowlock_{it}")) for it in ("job", "signal")]
    assert counts == ([3, 0] if how == "enqueue" else [2, 1])


@only_logic
def test_a_deploy_that_removes_an_older_sleep_repeats_no_enqueue(shop: Shop, payout: Any) -> None:
    @shop.job()
    def sale(ctx: Context) -> None:
        for day in range(3):
            if day == 2 or not is_deployed:
                ctx.sleep(f"day:{day}", 60)
            payout.enqueue(7)

    is_deployed = False
    id = sale.enqueue().id
    assert (shop.run(id, 3), shop.calls) == ("pending", [7, 7])
    is_deployed = True
    assert_succeeds(shop, id)
    assert shop.calls == [7, 7, 7]


@pytest.mark.parametrize("how", ["argument", "key", "before the first step", "session", "signal", "batch"])
@pytest.mark.filterwarnings("ignore:Job .* outside of a step:RuntimeWarning")
def test_a_write_that_differs_stops_the_job_until_it_is_in_a_step(shop: Shop, payout: Any, how: str) -> None:
    amount = Signal[int]("amount")
    receiver = payout.using(delay="9d").enqueue(0).id
    fresh = iter(range(1, 9))

    def write() -> None:
        match how:
            case "key":
                payout.using(key=next(fresh)).enqueue(7)
            case "session":
                with Session(shop.engine) as session, session.begin():
                    payout.using(session).enqueue(next(fresh))
            case "signal":
                payout.signal(amount, next(fresh), id=receiver)
            case "batch":
                with shop.t.app.batch(then=shop.day.prepare(1)) as batch:
                    payout.using(batch=batch).enqueue(7)
            case _:
                payout.using(key="payout:7").enqueue(next(fresh))

    @shop.job()
    def sale(ctx: Context) -> None:
        if how != "before the first step":
            ctx.step("charge", list)
        if not is_corrected:
            write()
        elif ctx.patched("payout"):
            ctx.transaction("payout", write)
        ctx.sleep("delivery", 60)
        ctx.sleep("review", 60)

    is_corrected = False
    assert_stops(shop, id := sale.enqueue().id, "Before step 'delivery'", "'payout'", "--force", "and replay the job.")
    is_corrected = True
    shop.t.jobs.replay(id)
    assert_succeeds(shop, id)
    assert len(shop.calls) + shop.count("rowlock_signal") == (2 if how == "batch" else 1)


def test_a_loop_that_follows_the_advice_makes_its_later_writes(shop: Shop, payout: Any) -> None:
    orders = iter(range(1, 9))

    def pay_next() -> None:
        payout.enqueue(next(orders))

    @shop.job()
    def payday(ctx: Context) -> None:
        for day in range(3):
            if not is_corrected:
                pay_next()
            elif ctx.patched(f"payout:{day}"):
                ctx.transaction(f"pay:{day}", pay_next)
            ctx.sleep(f"night:{day}", 60)

    is_corrected = False
    assert_stops(shop, id := payday.enqueue().id, "In a loop, give each round its own patch name")
    is_corrected = True
    shop.t.jobs.replay(id)
    assert_succeeds(shop, id)
    assert shop.calls == [1, 3, 4]  # the stopped attempt has drawn the 2


@pytest.mark.databases("sqlite", reason="U27: only there does the caller's transaction block other writers")
def test_an_async_session_that_has_written_does_not_block_the_read_of_the_notes(shop: Shop, payout: Any) -> None:
    @shop.job()
    async def sale(ctx: Context) -> None:
        async with shop.t.app.databases["default"].abegin() as connection:
            await connection.execute(sa.text("UPDATE rowlock_meta SET value = value"))
            await payout.using(connection).aenqueue(7)
        await ctx.asleep("delivery", 60)

    assert_succeeds(shop, sale.enqueue().id)
    assert shop.calls == [7]


@only_logic
@pytest.mark.parametrize("added", ["another job", "afterwards", "before"])
def test_a_deploy_can_add_an_enqueue(shop: Shop, payout: Any, added: str) -> None:
    @shop.job()
    def sale(ctx: Context) -> None:
        if is_deployed and added != "afterwards":
            (payout if added == "before" else shop.day).enqueue(1)
        payout.enqueue(7)
        if is_deployed and added == "afterwards":
            payout.enqueue(1)
        ctx.sleep("delivery", 60)
        ctx.sleep("review", 60)

    is_deployed = False
    shop.run(id := sale.enqueue().id)
    is_deployed = True
    if added == "before":  # this looks like a changed argument
        assert_stops(shop, id, "--force")
        shop.t.jobs.replay(id, force=True)
    assert_succeeds(shop, id)
    assert shop.calls == [7, 1]


@only_logic
@pytest.mark.parametrize("drop_arguments", [False, True])
@pytest.mark.parametrize("again", [Snooze(60), ConnectionError()], ids=["snooze", "retry"])
def test_a_poller_enqueues_what_is_new(shop: Shop, again: BaseException, drop_arguments: bool) -> None:
    inbox = [1, 2, 3]

    @shop.job(drop_arguments=drop_arguments)
    def handle(item: int) -> None:
        shop.calls.append(item)

    @shop.job(max_attempts=9)
    def poller(ctx: Context) -> None:
        ctx.step("subscribe", list)
        if inbox:
            handle.enqueue(inbox.pop(0))
            raise again

    assert_succeeds(shop, poller.enqueue().id)
    assert shop.calls == [1, 2, 3]


@only_logic
def test_a_poller_starts_a_job_again_that_its_signal_has_missed(shop: Shop) -> None:
    inbox = [1, 2, 3, 4]
    message = Signal[int]("message")

    @shop.job()
    def chat(ctx: Context) -> None:
        shop.calls.append(ctx.wait_signal("next", message, timeout="1d"))

    @shop.job()
    def poller(ctx: Context) -> None:
        ctx.step("subscribe", list)
        if not inbox:
            return
        by_key = chat.using(key="user")
        by_key.enqueue()
        try:
            by_key.signal(message, inbox[0])
        except NotFound:
            by_key.enqueue()
            by_key.signal(message, inbox[0])
        inbox.pop(0)
        raise Snooze(60)

    assert_succeeds(shop, poller.enqueue().id)
    assert shop.calls == [1, 2, 3, 4]


def test_a_snooze_enqueues_a_dead_job_again_and_a_wake_up_does_not(shop: Shop) -> None:
    ids = []

    @shop.job()
    def ask() -> None:
        raise Dead("down")

    @shop.job()
    def sale(ctx: Context) -> None:
        ctx.step("charge", list)
        ids.append(ask.enqueue().id)
        if len(ids) == 1:
            raise Snooze(60)
        ctx.sleep("delivery", 60)

    assert_succeeds(shop, sale.enqueue().id)
    assert ids[0] != ids[1]
    assert ids[2:] == [ids[1]]


@only_logic
@plays_operator
@pytest.mark.parametrize("by", ["handler", "operator"])
def test_only_a_job_that_the_handler_has_cancelled_is_enqueued_again(shop: Shop, payout: Any, by: str) -> None:
    ids = []

    @shop.job()
    def watch(ctx: Context) -> None:
        if ids and by == "handler":
            shop.t.app.jobs.cancel(ids[-1])
        ids.append(payout.using(key="alarm", delay="1d").enqueue(7).id)
        ctx.sleep("rest", 60)

    shop.run(id := watch.enqueue().id)
    if by == "operator":
        shop.t.jobs.cancel(ids[0])
    assert_succeeds(shop, id)
    assert shop.t.jobs.get(ids[-1]).state == ("pending" if by == "handler" else "cancelled")


@only_logic
def test_a_note_says_nothing_about_arguments_that_are_dropped(shop: Shop) -> None:  # contract: U33
    @shop.job(drop_arguments=True)
    def set_pin(pin: str) -> None:
        shop.calls.append(pin)

    @shop.job()
    def sign_up(ctx: Context) -> None:
        set_pin.enqueue("4711")
        set_pin.enqueue("0815")
        ctx.sleep("delivery", 60)

    assert_succeeds(shop, sign_up.enqueue().id)
    assert sorted(shop.calls) == ["0815", "4711"]
    with shop.engine.connect() as connection:
        names = connection.scalars(sa.text("SELECT name FROM rowlock_step WHERE number < 0 ORDER BY name")).all()
    first, second = (name.removeprefix(notes.WRITE).partition(":")[2] for name in names)  # without their numbers
    assert first == second


@pytest.mark.parametrize("is_async", [False, True])
def test_an_enqueue_into_another_database_happens_once(
    app_factory: Callable[..., App], database_url: str, tmp_path: Path, is_async: bool
) -> None:
    other = f"sqlite:///{tmp_path}/other.db"
    app = app_factory(settings={"database": {"default": {"url": database_url}, "other": {"url": other}}})
    paid = []

    @app.job(name="payout", database="other", max_attempts=1, timeout=30)
    def payout(order: int) -> None:
        paid.append(order)

    def sale(ctx: Context) -> None:
        payout.enqueue(1)
        ctx.step("charge", list)
        with app.databases["other"].begin() as connection:
            payout.using(connection).enqueue(2)
        ctx.sleep("delivery", "1d")

    async def async_sale(ctx: Context) -> None:
        await payout.aenqueue(1)
        await ctx.astep("charge", list)
        await payout.aenqueue(2)
        await ctx.asleep("delivery", "1d")

    id = app.job(name="sale", max_attempts=1, timeout=30)(async_sale if is_async else sale).enqueue().id
    app.run_burst()
    app.jobs.run_now(id)
    app.run_burst()
    assert (app.jobs.get(id).state, sorted(paid)) == ("succeeded", [1, 2])


def test_a_signal_that_was_rolled_back_before_the_first_step_is_sent_again(shop: Shop, poll: Any) -> None:
    poll_id = poll.enqueue().id
    poll.signal(vote, None, id=poll_id)  # an equal one, which must not pass for it
    failures = [ConnectionError()]

    @shop.job()
    def voter(ctx: Context) -> None:
        with suppress(ConnectionError), shop.engine.begin() as connection:
            poll.using(connection).signal(vote, None, id=poll_id)
            if failures:
                raise failures.pop()
        ctx.sleep("first", 60)
        ctx.sleep("second", 60)

    assert_succeeds(shop, voter.enqueue().id)
    assert shop.calls == ["vote"] * 2


def test_another_signal_does_not_pass_for_one_that_was_rolled_back(shop: Shop, payout: Any) -> None:
    amount = Signal[int]("amount")
    receiver = payout.using(delay="9d").enqueue(0).id
    failures = [ConnectionError()]

    @shop.job()
    def voter(ctx: Context) -> None:
        payout.signal(amount, 1, id=receiver)
        with suppress(ConnectionError), shop.engine.begin() as connection:
            payout.using(connection).signal(amount, 2, id=receiver)
            if failures:
                raise failures.pop()
        ctx.sleep("first", 60)
        ctx.sleep("second", 60)

    assert_succeeds(shop, voter.enqueue().id)
    assert shop.count("rowlock_signal") == 2


def test_the_signal_of_a_job_without_steps_reads_no_signals(shop: Shop, poll: Any) -> None:
    poll_id = poll.using(delay="9d").enqueue().id
    statements = []

    @shop.job()
    def voter() -> None:
        with shop.engine.begin() as connection:
            sa.event.listen(connection, "before_cursor_execute", lambda *args: statements.append(args[2]))
            poll.using(connection).signal(vote, None, id=poll_id)

    assert_succeeds(shop, voter.enqueue().id)
    assert [each.split()[0] for each in statements if "rowlock_signal" in each] == ["INSERT"]


@only_logic
@pytest.mark.parametrize("old_branch", ["the same job", "another job"])
def test_a_worker_without_the_patch_does_not_enqueue_the_old_branch(shop: Shop, payout: Any, old_branch: str) -> None:
    # contract: U31
    @shop.job()
    def sale(ctx: Context) -> None:
        if has_patch and ctx.patched("amount"):
            payout.enqueue(7)
        else:
            (payout if old_branch == "the same job" else shop.day).enqueue(1)
        ctx.sleep("delivery", 60)

    has_patch = True
    shop.run(id := sale.enqueue().id)
    has_patch = False
    assert (shop.run(id), shop.calls) == ("pending", [7])
    has_patch = True
    assert_succeeds(shop, id)
    assert shop.calls == [7]


@pytest.mark.parametrize("how", ["enqueue", "many", "signal"])
@pytest.mark.parametrize("again", [Snooze(60), ConnectionError()], ids=["snooze", "retry"])
def test_a_write_that_no_step_follows_is_made_in_each_attempt(
    shop: Shop, payout: Any, poll: Any, how: str, again: BaseException
) -> None:
    poll_id = poll.enqueue().id
    is_paid = iter([False, False, False, True])
    remind = {
        "enqueue": lambda: payout.enqueue(7),
        "many": lambda: payout.enqueue_many([7]),
        "signal": lambda: poll.signal(vote, None, id=poll_id),
    }[how]

    @shop.job(max_attempts=9)
    def collect(ctx: Context) -> None:
        ctx.step("invoice", list)
        if not next(is_paid):
            remind()
            raise again

    assert_succeeds(shop, collect.enqueue().id)
    assert len(shop.calls) == 3


@only_logic
@pytest.mark.parametrize("then", ["a patch", "a deadline", "a step in finally"])
def test_only_a_step_that_can_run_saves_a_write(shop: Shop, payout: Any, then: str) -> None:
    @shop.job()
    async def collect(ctx: Context) -> None:
        await ctx.astep("invoice", list)
        try:
            if len(shop.calls) < 3:
                await payout.aenqueue(7)
                if then == "a patch":
                    await ctx.apatched("weekly")
                elif then == "a deadline":
                    await ctx.acancel_after("30d")
                raise Snooze(60)
            if then == "a patch":
                await ctx.apatched("weekly")
        finally:
            if then == "a step in finally":
                await ctx.astep("close", list)

    assert_succeeds(shop, collect.enqueue().id)
    assert shop.calls == [7, 7, 7]


@only_logic
@pytest.mark.parametrize("is_parallel", [False, True])
def test_a_saved_write_before_a_step_answers_no_call_after_it(shop: Shop, payout: Any, is_parallel: bool) -> None:
    @shop.job()
    async def collect(ctx: Context) -> Snooze:
        if not shop.calls:
            await payout.aenqueue(7)
        await (ctx.agather(ctx.astep("a", list), ctx.astep("b", list)) if is_parallel else ctx.astep("invoice", list))
        await payout.aenqueue(7)
        return Snooze(60)

    shop.run(collect.enqueue().id, 3)
    assert shop.calls == [7] * 4


@only_logic
def test_an_error_before_the_step_does_not_undo_a_saved_write(shop: Shop, payout: Any) -> None:
    attempts = []

    @shop.job(max_attempts=9)
    def sale(ctx: Context) -> None:
        attempts.append(ctx.attempt)
        payout.enqueue(7)
        if len(attempts) == 2:
            raise ConnectionError
        ctx.step("ship", list if len(attempts) > 2 else lambda: shop.fail("outage"))

    assert_succeeds(shop, sale.enqueue().id)
    assert shop.calls == ["outage", 7]


@pytest.mark.sql
@pytest.mark.parametrize("end", ["shutdown", "snooze", "death", "snooze in the second run"])
def test_a_write_stays_saved_however_the_first_step_ends(app: App, end: str) -> None:
    has_begun = Event()

    def pack(ctx: Context) -> None:
        if has_begun.is_set():
            return
        has_begun.set()
        if end == "shutdown":
            wait_until(ctx.raise_if_stopping)
        raise Dead("no") if end == "death" else Snooze(0)

    @app.job(name="payout", max_attempts=1, timeout=300)
    def payout() -> None: ...

    @app.job(name="sale", max_attempts=2, timeout=300)
    def sale(ctx: Context) -> None:
        if "second" in end and ctx.run_number == 1:
            ctx.continue_as_new()
        payout.enqueue()
        ctx.step("pack", pack, ctx)

    id = sale.enqueue().id
    with app.worker_thread():
        wait_until(has_begun.is_set)
        if end == "death":
            wait_until(lambda: app.jobs.get(id).state == "dead")
            app.jobs.replay(id)
    app.run_burst()
    assert (app.jobs.get(id).state, len(app.jobs.list(job="payout").items)) == ("succeeded", 1)


@only_logic
def test_a_poller_without_steps_reads_no_notes(shop: Shop, payout: Any, database: Database) -> None:
    sent = []

    @shop.job()
    def poller(ctx: Context) -> Snooze | None:
        with all_statements(database) as statements:
            payout.enqueue(7)
        sent.extend(statements)
        return Snooze(60) if len(shop.calls) < 2 else None

    assert_succeeds(shop, poller.enqueue().id)
    assert shop.calls == [7, 7, 7]
    assert [each for each in sent if "rowlock_job" in each]
    assert not [each for each in sent if "rowlock_step" in each]


@pytest.mark.sql
@pytest.mark.parametrize("how", ["by key", "by id", "by ids", "in a session", "nothing to cancel"])
def test_a_cancel_between_steps_spares_the_replacement(shop: Shop, payout: Any, how: str) -> None:
    jobs, reminder = shop.t.app.jobs, payout.using(key="visit:7", delay="9d")
    old = None if how == "nothing to cancel" else reminder.enqueue(1).id
    results = []

    def cancel() -> object:
        if how == "in a session":
            with Session(shop.engine) as session, session.begin():
                return jobs.cancel(key="visit:7", connection=session)
        if how == "by id":
            return jobs.cancel(old)
        return jobs.cancel(ids=[old]) if how == "by ids" else jobs.cancel(job="payout", key="visit:7")

    @shop.job()
    def reschedule(ctx: Context) -> None:
        ctx.step("confirm", list)
        results.append(cancel())
        ctx.transaction("replace", lambda: reminder.enqueue(2).id)
        ctx.sleep("visit", 60)
        ctx.sleep("review", 60)

    assert_succeeds(shop, reschedule.enqueue().id)
    states = [each.state for each in shop.t.jobs.list(job="payout").items]
    assert states == (["pending", "cancelled"] if old else ["pending"])
    assert results == results[:1] * 3


@only_logic
def test_a_cancel_that_differs_or_is_refused_stops_no_job(shop: Shop, payout: Any) -> None:
    ended = payout.enqueue(0).id
    shop.run(ended)
    first, second = (payout.using(delay="9d").enqueue(order).id for order in (1, 2))
    ids = iter([first, first, second])

    @shop.job()
    async def withdraw(ctx: Context) -> None:
        for id in ended, next(ids):
            with suppress(InvalidState):
                await shop.t.app.jobs.acancel(id)
        await ctx.asleep("first", 60)
        await ctx.asleep("second", 60)

    assert_succeeds(shop, withdraw.enqueue().id)
    assert [shop.t.jobs.get(id).state for id in (ended, first, second)] == ["succeeded", "cancelled", "cancelled"]


@pytest.mark.sql
@pytest.mark.parametrize("has_step", [True, False])
def test_a_committed_enqueue_is_saved_although_its_job_has_changed(shop: Shop, payout: Any, has_step: bool) -> None:
    @shop.job()
    def sale(ctx: Context) -> None:
        if has_step:
            ctx.step("charge", list)
        with shop.engine.begin() as connection:
            for order in 1, 2:
                payout.using(connection, key="payout", debounce=1).enqueue(order)
        ctx.sleep("delivery", 60)
        ctx.sleep("review", 60)

    assert_succeeds(shop, sale.enqueue().id)
    assert shop.calls == [2]


def test_a_poller_that_enqueues_in_its_transaction_collects_no_notes(shop: Shop, payout: Any) -> None:
    @shop.job()
    def poller(ctx: Context) -> Snooze:
        ctx.step("subscribe", list)
        with shop.engine.begin() as connection:
            payout.using(connection).enqueue(7)
        return Snooze(60)

    shop.run(poller.enqueue().id, 3)
    assert (shop.calls, shop.count("rowlock_step WHERE number < 0")) == ([7, 7, 7], 0)


@pytest.mark.sql
@pytest.mark.parametrize("how", ["cancel", "enqueue", "debounced call", "signal"])
@pytest.mark.parametrize("is_rolled_back", [True, False])
def test_a_write_is_saved_only_if_it_has_committed_itself(
    shop: Shop, payout: Any, how: str, is_rolled_back: bool
) -> None:
    amount = Signal[int]("amount")
    debounced = payout.using(key="k", debounce="9d")
    other = debounced.enqueue(0).id
    commits = []

    def write(connection: sa.Connection, number: int) -> None:
        match how:
            case "cancel":
                shop.t.app.jobs.cancel(other, connection=connection)
            case "enqueue":
                payout.using(connection, delay="9d").enqueue(number)
            case "debounced call":
                debounced.using(connection).enqueue(number)
            case _:
                payout.using(connection).signal(amount, number, id=other)

    @shop.job()
    def sale(ctx: Context) -> None:
        ctx.step("charge", list)
        with shop.engine.connect() as connection:
            connection.begin()
            statements: list[str] = []
            sa.event.listen(connection, "before_cursor_execute", lambda *args: statements.append(args[2]))
            write(connection, 7)
            commits.append(any(re.search(r"(INSERT INTO|UPDATE) \S*rowlock", each) for each in statements))
            if is_rolled_back and len(commits) == 1:
                connection.rollback()
                if how != "cancel":  # a similar write, which gets the same id on SQLite
                    with connection.begin():
                        write(connection, 8)
            else:
                connection.commit()
        if len(commits) == 1:
            ctx.step("ship", shop.fail, "outage")
        ctx.step("ship", list)

    assert_succeeds(shop, sale.enqueue().id)
    assert commits == [True, is_rolled_back]


@only_logic
def test_many_writes_between_steps_are_all_saved(shop: Shop, payout: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writes, "MAX_KEPT_BYTES", 100)  # the limit of a job that has no step yet
    monkeypatch.setattr(writes, "PAGE", 3)

    @shop.job()
    def payday(ctx: Context) -> None:
        ctx.step("plan", list)
        for order in range(10):
            payout.enqueue(order)
        ctx.sleep("report", 60)

    assert_succeeds(shop, payday.enqueue().id)
    assert shop.calls == list(range(10))
