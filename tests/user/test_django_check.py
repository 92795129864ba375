"""`manage.py rowlock check` finds wrong calls of Django's tasks, and passes correct projects before `migrate` (J6)."""

from pathlib import Path

import pytest

from support.django_site import Site

pytestmark = pytest.mark.rest

TASKS = """\
from django.tasks import task

@task(priority=1)
def welcome(user_id): ...
"""
WRONG_TASK = """
@task
def welcome_all(user_id):
    welcome(user_id)
    welcome.enqueue(user_id)
    welcome.call(user_id)
"""
WRONG_VIEW = """\
from club import tasks
from club.tasks import welcome

def sign_up(request):
    welcome(7)
    tasks.welcome.delay(7)
    welcome.using(priority=2).enqueue(7)
"""
LAZY_ROW = """
from django.contrib.sites.models import Site
from django.utils.functional import SimpleLazyObject

site = SimpleLazyObject(lambda: Site.objects.get(pk=1))
"""


def club(folder: Path, **modules: str) -> Site:
    """Return a project whose only app has these modules."""
    site = Site(folder, f"sqlite:///{folder}/site.db")
    site.configure("INSTALLED_APPS = ['django.contrib.sites', 'rowlock.django', 'club']")
    site.configure("ROOT_URLCONF = 'club.urls'; del OPTIONS['TASKS'], MIDDLEWARE")
    (site.folder / "club").mkdir()
    usual = {"__init__": "", "tasks": TASKS, "views": "", "urls": "from club import views\nurlpatterns = []"}
    for name, source in (usual | modules).items():
        (site.folder / f"club/{name}.py").write_text(source)
    return site


def test_wrong_calls_are_reported_in_tasks_and_views(tmp_path: Path) -> None:  # contract: J6
    output = club(tmp_path, tasks=TASKS + WRONG_TASK, views=WRONG_VIEW).manage("rowlock", "check", code=1)
    places = [line.partition(": called ")[0] for line in output.splitlines() if ": called " in line]
    assert places == ["club/tasks.py:8", "club/views.py:5", "club/views.py:6"]


@pytest.mark.parametrize(
    "views",
    [
        "import os\nKEY = os.environ['PAYMENT_KEY']",
        "import only_in_the_web_image",
        "from django.contrib.sites.models import Site\nSITES = list(Site.objects.all())",
        "raise SystemExit('set PAYMENT_KEY')",
    ],
    ids=["secret", "package", "table", "exit"],
)
def test_views_that_fail_to_import_are_only_a_warning(tmp_path: Path, views: str) -> None:  # contract: J6
    assert "the views weren't checked" in club(tmp_path, views=views).manage("rowlock", "check")


@pytest.mark.parametrize(
    "source",
    [
        LAZY_ROW,
        "for task in [welcome]:\n    print(task.name)",
        "type(welcome).delay = type(welcome).enqueue\ndef greet(): welcome.delay(7)",
    ],
    ids=["lazy row", "loop", "shim"],
)
def test_a_correct_project_passes(tmp_path: Path, source: str) -> None:  # contract: J6
    output = club(tmp_path, tasks=TASKS + source, views=LAZY_ROW).manage("rowlock", "check")
    assert "weren't checked" not in output


def test_a_worker_imports_no_views(tmp_path: Path) -> None:  # contract: J6
    site = club(tmp_path, views="open('imported', 'w').close()")
    site.manage("migrate", "--skip-checks")
    site.manage("rowlock", "run", "--burst")
    assert not (site.folder / "imported").exists()
