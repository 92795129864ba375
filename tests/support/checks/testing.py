"""Checks of docs/guides/write-jobs/testing.md."""

import subprocess
import sys
from pathlib import Path
from shutil import copy
from typing import Any

_TESTS = """
from rowlock import App
from rowlock.testing import TestApp
from shop import app

def test_without_the_kit():
    api = App("sqlite:///test.db", max_attempts=1, timeout=30)

    @api.job(name="left")
    def left() -> None: ...

    left.enqueue()
    api.close()

def test_with_the_kit():
    with TestApp(app, engine="sqlite:///test.db") as t:
        assert not t.jobs.list().items
"""


def the_next_run_accepts_the_jobs_of_other_tests(_page: Any) -> None:
    (folder := Path("two_runs")).mkdir()
    for name in ("shop.py", "pytest.ini", "conftest.py"):
        copy(name, folder)
    (folder / "test_both.py").write_text(_TESTS)
    for test in ("without_the_kit", "with_the_kit"):
        subprocess.run([sys.executable, "-m", "pytest", "-q", "-k", test], cwd=folder, check=True)
