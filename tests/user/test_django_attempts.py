"""How the attempt of a transactional Django task ends."""

from pathlib import Path

import pytest

from support.databases import Database
from support.django_site import DRIVERS, Site

pytestmark = [pytest.mark.rest, pytest.mark.timeout(300)]

TASKS = """
@task(max_attempts=2, transactional=True)
def decline(how):
    Note.objects.create(text=how)
    if how == "raised":
        raise rowlock.Dead("declined")
    return rowlock.Dead("declined")

starts = []

@task(max_attempts=2, transactional=True, backoff=600)
def fail_once(alias, statement):
    from django.db import connections

    starts.append([alias, statement])
    if starts.count([alias, statement]) == 1:
        connections[alias].cursor().execute(statement)
"""


def site_with_tasks(folder: Path, url: str, driver: str = "", settings: str = "") -> Site:
    site = Site(folder, url, driver, settings)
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


@pytest.mark.parametrize(("dialect", "driver"), DRIVERS[1:])
def test_only_the_tasks_own_connection_can_have_an_outage(
    database: Database, dialect: str, driver: str, tmp_path: Path
) -> None:  # contract: L8, G2
    if dialect == "postgresql":
        disk_full, no_file = (f"DO $$ BEGIN RAISE SQLSTATE '{state}'; END $$" for state in ("53100", "58P01"))
    else:
        disk_full, no_file = (f"SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = {number}" for number in (1021, 1290))
    site_with_tasks(tmp_path, database.url, driver, "DATABASES['replica'] = dict(DB)").run(
        f"""
        def end_of(alias, statement):
            id = job_id_of(tasks.fail_once.enqueue(alias, statement).id)
            wait_until(lambda: (job := app.jobs.get(id)).category or job.state == "succeeded", 60)
            job = app.jobs.get(id)
            return job.state, job.attempt, tasks.starts.count([alias, statement])

        with app.worker_thread():
            assert (end := end_of("replica", {disk_full!r})) == ("pending", 1, 1), end
            assert (end := end_of("default", {no_file!r})) == ("pending", 1, 1), end
            assert (end := end_of("default", {disk_full!r})) == ("succeeded", 1, 2), end
        """,
        migrate=True,
    )
