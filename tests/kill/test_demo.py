"""The demo on a machine that is so busy that its last worker needs seconds to exit."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

SLOW_EXIT = """
import atexit, pathlib, sys, time

if "run" in sys.orig_argv:
    atexit.register(pathlib.Path(__file__).with_name("was slow").touch)
    atexit.register(time.sleep, 6)
"""


def test_the_demo_waits_for_a_slow_exit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "sitecustomize.py").write_text(SLOW_EXIT)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    command = [sys.executable, "-m", "rowlock", "demo", "--output", str(tmp_path / "out")]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    assert (tmp_path / "was slow").exists()
