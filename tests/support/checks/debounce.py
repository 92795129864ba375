"""Checks of docs/guides/when-jobs-run/debounce.md."""

from typing import Any

from rowlock.testing import TestApp
from support.checks import printed


def only_the_last_version_is_indexed(page: Any) -> None:
    with TestApp(page.app) as t:
        for version in (1, 2, 3):
            page.on_save(7, version)
        t.advance("5s")
        assert printed(t.drain) == ["indexing version 3"]


def a_late_job_is_cancelled(page: Any) -> None:
    with TestApp(page.app) as t:
        late = page.send_code.enqueue(7)
        page.send_code.using(expires="10m").enqueue(8)
        t.advance("3m")
        assert t.drain() == 1
        job = t.jobs.get(late.id)
    assert (job.state, job.category) == ("cancelled", "expired")
