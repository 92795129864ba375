"""Checks of docs/guides/write-jobs/cancellation.md."""

from typing import Any


def a_queue_is_emptied(page: Any) -> None:
    page.remind.enqueue_many([1, 2, 3])
    assert page.app.jobs.cancel(queue="mail", state="pending").count == 3
