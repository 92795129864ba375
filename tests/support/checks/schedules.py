"""Checks of docs/guides/when-jobs-run/schedules.md."""

from datetime import UTC, datetime
from importlib import import_module
from typing import Any

from rowlock.testing import TestApp


def the_nightly_job_runs_once(page: Any) -> None:
    with TestApp(page.app, now=datetime(2027, 3, 1, tzinfo=UTC)) as t:
        t.advance(hours=2)  # 03:00 in Berlin
        t.drain()
        t.assert_enqueued(import_module("shop").nightly_invoices, state="succeeded", count=1)
