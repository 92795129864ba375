"""Checks of docs/guides/write-jobs/payloads.md."""

from importlib import import_module
from typing import Any

from support.checks import printed


def the_old_call_is_converted(_page: Any) -> None:
    assert printed(import_module("shop2").app.run_burst) == ["Welcome to ['ann@example.org']"]
