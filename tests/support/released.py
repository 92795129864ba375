"""The sources of the released versions, from git's history. Their workers must run beside today's.

old_worker = kit.run("run", f"{kit.name}:app", source=released.source("0.2.0", tmp_path))
"""

import io
import subprocess
import zipfile
from pathlib import Path

import pytest

from support.installed import skip_or_fail

COMMITS = {"0.1.0": "220cec36", "0.2.0": "db85d30b"}
every_version = pytest.mark.parametrize("version", sorted(COMMITS, reverse=True))


def source(version: str, folder: Path) -> Path:
    """Unpack a version's package below `folder`, and return the entry for `PYTHONPATH`."""
    command = ["git", "archive", "--format=zip", f"{COMMITS[version]}:src"]
    archive = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, check=False)
    if archive.returncode:
        reason = f"this needs a clone with the commit {COMMITS[version]}: {archive.stderr.decode()}"
        skip_or_fail(reason)
    zipfile.ZipFile(io.BytesIO(archive.stdout)).extractall(folder / "released")
    return folder / "released"
