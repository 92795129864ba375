"""`make docs` builds a site with a search that ranks, with llms.txt, and with each page as Markdown."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Iterator

import pytest

from support.site import SITE, Reader, reader

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), pytest.mark.xdist_group("site")]  # all build one folder


@pytest.fixture(scope="module", autouse=True)
def _built() -> None:
    subprocess.run(["make", "docs"], cwd=SITE.parent, check=True)


@pytest.fixture(scope="module")
def visitor() -> Iterator[Reader]:
    try:
        with reader() as opened:
            yield opened
    except LookupError as missing:
        pytest.skip(str(missing))


@pytest.mark.parametrize(
    ("query", "page"),
    [
        ("cron timezone xylophone", "guides/when-jobs-run/schedules/"),
        ("How do I get the return value of a task?", "guides/write-jobs/results/"),
        (
            "We call an API that allows only 10 requests per second. How should we throttle our tasks?",
            "guides/when-jobs-run/limits/",
        ),
        ("What is the maximum runtime of a task?", "guides/write-jobs/retries/"),  # in the words of how-to.md
        ("debou", "guides/when-jobs-run/debounce/"),
        ("sentyr", "guides/watch-and-repair/sentry/"),
        ("<b>(asyncpg*", "guides/write-jobs/transactions/"),
    ],
)
def test_the_search_needs_neither_every_word_nor_exact_ones(visitor: Reader, query: str, page: str) -> None:
    visitor.open("")
    assert page in [hit.partition("#")[0] for hit in visitor.search(query)[:3]]


def test_a_hit_shows_the_words_and_leads_to_its_section(visitor: Reader) -> None:
    visitor.open("guides/write-jobs/steps/")
    first = visitor.search("memory leaks")[0]
    assert set(" ".join(visitor.hits.first.locator("mark").all_inner_texts()).split()) == {"memory", "leak"}
    visitor.page.keyboard.press("Enter")
    visitor.page.wait_for_url(visitor.root + first)


def test_a_phone_shows_whose_cell_is_whose(visitor: Reader) -> None:
    page = visitor.page.context.browser.new_page(viewport={"width": 390, "height": 844})
    page.goto(f"{visitor.root}is-it-for-me/comparison/")
    cells = page.locator("tbody tr").last.locator("td")
    labels = cells.evaluate_all("all => all.slice(1).map(td => getComputedStyle(td, '::before').content)")
    assert [re.findall(r"\w+", each)[0] for each in labels] == ["Rowlock", "Celery", "Procrastinate", "DBOS"]
    assert page.evaluate("document.documentElement.scrollWidth") <= 390


def test_the_colours_follow_the_system_until_the_reader_chooses(visitor: Reader) -> None:
    page = visitor.page.context.browser.new_page()
    for system, scheme in (("light", "default"), ("dark", "slate")):
        page.emulate_media(color_scheme=system)
        page.goto(visitor.root)
        page.wait_for_selector(f"body[data-md-color-scheme={scheme}]")
    page.get_by_title("Switch to light colours").click()
    page.reload()
    page.wait_for_selector("body[data-md-color-scheme=default]")


def test_llms_txt_leads_to_every_page_as_markdown() -> None:
    pages = re.findall(r"^- \[.+?\]\((.+?)\)", (SITE / "llms.txt").read_text(encoding="utf-8"), re.MULTILINE)
    docs = SITE.parent / "docs"
    assert sorted(pages) == sorted(path.relative_to(docs).as_posix() for path in docs.rglob("*.md"))
    for page in pages:
        text = (SITE / page).read_text(encoding="utf-8")
        assert text.startswith("# "), page
        assert not re.search(r"<!-- docs:|^::: ", text, re.MULTILINE), page
        links = re.findall(r"\]\((?!https?:|#)([^)#\s]+)", re.sub(r"```.*?```|`[^`]*`", "", text, flags=re.DOTALL))
        assert [link for link in links if not ((SITE / page).parent / link).is_file()] == [], page
    assert "Run a worker on the running event loop" in (SITE / "reference/api.md").read_text(encoding="utf-8")
