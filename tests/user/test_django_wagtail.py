"""Packages that import the backport `django_tasks` run on Rowlock. `make test SUITE=django` installs Wagtail."""

import subprocess
import sys
from pathlib import Path

import pytest

from support.databases import Database
from support.django_site import PYTHON, Site
from support.installed import skip_or_fail

SETTINGS = """
INSTALLED_APPS += [*WEB_APPS, "django.contrib.postgres", "taggit", "wagtail", "wagtail.admin", "wagtail.search"]
INSTALLED_APPS += ["wagtail.users"]
WAGTAILSEARCH_BACKENDS = {"default": {"BACKEND": "wagtail.search.backends.database"}}
"""
BACKPORT_TASKS = """
from django_tasks import task

@task(queue_name="mail", takes_context=True, max_attempts=2)
def index(context, word):
    if context.attempt == 1:
        raise RuntimeError("try again")
    return word
"""


@pytest.mark.rest
def test_a_task_of_the_backport_passes_the_checks_and_runs(tmp_path: Path) -> None:  # contract: G1
    with Site(tmp_path, "sqlite:///site.db", settings="INSTALLED_APPS += ['django_tasks', 'search']") as site:
        site.configure("DB['OPTIONS']['transaction_mode'] = 'IMMEDIATE'")
        (site.folder / "search").mkdir()
        (site.folder / "search/tasks.py").write_text(BACKPORT_TASKS)
        site.manage("migrate")
        assert "no issues" in site.manage("check")
        site.worker()
        site.run("""
            from django_tasks import TaskResultStatus, default_task_backend
            from search.tasks import index
            result = default_task_backend.get_result(finished(index.enqueue("rowing")).id)
            assert (result.status, result.return_value) == (TaskResultStatus.SUCCESSFUL, "rowing")
            assert (result.task.queue_name, result.attempts) == ("mail", 2)
        """)


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.databases("postgresql", reason="G1: Wagtail's migrations are slow, and its tasks are the same everywhere")
def test_published_page_becomes_searchable(database: Database, tmp_path: Path) -> None:  # contract: G1
    if subprocess.run([PYTHON, "-c", "import wagtail"], capture_output=True).returncode:
        if sys.executable == PYTHON:
            pytest.skip("Wagtail isn't installed; run `make test SUITE=django`")
        skip_or_fail(f"Wagtail isn't installed for {PYTHON}")
    with Site(tmp_path, database.url, settings=SETTINGS) as site:
        site.run(
            """
            from wagtail.models import Page
            page = Page.objects.get(depth=2).add_child(instance=Page(title="Rowing", live=False))
            page.save_revision().publish()
            assert not Page.objects.live().search("rowing").count()
            """,
            migrate=True,
        )
        site.worker()
        site.run("""
            from wagtail.models import Page
            wait_until(lambda: Page.objects.live().search("rowing").count() == 1, 60)
        """)
