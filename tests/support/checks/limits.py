"""Checks of docs/guides/when-jobs-run/limits.md."""

from typing import Any

from rowlock.testing import TestApp


def sixty_start_in_a_minute(page: Any) -> None:
    with TestApp(page.app) as t:
        page.send_mail.enqueue_many(range(100))
        assert t.drain() == 60
        t.advance(minutes=1)
        assert t.drain() == 40
