"""Checks of docs/guides/write-jobs/workflow-recipes.md."""

from datetime import timedelta
from typing import Any

from sqlalchemy import create_engine, text

from rowlock.testing import TestApp


def the_child_has_its_own_attempts(page: Any) -> None:
    with TestApp(page.app, allow_failures=True) as t:
        job = page.dispatch.enqueue(7)
        for _ in range(4):
            t.drain()
            t.advance(hours=1)
        assert page.dispatch.result(job.id) == "label 7"


def a_retry_adds_nothing(page: Any) -> None:
    page.app.migrate()
    with create_engine("sqlite:///shop.db").begin() as connection:
        connection.execute(text("CREATE TABLE item (cart integer, price integer)"))
    requests = [("first", 300), ("second", 200), ("first", 300), ("third", 1)]
    with page.app.worker_thread():
        assert [page.add_to_cart(7, *request) for request in requests] == [300, 500, 300, 501]
        job = page.auction.enqueue()
        assert [page.raise_bid(job.id, *request) for request in requests] == [300, 500, 300, 501]


def the_first_signal_counts(page: Any) -> None:
    with TestApp(page.app) as t:
        job = page.offer.enqueue()
        for event in ("withdrawn", "paid"):
            page.offer.signal(page.event, event, id=job.id)
        t.drain()
        assert page.offer.result(job.id) == "withdrawn"


def both_must_sign_by_the_deadline(page: Any) -> None:
    with TestApp(page.app) as t:
        clicked_twice, signed = page.contract.enqueue_many([t.now + timedelta(days=7)] * 2)
        t.advance(days=6)
        page.contract.signal(page.seller_signed, None, id=signed.id)
        for job in (clicked_twice, clicked_twice, signed):
            page.contract.signal(page.buyer_signed, None, id=job.id)
        t.drain()
        t.advance(days=1)
        t.drain()
        assert page.contract.result(clicked_twice.id) is False
        assert page.contract.result(signed.id) is True


def only_the_slow_order_is_cancelled(page: Any) -> None:
    with TestApp(page.app) as t:
        quick, slow = page.preorder.enqueue(1, "1d"), page.preorder.enqueue(2, "30d")
        for _ in range(8):
            t.drain()
            t.advance(days=1)
        assert t.jobs.get(quick.id).state == "succeeded"
        late = t.jobs.get(slow.id)
        assert (late.state, late.category, late.compensation) == ("cancelled", "missed_deadline", "done")
