"""A Django project takes Rowlock's settings from `TASKS`, and says so if they are in a file."""

from pathlib import Path

import pytest

from support.databases import Database
from support.django_site import Site

pytestmark = [pytest.mark.rest, pytest.mark.databases("sqlite", reason="M1: about settings")]


def test_a_file_with_settings_is_refused_until_tasks_has_settings(tmp_path: Path, database: Database) -> None:
    # contract: M1
    site = Site(tmp_path, database.url)
    (site.folder / "config").mkdir(exist_ok=True)
    (site.folder / "config/setting.json").write_text('{"job": {"workers": 1}}')
    refusal = site.manage("check", code=1)
    assert "config/setting.json has settings of Rowlock" in refusal
    assert "OPTIONS['SETTINGS'] in TASKS, or set that to {} to" in refusal
    site.configure("OPTIONS['SETTINGS'] = {}")
    site.manage("check")
