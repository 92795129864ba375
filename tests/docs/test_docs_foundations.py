"""Each rule on the page "Foundations" points to the tests that are marked with it, and to a folder that exists."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs/is-it-for-me/foundations.md").read_text(encoding="utf-8")
MARKER = re.compile(r'^@pytest\.mark\.foundation\(((?:\s*"[^"]+",?)+)\s*\)', re.MULTILINE)


def test_the_page_and_the_marked_tests_agree() -> None:
    rows = [line.strip("| ").split(" | ") for line in PAGE.splitlines() if line.startswith("| ")]
    listed = {
        (row[0].replace("`", ""), file) for row in rows for file in re.findall(r"`([\w/]+/test_\w+\.py)`", row[-1])
    }
    marked = {
        (rule, path.relative_to(ROOT / "tests").as_posix())
        for path in (ROOT / "tests").rglob("test_*.py")
        for rules in MARKER.findall(path.read_text(encoding="utf-8"))
        for rule in re.findall(r'"([^"]+)"', rules)
    }
    assert listed
    assert listed == marked


def test_the_folders_exist() -> None:
    folders = set(re.findall(r"\| `([\w/]+/)` \|", PAGE))
    assert folders
    assert [folder for folder in folders if not (ROOT / "src/rowlock" / folder).is_dir()] == []
