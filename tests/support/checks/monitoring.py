"""Checks of docs/guides/watch-and-repair/monitoring.md."""

from typing import Any

from rowlock.testing import TestApp
from support.checks import printed


def the_hook_gets_the_error(page: Any) -> None:
    with TestApp(page.app, allow_failures=True) as t:
        page.charge.enqueue(7)
        assert printed(t.drain) == ["shop.charge failed: the bank doesn't answer"]
