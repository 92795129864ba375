"""Checks of docs/guides/when-jobs-run/priorities.md."""

from datetime import UTC, datetime, timedelta
from typing import Any

from support.checks import printed


def the_smallest_priority_runs_first(page: Any) -> None:
    page.app.queue("mail", workers=1)  # so that they also print in the order of their starts
    assert printed(page.app.run_burst) == ["reminder 2", "reminder 1"]


def the_job_is_postponed(page: Any) -> None:
    job = page.app.jobs.get(page.waiting.id)
    assert job.priority == 1
    assert job.run_at > datetime.now(UTC) + timedelta(days=1)
