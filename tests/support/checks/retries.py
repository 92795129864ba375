"""Checks of docs/guides/write-jobs/retries.md."""

from typing import Any


def each_job_ends_as_described(page: Any) -> None:
    jobs = [page.record_payment.enqueue("declined"), page.import_prices.enqueue("none.csv"), page.fetch_rates.enqueue()]
    page.app.run_burst()
    declined, snoozed, hung = (page.app.jobs.get(job.id) for job in jobs)
    assert (declined.state, declined.error_summary) == ("dead", "card declined")
    assert (snoozed.state, snoozed.attempt) == ("pending", 0)
    assert hung.category == "timed_out"
