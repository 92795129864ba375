"""Checks of docs/guides/production/workers.md."""

from typing import Any


def the_burst_runs_the_job(page: Any) -> None:
    page.app.migrate()
    job = page.ship.enqueue(7)
    assert page.lambda_handler(None, None) == {"done": True}
    assert page.app.jobs.get(job.id).state == "succeeded"
