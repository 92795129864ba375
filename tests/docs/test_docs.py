"""Every code block of README.md and docs/ runs. support/pages.py lists the markers that a page may use."""

import re
import subprocess
from pathlib import Path

import pytest

from support import pages
from support.zygote import run_python

pytestmark = pytest.mark.timeout(300)
ROOT = Path(__file__).parents[2]
PAGES = sorted([*ROOT.glob("README.md"), *ROOT.glob("docs/**/*.md")])
CHAPTERS = pages.tutorial(ROOT)  # each builds on the one before, so kill/test_tutorial.py runs them together
FIRST_READ = {ROOT / "README.md", CHAPTERS[0]}


def run(page: Path, folder: Path) -> subprocess.CompletedProcess[str]:
    """Run the page in a subprocess, so that its apps and threads end with it."""
    return run_python("-m", "support.pages", page, folder=folder, timeout=280)


@pytest.mark.parametrize(
    "page",
    [
        pytest.param(page, marks=() if page in FIRST_READ else pytest.mark.rest)
        for page in PAGES
        if page not in CHAPTERS[1:]
    ],
    ids=lambda page: str(page.relative_to(ROOT)),
)
def test_the_code_of_a_page_runs(page: Path, tmp_path: Path) -> None:
    done = run(page, tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr


def test_a_reader_sees_the_name_of_each_file() -> None:
    for page in PAGES:
        text = page.read_text(encoding="utf-8")
        for block in pages.blocks(text):
            if block.verb in ("file", "append"):
                before = "\n".join(text.splitlines()[: block.line - 3][-4:])  # without the marker and the fence
                visible = before if block.language == "json" else block.code.partition("\n")[0]
                assert block.rest in visible, f"{page.name}:{block.line}"


def test_only_pages_on_testing_show_tests() -> None:
    for page in PAGES:
        text = page.read_text(encoding="utf-8")
        if page.parent.name == "set-up":  # a framework's guide has a section on testing
            text = re.sub(r"^#+ Tests\b.*?(?=^##|\Z)", "", text, flags=re.DOTALL | re.MULTILINE)
        elif page.parent.name == "is-it-for-me":  # describes the test kit, among other things
            text = "".join(block.code for block in pages.blocks(text))
        if page.name not in ("testing.md", "testing-rules.md", "test.md"):
            assert re.findall(r".*\b(?:TestApp|assert\b|assert_).*", text) == [], page.name


def test_every_check_and_every_stated_result_is_run() -> None:
    called: set[tuple[str, str]] = set()
    for page in PAGES:
        for block in pages.blocks(page.read_text(encoding="utf-8")):
            if block.verb == "check":
                called.add((page.stem.replace("-", "_"), block.rest))
            elif block.verb:
                assert "# =>" not in block.code, f"{page.name}:{block.line}"
    modules = (ROOT / "tests/support/checks").glob("[!_]*.py")
    assert called == {(path.stem, name) for path in modules for name in pages.checks_of(path)}


def test_a_check_fails_if_its_page_is_wrong(tmp_path: Path) -> None:
    page = tmp_path / "limits.md"
    page.write_text((ROOT / "docs/guides/when-jobs-run/limits.md").read_text().replace("rate=60", "rate=61"))
    assert "AssertionError" in run(page, tmp_path).stderr


def test_the_tutorial_ends_as_the_example(tmp_path: Path) -> None:
    for chapter in CHAPTERS:
        for block in pages.blocks(chapter.read_text(encoding="utf-8")):
            if block.verb in ("file", "append"):
                block.save(tmp_path)
    example = (ROOT / "examples/tutorial_shop").glob("*.py")
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == {
        path.name: path.read_text() for path in example
    }


GOOD = """\
# A page
<!-- docs: file shop/config.py -->
```python
price = 3
```
```python
import asyncio
from shop.config import price
await asyncio.sleep(0)
```
Text between.
```python
price + 1  # => 4
```
```console
$ test -f shop/config.py && \\
    echo yes
yes
```
<!-- docs: exit 3 -->
```shell
$ exit 3
```
<!-- docs: until ready -->
```console
$ python -uc "import signal; signal.signal(15, lambda *_: exit(0)); print('ready'); signal.pause()"
```
<!-- docs: raises LookupError -->
```python
{}[1]
```
<!-- docs: skip it needs a server -->
```python
raise SystemExit(1)
```
```json
{not: run}
```
"""


def test_a_good_page_passes(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text(GOOD)
    done = run(page, tmp_path)
    assert done.returncode == 0, done.stderr
    assert "page.md:34: skipped: it needs a server" in done.stdout


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("```python\nx = 1\nassert x == 2\n```\n", 'page.md", line 3'),
        ("```python\n1 + 1  # => 3\n```\n", "page.md:2: the result is 2, not 3"),
        ("```python\nx = 1  # => 1\n```\n", "page.md:2: no expression"),
        ("```python\nif False:\n    1  # => 1\n```\n", "page.md:3: no expression"),
        ("<!-- docs: check missing -->\n", "KeyError: 'missing'"),
        ("```console\n$ false\n```\n", "`false` ended with 1, not 0"),
        ("<!-- docs: raises ValueError -->\n```python\npass\n```\n", "without the ValueError"),
        ("<!-- docs: until ready -->\n```console\n$ true\n```\n", "without printing 'ready'"),
        ("```python\nprint(1, 2)\n```\n<!-- docs: output above -->\n```text\n2\n1\n```\n", "'1' is missing"),
        ("<!-- docs: perhaps -->\n```python\n```\n", "not a marker"),
    ],
)
def test_a_bad_page_fails_and_says_where(tmp_path: Path, text: str, says: str) -> None:
    page = tmp_path / "page.md"
    page.write_text(text)
    done = run(page, tmp_path)
    assert done.returncode != 0
    assert says in done.stderr


def test_blocks_in_lists_and_longer_fences_are_read() -> None:
    text = "- item\n  ```python\n  if 1:\n      pass\n  ```\n````console\n$ a\n```\n$ b\n````\n"
    first, second = pages.blocks(text)
    assert first.code == "if 1:\n    pass\n"
    assert pages.commands(second.code) == ["a", "b"]
