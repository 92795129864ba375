"""Checks of docs/guides/write-jobs/jobs.md."""

from __future__ import annotations

from typing import Any

from rowlock.testing import TestApp
from support.checks import printed


def jobs_share_the_state(page: Any) -> None:
    with TestApp(page.app) as t:
        page.charge.enqueue(7)
        assert printed(t.drain) == ["charging with an HTTP client"]
