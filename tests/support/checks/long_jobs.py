"""Checks of docs/guides/production/long-jobs.md."""

from functools import partial
from typing import Any

from rowlock import BatchEnded
from support.checks import printed


def a_report_is_ready_only_if_every_job_has_succeeded(page: Any) -> None:
    for failure in (None, "dead", "cancelled", "purged"):
        counts = {state: int(state == failure) for state in ("dead", "cancelled", "purged")}
        close = partial(page.close_export.handler, BatchEnded(1, succeeded=1, **counts), report=7)
        assert printed(close) == [f"report 7 is {'failed' if failure else 'ready'}"]
