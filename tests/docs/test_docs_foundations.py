"""Each rule on the page "Foundations" has marked tests, and the contributors' page leads to them and to its folder."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
USERS_PAGE = (ROOT / "docs/is-it-for-me/foundations.md").read_text(encoding="utf-8")
CONTRIBUTORS_PAGE = (ROOT / "contributing/foundations.md").read_text(encoding="utf-8")
MARKER = re.compile(r'^@pytest\.mark\.foundation\(((?:\s*"[^"]+",?)+)\s*\)', re.MULTILINE)


def stated_rules() -> set[str]:
    """Return the lists of rules, and the first column of the table of defaults, as plain text."""
    text = re.sub(r"\[([^\]]+)\]\([^)]+\)", r"\1", USERS_PAGE).replace("`", "")
    lists = "".join(re.findall(r"^\*\*The rules:\*\*\n\n((?:- .+\n)+)", text, re.MULTILINE))
    [table] = re.findall(r"^\| by default .+\n.+\n((?:\|.+\n)+)", text, re.MULTILINE)
    return {*re.findall(r"^- (.+)\.$", lists, re.MULTILINE), *re.findall(r"^\| (.+?) \|", table, re.MULTILINE)}


def test_the_pages_and_the_marked_tests_agree() -> None:
    stated = stated_rules()
    listed: set[tuple[str, str]] = set()
    for words, places in re.findall(r"^- (.+?): (.+)$", CONTRIBUTORS_PAGE, re.MULTILINE):
        matching = [rule for rule in stated if words.replace("`", "") in rule]
        assert len(matching) == 1, f"{words!r} must stand in exactly one rule"
        listed |= {(matching[0], file) for file in re.findall(r"`([\w/]+/test_\w+\.py)`", places)}
    marked = {
        (rule, path.relative_to(ROOT / "tests").as_posix())
        for path in (ROOT / "tests").rglob("test_*.py")
        for rules in MARKER.findall(path.read_text(encoding="utf-8"))
        for rule in re.findall(r'"([^"]+)"', rules)
    }
    assert listed
    assert listed == marked
    assert stated == {rule for rule, _ in marked}


def test_the_folders_exist() -> None:
    folders = set(re.findall(r": `([\w/]+/)`", CONTRIBUTORS_PAGE))
    assert folders
    assert [folder for folder in folders if not (ROOT / "src/rowlock" / folder).is_dir()] == []
