"""Checks of docs/guides/other-systems/queue-tables.md."""

from typing import Any

from sqlalchemy import delete, insert, select

from rowlock.testing import TestApp


def a_torn_page_moves_to_the_dead_letter(page: Any) -> None:
    orders = page.orders
    with TestApp(page.shop, allow_failures=True) as t:
        orders.metadata.create_all(t.engine())
        with t.engine().begin() as connection:
            connection.execute(insert(orders), [{"kind": "poster", "page": text} for text in ("fine", "torn")])
        t.drain()
        t.advance(seconds=1)
        t.drain()
        with t.engine().begin() as connection:
            rows = connection.execute(select(orders.c.page, orders.c.kind, orders.c.error)).all()
        assert rows == [("torn", "failed", "failed: ValueError")]


def the_torn_page_is_replayed(page: Any) -> None:
    orders = page.orders
    with TestApp(page.shop) as t:
        orders.metadata.create_all(t.engine())
        with t.engine().begin() as connection:
            connection.execute(delete(orders))
            errors = {"torn": "failed: ValueError", "wet": "timed_out"}
            connection.execute(
                insert(orders), [{"kind": "failed", "page": text, "error": errors[text]} for text in errors]
            )
        assert page.replay_torn_pages() == 1
        with t.engine().begin() as connection:
            kinds = connection.execute(select(orders.c.page, orders.c.kind).order_by(orders.c.id)).all()
        assert kinds == [("torn", "poster"), ("wet", "failed")]


def the_ticket_is_closed(page: Any) -> None:
    with TestApp(page.shop) as t:
        page.tickets.metadata.create_all(t.engine())
        with t.engine().begin() as connection:
            page.ask(connection, "Where is my order?")
        t.drain()
        with t.engine().begin() as connection:
            assert connection.execute(select(page.tickets.c.state)).scalars().all() == ["closed"]
