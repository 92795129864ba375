"""How the attempt of a transactional Django task ends."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.databases import Database
from support.django_site import Site

pytestmark = [pytest.mark.rest, pytest.mark.timeout(300)]

TASKS = """
@task(max_attempts=2, transactional=True)
def decline(how):
    Note.objects.create(text=how)
    if how == "raised":
        raise rowlock.Dead("declined")
    return rowlock.Dead("declined")
"""


def site_with_tasks(folder: Path, url: str, settings: str = "") -> Site:
    site = Site(folder, url, "", settings)
    with (site.folder / "shop/tasks.py").open("a", encoding="utf-8") as file:
        file.write(TASKS)
    return site


def test_only_a_returned_dead_commits(database: Database, tmp_path: Path) -> None:  # contract: L8, G2
    site_with_tasks(tmp_path, database.url).run(
        """
        with app.worker_thread():
            for how in ("raised", "returned"):
                assert finished(tasks.decline.enqueue(how)).status == "FAILED"
        assert texts() == ["returned"]
        summaries = sorted(job.error_summary for job in app.jobs.list(state="dead").items)
        assert summaries == ["declined", "declined (its writes were rolled back, because Dead was raised)"], summaries
        """,
        migrate=True,
    )
