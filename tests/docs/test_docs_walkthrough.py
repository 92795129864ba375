"""The pages that follow a job and a workflow name functions that exist, in the files that they name."""

import pkgutil
import re
from pathlib import Path

import pytest

FOLDER = Path(__file__).parents[2] / "contributing"
PAGES = {name: (FOLDER / name).read_text(encoding="utf-8") for name in ("a-jobs-life.md", "a-workflows-life.md")}
ROW = re.compile(r"^\| \d+ \| .+ \| `([\w.]+)` \| \[`([\w/]+)\.py`\]\(\.\./src/rowlock/\2\.py\) \|$", re.MULTILINE)
FUNCTIONS = [f"rowlock.{file.replace('/', '.')}:{name}" for page in PAGES.values() for name, file in ROW.findall(page)]


@pytest.mark.parametrize("name", PAGES)
def test_every_step_has_a_function_and_its_file(name: str) -> None:
    steps = re.findall(r"^\| \d+ \|", PAGES[name], re.MULTILINE)
    assert len(ROW.findall(PAGES[name])) == len(steps) >= 10


@pytest.mark.parametrize("function", FUNCTIONS)
def test_the_function_exists(function: str) -> None:
    assert callable(pkgutil.resolve_name(function))
