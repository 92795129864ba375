"""Following contributing/tables.md in a copy of the package gives a working release (S1)."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from rowlock import App
from support.databases import Database
from support.edits import ROOT, apply_example


@pytest.mark.rest
@pytest.mark.new_database
def test_the_example_migration_gives_a_working_release(app: App, ping: Any, database: Database, tmp_path: Path) -> None:
    # contract: S1
    apply_example("contributing/tables.md", shutil.copytree(ROOT / "src" / "rowlock", tmp_path / "rowlock"))
    (tmp_path / "shop.py").write_text(f"import rowlock\napp = rowlock.App({database.url!r})\n")

    def next_release(*arguments: str, code: int = 0) -> str:
        command, env = [sys.executable, "-m", "rowlock", *arguments], os.environ | {"PYTHONPATH": str(tmp_path)}
        done = subprocess.run([*command, "shop:app"], cwd=tmp_path, env=env, capture_output=True, text=True)
        assert done.returncode == code, done.stderr
        return done.stdout

    id = ping.enqueue().id
    with database.connect() as conn:
        conn.exec_driver_sql("DELETE FROM rowlock_meta")
    next_release("migrate", code=1)
    app.migrate()  # as that refusal advises

    next_release("migrate")
    assert json.loads(next_release("jobs", "show", str(id), "--json"))["id"] == id
    with database.connect() as conn:
        assert conn.exec_driver_sql("SELECT id FROM rowlock_job WHERE review_at = created_at").scalar_one() == id
    assert app.jobs.get(ping.enqueue().id).state == "pending"  # the older version keeps working
