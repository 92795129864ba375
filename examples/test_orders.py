"""How orders.py is tested: `pytest examples/test_orders.py`. Two weeks pass in a moment."""

import orders
import pytest
import sqlalchemy as sa
from orders import Decision, approval, fulfil, ledger

from rowlock import App
from rowlock.testing import TestApp


@pytest.fixture
def rowlock_app() -> App:
    return orders.app


@pytest.fixture
def order(rowlock_test: TestApp) -> int:
    """An order that waits for its approval."""
    orders.metadata.create_all(rowlock_test.engine())
    id = orders.accept_order(rowlock_test.engine(), 7, 500)
    assert id is not None
    rowlock_test.drain()
    return id


def booked(t: TestApp) -> list[int]:
    with t.engine().connect() as connection:
        return list(connection.scalars(sa.select(ledger.c.cents)))


def test_an_approved_order_is_booked_once_and_shipped_after_two_weeks(rowlock_test: TestApp, order: int) -> None:
    fulfil.using(key="order:7").signal(approval, Decision(approved=True, by="ada"))
    rowlock_test.drain()
    assert rowlock_test.steps(order)["cool off"].status == "waiting"

    rowlock_test.advance(days=14)
    rowlock_test.drain()
    assert (fulfil.result(order), booked(rowlock_test)) == ("shipped 7-0, 7-1, 7-2", [500])


@pytest.mark.rowlock(allow_failures=True)
def test_without_an_answer_it_is_refunded_after_three_days(rowlock_test: TestApp, order: int) -> None:
    rowlock_test.advance(days=3)
    rowlock_test.drain()
    assert (rowlock_test.jobs.get(order).state, booked(rowlock_test)) == ("dead", [500, -500])


def test_a_cancelled_order_is_refunded(rowlock_test: TestApp, order: int) -> None:
    rowlock_test.jobs.cancel(order)
    rowlock_test.drain()
    assert (rowlock_test.jobs.get(order).state, booked(rowlock_test)) == ("cancelled", [500, -500])


def test_an_order_that_cant_ship_within_thirty_days_is_refunded(rowlock_test: TestApp, order: int) -> None:
    fulfil.using(key="order:7").signal(approval, Decision(approved=True, by="ada"))
    rowlock_test.advance(days=30)  # no worker has run meanwhile
    rowlock_test.drain()
    assert (rowlock_test.jobs.get(order).category, booked(rowlock_test)) == ("missed_deadline", [500, -500])
