"""`rowlock.django.configure`."""

from pathlib import Path

import pytest

from support.django_site import Site

pytestmark = pytest.mark.rest

SCRIPT = """
import faulthandler, django, rowlock.django

seen = []

def hook(app):
    faulthandler.dump_traceback_later(30, exit=True)  # a deadlock fails the script
    seen.append(rowlock.django.app is app)
    faulthandler.cancel_dump_traceback_later()

rowlock.django.configure(hook)
django.setup()
rowlock.django.app
assert seen == [True], seen
"""


def test_a_hook_can_use_the_projects_application(tmp_path: Path) -> None:
    with Site(tmp_path, f"sqlite:///{tmp_path / 'jobs.db'}") as site:
        site.python("-c", SCRIPT)
