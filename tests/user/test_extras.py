"""Each extra works without the others. The other tests can't tell, because they run with all of them."""

import subprocess
import sys
import sysconfig
import venv
from importlib.metadata import distribution, metadata
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from support.kill import Worker
from support.waiting import wait_until

pytestmark = [pytest.mark.rest, pytest.mark.skipif(sys.platform == "win32", reason="needs symbolic links")]

SHOP = """
from pathlib import Path
from rowlock import App

app = App("sqlite:///shop.db", max_attempts=1, timeout=60)
app.migrate()

@app.job(name="send")
def send() -> None:
    Path("sent").touch()
"""
USES = {
    "celery": """
import sys, celery, rowlock.celery

rowlock.celery.attach(celery.Celery("shop"), app)
assert "rowlock.django" not in sys.modules  # its lazy imports would fail
""",
    "django": """
import django.conf

django.conf.settings.configure(
    INSTALLED_APPS=["rowlock.django"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db"}},
    TASKS={"default": {"BACKEND": "rowlock.django.Backend"}},
)
django.setup()
from rowlock.django import app as of_django
""",
    "flask": "from rowlock.flask import *  # this evaluates its lazy imports",
    "otel": "import rowlock.otel; rowlock.otel.instrument(app)",
    "sentry": "import rowlock.sentry; rowlock.sentry.instrument(app)",
    "web": "app.dashboard(authorize=lambda request: None)",
}


def installed_with(name: str, extras: set[str]) -> set[str]:
    """Return a distribution and all that it requires."""
    names = {name}
    for needed in map(Requirement, distribution(name).requires or ()):
        if needed.marker is None or any(needed.marker.evaluate({"extra": extra}) for extra in {"", *extras}):
            names |= installed_with(needed.name, needed.extras)
    return names


def python_with(extra: str, folder: Path) -> str:
    """Return the interpreter of a new environment, which links to only what `rowlock[extra]` installs."""
    venv.create(folder, symlinks=True)
    packages = Path(sysconfig.get_path("purelib", "venv", {"base": folder}))
    links = {
        file.parts[0]: each.locate_file(file.parts[0])
        for each in map(distribution, installed_with("rowlock", {extra}))
        for file in each.files
        if file.parts[0] != ".."
    }
    for name, target in links.items():
        (packages / name).symlink_to(target)
    return str(folder / "bin/python")


@pytest.mark.parametrize("extra", ["", *metadata("rowlock").get_all("Provides-Extra")])
def test_a_job_runs_with_only_one_extra(tmp_path: Path, extra: str) -> None:
    python = python_with(extra, tmp_path / "venv")
    (tmp_path / "shop.py").write_text(SHOP + USES.get(extra, ""))
    for arguments in (["-c", "import shop; shop.send.enqueue()"], ["-m", "rowlock", "run", "shop:app", "--burst"]):
        subprocess.run([python, *arguments], cwd=tmp_path, check=True, timeout=100)
    assert (tmp_path / "sent").exists()


def test_celerys_worker_needs_only_its_extra(tmp_path: Path) -> None:
    python = python_with("celery", tmp_path / "venv")
    tasks = """
from celery import Celery
from rowlock.celery import attach

celery = Celery("shop")
attach(celery, app)

@celery.task
def invoice():
    Path("invoiced").touch()
"""
    (tmp_path / "shop.py").write_text(SHOP + tasks)
    subprocess.run([python, "-c", "import shop; shop.invoice.delay()"], cwd=tmp_path, check=True, timeout=100)
    worker = Worker([python, "-m", "celery", "-A", "shop:celery", "worker", "-c", "1"], tmp_path, "", 0)
    try:
        wait_until(lambda: (tmp_path / "invoiced").exists() or not worker.running, 60)
    finally:
        worker.reap()
    assert (tmp_path / "invoiced").exists(), worker.stderr
