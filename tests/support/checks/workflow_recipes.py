"""Checks of docs/guides/write-jobs/workflow-recipes.md."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

from rowlock.testing import TestApp


def the_child_has_its_own_attempts(page: Any) -> None:
    with TestApp(page.app, allow_failures=True) as t:
        job = page.dispatch.enqueue(7)
        for _ in range(4):
            t.drain()
            t.advance(hours=1)
        assert page.dispatch.result(job.id) == "label 7"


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
