"""Checks of docs/reference/transaction-rules.md."""

from typing import Any

from sqlalchemy.orm import Session

from rowlock.testing import TestApp


def the_helper_saves_its_order(page: Any) -> None:
    with TestApp(page.app) as t:
        page.Order.metadata.create_all(t.engine())
        page.add_gift.enqueue()
        t.drain()
        with Session(t.engine()) as session:
            assert session.query(page.Order).count() == 1
        t.assert_enqueued(page.send_invoice, state="succeeded")
