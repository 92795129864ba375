"""The example feature of contributing/add-a-feature.md works in a copy of the package."""

import os
import re
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from support.edits import ROOT, apply_example


@pytest.mark.rest
def test_the_example_feature_gets_its_table_command_and_retention(tmp_path: Path) -> None:
    apply_example("contributing/add-a-feature.md", shutil.copytree(ROOT / "src" / "rowlock", tmp_path / "rowlock"))
    (tmp_path / "shop.py").write_text("import rowlock\napp = rowlock.App('sqlite:///jobs.db')\n")

    def rowlock(*arguments: str) -> str:
        command = [sys.executable, "-m", "rowlock", *arguments, "shop:app"]
        return subprocess.check_output(command, cwd=tmp_path, env=os.environ | {"PYTHONPATH": str(tmp_path)}, text=True)

    rowlock("migrate")
    rowlock("note", "7", "asked the customer")
    with closing(sqlite3.connect(tmp_path / "jobs.db")) as conn:
        assert conn.execute("SELECT job_id, body FROM rowlock_note").fetchall() == [(7, "asked the customer")]
    assert re.search(r"rowlock_note.*30", rowlock("retention"))
