"""Checks of docs/guides/write-jobs/middleware.md."""

from typing import Any

from support.checks import printed


def the_job_gets_the_tenant(page: Any) -> None:
    page.tenant.set("another")
    assert printed(page.app.run_burst) == ["report for acme"]
