"""The package as others get it: a wheel in a new environment, without extras. And the documentation as a site."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
pytestmark = [pytest.mark.rest, pytest.mark.timeout(1000)]  # a slow and busy machine needs minutes to install and build


def run(*command: str | Path, folder: Path) -> str:
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=900)
    assert done.returncode == 0, f"{command} ended with {done.returncode}:\n{done.stdout}{done.stderr}"
    return done.stdout


def test_a_wheel_works_in_a_new_environment(tmp_path: Path) -> None:
    run(sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", "--wheel-dir", tmp_path, ROOT, folder=tmp_path)
    [wheel] = tmp_path.glob("rowlock-*.whl")
    run(sys.executable, "-m", "venv", "--without-pip", tmp_path / "new", folder=tmp_path)
    bin = tmp_path / "new" / "bin"
    pip = (sys.executable, "-m", "pip", "--python", bin / "python")
    run(*pip, "install", "--quiet", "--no-compile", wheel, folder=tmp_path)
    assert "killed with SIGKILL" in run(bin / "rowlock", "demo", folder=tmp_path)


def test_the_documentation_is_a_site_without_warnings(tmp_path: Path) -> None:
    if shutil.which("make") is None:
        pytest.skip("needs make")
    run("make", "docs", folder=ROOT)  # fails at a warning
    assert (ROOT / "site" / "tutorial" / "first-job" / "index.html").exists()
