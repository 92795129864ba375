"""Checks of docs/guides/write-jobs/jobs.md."""

from typing import Any

from support.checks import printed


def the_job_knows_its_attempt(page: Any) -> None:
    page.deliver.enqueue(7)
    assert printed(page.app.run_burst) == ["attempt 1 of 5 for order 7"]


def the_job_gets_the_state(page: Any) -> None:
    page.app.migrate()
    page.charge.enqueue(7)
    assert printed(page.app.run_burst) == ["setup", "charging with an HTTP client", "teardown"]
