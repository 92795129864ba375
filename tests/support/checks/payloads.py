"""Checks of docs/guides/write-jobs/payloads.md."""

from importlib import import_module
from typing import Any

from rowlock import App
from support.checks import printed


def the_old_call_is_converted(_page: Any) -> None:
    assert printed(import_module("shop2").app.run_burst) == ["Welcome to ['ann@example.org']"]


def a_job_with_the_old_name_runs(page: Any) -> None:
    def send_reminder(order: int) -> None: ...

    old = App("sqlite:///shop.db", max_attempts=5, timeout=30)
    old.declare("shop.send_reminder", signature=send_reminder).enqueue(7)
    assert printed(page.app.run_burst) == ["reminder for order 7"]
