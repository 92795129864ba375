"""The source of format 1, from git's history. Its workers must run beside today's.

old_worker = kit.run("run", f"{kit.name}:app", source=released.source(tmp_path))
"""

from __future__ import annotations

import io
import subprocess
import zipfile
from pathlib import Path

from support.installed import skip_or_fail

COMMIT = "220cec36"


def source(folder: Path) -> Path:
    """Unpack that commit's package below `folder`, and return the entry for `PYTHONPATH`."""
    command = ["git", "archive", "--format=zip", f"{COMMIT}:src"]
    archive = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, check=False)
    if archive.returncode:
        reason = f"this needs a clone with the commit {COMMIT}: {archive.stderr.decode()}"
        skip_or_fail(reason)
    zipfile.ZipFile(io.BytesIO(archive.stdout)).extractall(folder / "released")
    return folder / "released"
