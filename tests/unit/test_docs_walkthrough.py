"""contributing/a-jobs-life.md names functions that exist, in the files that it names."""

from __future__ import annotations

import pkgutil
import re
from pathlib import Path

import pytest

PAGE = Path(__file__).parents[2] / "contributing" / "a-jobs-life.md"
ROW = re.compile(r"^\| \d+ \| .+ \| `([\w.]+)` \| \[`([\w/]+)\.py`\]\(\.\./src/rowlock/\2\.py\) \|$", re.MULTILINE)
FUNCTIONS = [f"rowlock.{file.replace('/', '.')}:{name}" for name, file in ROW.findall(PAGE.read_text(encoding="utf-8"))]


def test_every_step_has_a_function_and_its_file() -> None:
    steps = re.findall(r"^\| \d+ \|", PAGE.read_text(encoding="utf-8"), re.MULTILINE)
    assert len(FUNCTIONS) == len(steps) >= 10


@pytest.mark.parametrize("function", FUNCTIONS)
def test_the_function_exists(function: str) -> None:
    assert callable(pkgutil.resolve_name(function))
