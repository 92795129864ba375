"""No ordinary end of a job waits for a scan. Here, each scan behaves as if its turn never came (U11, U15, P3)."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import App, Context, Dead, JobGroup, Retry, Signal
from rowlock.features.batches import finalizer
from rowlock.features.batches.sql import EndedPage
from rowlock.features.debounce import sql as debounce
from rowlock.features.debounce.debouncer import Debouncer
from rowlock.features.steps import cancelling, waker, waking
from rowlock.store.jobs import follow_ups, ordering, transitions
from rowlock.testing import TestApp
from support.all_or_nothing import refusing
from support.databases import Database
from support.races import Blocker
from support.shop import Shop, only_logic, open_shop, plays_operator

shop = pytest.fixture(open_shop)
GO = Signal[int]("go")
FOREVER = "'9000-01-01 00:00:00.000000'"


@pytest.fixture(autouse=True)
def endless_scans(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(finalizer, "end_batches", lambda *_: EndedPage([], 1))
    monkeypatch.setattr(ordering, "release_first_jobs", lambda *_: ordering.ReleasedPage(set(), ordering.START))
    monkeypatch.setattr(waking, "find_unread", lambda *_: (False, 1))
    monkeypatch.setattr(waker, "SCAN_EVERY_S", 0)
    monkeypatch.setattr(debounce, "SUCCESSORS_PAGE", 0)
    for service in (finalizer.BatchFinalizer, waker.Waker, Debouncer):
        monkeypatch.setattr(service, "catch_up", service.work)


@pytest.fixture
def flow(shop: Shop) -> Any:
    """A workflow whose descendants are workflows, down to a plain job that is due in nine days."""

    @shop.job()
    def flow(ctx: Context, depth: int, end: str = "") -> None:
        if end == "deadline":
            ctx.cancel_after("5m")
        if end == "force":
            ctx.add_compensation("refund", shop.day.prepare(2))
        if "cancel now" in shop.calls:
            shop.t.jobs.cancel(ctx.id)
        ctx.child("next", flow.prepare(depth - 1) if depth else shop.day.using(delay="9d").prepare(1))

    return flow


def cancelled(shop: Shop) -> int:
    return shop.count("rowlock_job WHERE state = 'cancelled'")


@plays_operator
@pytest.mark.sql
@pytest.mark.parametrize("end", ["cancel", "bulk", "transaction", "deadline", "force", "running", "crashed"])
def test_each_kind_of_cancel_reaches_the_grandchildren(shop: Shop, flow: Any, end: str) -> None:  # contract: U11
    jobs = shop.t.jobs
    id = flow.enqueue(1, end).id
    flow.enqueue(0)
    shop.t.drain()
    wake = "UPDATE rowlock_job SET hold = NULL, wait_key = '', run_at = created_at"
    if end == "bulk":
        jobs.cancel(ids=[id])
    elif end == "transaction":
        with shop.engine.begin() as conn:
            jobs.cancel(id, connection=conn)
    elif end == "running":
        shop.calls.append("cancel now")
        shop.execute(f"{wake} WHERE id = {id}")
    elif end == "crashed":
        shop.execute(f"{wake}, state = 'running', lease_expires_at = created_at WHERE id = {id}")
        jobs.cancel(id)
    elif end != "deadline":
        jobs.cancel(id, force=end == "force")

    assert shop.run(id) == "cancelled"
    assert (cancelled(shop), shop.count("rowlock_job"), shop.count("rowlock_follow_up")) == (3, 5, 0)


def test_a_plain_job_gets_no_follow_up(shop: Shop) -> None:  # contract: U11
    shop.t.jobs.cancel(shop.day.enqueue(1).id)
    assert shop.count("rowlock_follow_up") == 0


def test_a_follow_up_outlasts_a_worker_that_fails_half_way(shop: Shop, flow: Any) -> None:  # contract: U11
    id = flow.enqueue(0).id
    shop.t.drain()
    shop.t.jobs.cancel(id)
    with refusing(1, after="INTO rowlock_follow_up"), suppress(sa.exc.DBAPIError):
        shop.t.drain()
    assert (cancelled(shop), shop.count("rowlock_follow_up")) == (1, 1)

    shop.t.drain()
    assert cancelled(shop) == 2


@pytest.mark.main("postgresql")
@pytest.mark.databases("postgresql", "mariadb", "mysql", reason="U11: SQLite has no row locks")
def test_a_locked_parent_keeps_its_follow_up_and_holds_up_no_other(
    shop: Shop, flow: Any, database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: U11
    monkeypatch.setattr(follow_ups, "PAGE", 1)
    ids = [flow.enqueue(0).id for _ in range(2)]
    shop.t.drain()
    shop.t.jobs.cancel(ids=ids)
    with Blocker(database) as other:
        other.lock_row("rowlock_job", id=ids[1])
        shop.t.drain()
    assert cancelled(shop) == 3

    shop.t.drain()
    assert cancelled(shop) == 4


@pytest.mark.slow
@pytest.mark.databases("postgresql", "mariadb", "mysql", reason="U11: SQLite has no row locks")
def test_an_uncommitted_cancel_of_a_child_holds_up_no_other_parent(
    app_factory: Callable[..., App], database: Database, engine: sa.Engine
) -> None:  # contract: U11
    settings = {"database": {"default": {"url": database.url}}, "job": {"lock_wait_ms": 100}}
    with TestApp(app_factory(JobGroup(), settings=settings), engine=engine) as t:
        shop = Shop(t, engine)

        @shop.job()
        def parent(ctx: Context) -> None:
            ctx.child("day", shop.day.using(delay="9d").prepare(1))

        ids = [parent.enqueue().id for _ in range(3)]
        t.drain()
        child = ids[-1] + 2
        shop.execute(f"UPDATE rowlock_job SET state = 'running', lease_expires_at = {FOREVER} WHERE id = {child}")
        t.jobs.cancel(ids=ids)
        with Blocker(database) as other:
            other.execute(f"INSERT INTO rowlock_cancel (job_id, asked_at) VALUES ({child}, {FOREVER})")
            t.drain()
        assert (cancelled(shop), shop.count("rowlock_cancel")) == (5, 0)

        t.drain()
        assert shop.count("rowlock_cancel") == 1


@plays_operator
def test_a_cancel_overtakes_the_rest_of_a_bulk_cancel(shop: Shop, flow: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    # contract: U11
    single, *bulk = (flow.enqueue(0).id for _ in range(4))
    shop.t.drain()
    cancel_children = cancelling.cancel_children
    handled: list[int] = []

    def with_a_later_cancel(conn: sa.Connection, db: Any, parent: cancelling.Parent, after: int) -> Any:
        handled.append(parent.id)
        with db.transaction(conn):
            transitions.CANCEL.apply(conn, db, [single])
        return cancel_children(conn, db, parent, after)

    monkeypatch.setattr(follow_ups, "PAGE", 1)
    monkeypatch.setattr(cancelling, "cancel_children", with_a_later_cancel)
    shop.t.jobs.cancel(ids=bulk)
    shop.t.drain()
    assert (handled.index(single), cancelled(shop)) == (1, 8)


@pytest.mark.parametrize("end", ["purge", "cancel", "expiry", "crash"])
def test_a_batch_ends_with_a_job_that_no_worker_settles(shop: Shop, end: str) -> None:  # contract: P3
    with shop.t.app.batch(shop.day.prepare(2)) as batch:
        id = shop.day.using(batch=batch, expires="5m" if end == "expiry" else "1d").enqueue(1).id
    if end == "purge":
        shop.execute("UPDATE rowlock_job SET state = 'blocked', finished_at = created_at")
        shop.t.jobs.purge(id)
    elif end == "cancel":
        shop.t.jobs.cancel(id)
    elif end == "crash":
        shop.execute("UPDATE rowlock_job SET state = 'running', attempt = 2, lease_expires_at = created_at")
    shop.t.advance(minutes=10)
    shop.t.drain()
    assert shop.calls == [2]


@pytest.mark.parametrize("has_ended", [True, False])
def test_a_batch_ends_with_a_job_that_has_joined_by_its_key(shop: Shop, has_ended: bool) -> None:  # contract: P3
    @shop.job(dedupe_for="1h")
    def mail() -> None: ...

    mail.using(key="a").enqueue()
    if has_ended:
        shop.t.drain()
    with shop.t.app.batch(shop.day.prepare(2)) as batch:
        mail.using(key="a", batch=batch).enqueue()
    shop.t.drain()
    assert shop.calls == [2]


def test_a_parent_is_woken_by_a_child_that_has_compensated_and_again_after_a_replay(shop: Shop) -> None:
    # contract: U10
    @shop.job()
    def saga(ctx: Context) -> None:
        ctx.add_compensation("refund", shop.day.prepare(2))
        raise Dead("no")

    @shop.job(max_attempts=1)
    def parent(ctx: Context) -> None:
        ctx.child("saga", saga.prepare())

    id = parent.enqueue().id
    assert shop.run(id, rounds=2) == "dead"
    shop.t.jobs.replay(id)  # the saga doesn't run again
    assert (shop.run(id), shop.calls) == ("dead", [2])


@pytest.mark.sql
@pytest.mark.parametrize("place", [1, 0])
def test_a_cancel_releases_the_next_ordered_job(shop: Shop, place: int) -> None:  # contract: F7
    @shop.job(lock="é", ordered=True)
    def post() -> None: ...

    ids = [post.using(delay="1d").enqueue().id for _ in range(4)]
    shop.execute(f"UPDATE rowlock_job SET wait_key = 'out_of_turn' WHERE id > {ids[place]}")
    shop.execute(f"UPDATE rowlock_job SET state = 'running', lease_expires_at = {FOREVER} WHERE id < {ids[place]}")
    shop.t.jobs.cancel(ids[place])
    shop.t.drain()
    assert shop.count("rowlock_job WHERE wait_key = 'out_of_turn'") == 1


@only_logic
def test_a_cancel_frees_the_debounced_successor(shop: Shop) -> None:  # contract: E10
    @shop.job()
    def index(version: int) -> None:
        shop.calls.append(version)
        if version == 1:
            raise Retry(3_600)

    @shop.job()
    def cancel() -> None:
        shop.t.jobs.cancel(id)

    id = index.using(key="a").enqueue(1).id
    shop.t.drain()
    index.using(key="a", debounce=1).enqueue(2)
    cancel.enqueue()
    shop.run(id, rounds=2)
    assert shop.calls == [1, 2]


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_the_unread_signal_of_an_ended_job_is_reported(shop: Shop, is_cancelled: bool) -> None:  # contract: U15
    @shop.job()
    def sleeper(ctx: Context) -> None:
        ctx.sleep("nap", "1d" if is_cancelled else "5m")

    @shop.job()
    def cancel() -> None:
        shop.t.jobs.cancel(id)

    id = sleeper.enqueue().id
    sleeper.signal(GO, 1, id=id)
    shop.t.drain()
    if is_cancelled:
        cancel.enqueue()
    shop.run(id, rounds=2)
    assert shop.count("rowlock_signal WHERE status = 'reported'") == 1
