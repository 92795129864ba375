"""The example feature of ARCHITECTURE.md works in a copy of the package."""

from __future__ import annotations

import os
import re
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


def apply_example(package: Path) -> None:
    page = (ROOT / "ARCHITECTURE.md").read_text(encoding="utf-8")
    for kind, name, block in re.findall(r"```(python|diff)\n# (\S+)\n(.*?)```", page, re.DOTALL):
        file, lines = package / name, block.splitlines(keepends=True)
        if kind == "python":
            file.parent.mkdir(exist_ok=True)
            file.write_text(block, encoding="utf-8")
        else:
            source = file.read_text(encoding="utf-8")
            context = "".join(line[1:] for line in lines if line.startswith(" "))
            assert source.count(context) == 1, name
            file.write_text(source.replace(context, "".join(line[1:] for line in lines)), encoding="utf-8")


@pytest.mark.rest
def test_the_example_feature_gets_its_table_command_and_retention(tmp_path: Path) -> None:
    apply_example(shutil.copytree(ROOT / "src" / "rowlock", tmp_path / "rowlock"))
    (tmp_path / "shop.py").write_text("import rowlock\napp = rowlock.App('sqlite:///jobs.db')\n")

    def rowlock(*arguments: str) -> str:
        command = [sys.executable, "-m", "rowlock", *arguments, "shop:app"]
        return subprocess.check_output(command, cwd=tmp_path, env=os.environ | {"PYTHONPATH": str(tmp_path)}, text=True)

    rowlock("migrate")
    rowlock("note", "7", "asked the customer")
    with closing(sqlite3.connect(tmp_path / "jobs.db")) as conn:
        assert conn.execute("SELECT job_id, body FROM rowlock_note").fetchall() == [(7, "asked the customer")]
    assert re.search(r"rowlock_note.*30", rowlock("retention"))
