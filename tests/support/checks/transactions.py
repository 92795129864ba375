"""Checks of docs/guides/write-jobs/transactions.md."""

from typing import Any

from sqlalchemy.orm import Session

from rowlock import Context
from rowlock.testing import TestApp


def one_job_is_saved(page: Any) -> None:
    assert len(page.app.jobs.list().items) == 1


def a_failed_attempt_adds_no_bonus(page: Any) -> None:
    @page.app.job(max_attempts=2, timeout=30, transactional=True, name="shop.fails_once")
    def fails_once(ctx: Context) -> None:
        page.add_bonus.handler(ctx, 7)
        ctx.session.flush()
        if ctx.attempt == 1:
            raise ConnectionError

    with TestApp(page.app, allow_failures=True) as t:
        page.Order.metadata.create_all(t.engine())
        fails_once.enqueue()
        page.add_bonus.enqueue(8)
        for expected in ([1008], [1007, 1008]):
            t.drain()
            t.advance(minutes=1)
            with Session(t.engine()) as session:
                assert sorted(order.id for order in session.query(page.Order)) == expected
