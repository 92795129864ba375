"""Wagtail's own tasks run on Rowlock. `make test SUITE=django` installs Wagtail, and runs this."""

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
