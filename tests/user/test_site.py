"""`make docs` builds a site with a search that ranks, with llms.txt, and with each page as Markdown."""

import json
import re
import subprocess
from collections.abc import Iterator

import pytest

from support import api
from support.installed import skip_or_fail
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
        skip_or_fail(str(missing))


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


@pytest.mark.parametrize(
    ("query", "entry"),
    [
        ("cancel_after", "workflows/#rowlock.Context.cancel_after"),
        ("enqueue_many", "enqueue/#rowlock.Job.enqueue_many"),
        ("app.enqueue_many", "enqueue/#rowlock.App.enqueue_many"),
        ("ctx.step", "workflows/#rowlock.Context.step"),
        ("app.jobs.cancel()", "stored-jobs/#rowlock.types.StoredJobs.cancel"),
        ("LeaseLost", "exceptions/#rowlock.errors.LeaseLost"),
    ],
)
def test_a_name_finds_its_entry_first(visitor: Reader, query: str, entry: str) -> None:
    visitor.open("")
    assert visitor.search(query)[0] == f"reference/api/{entry}"


@pytest.mark.parametrize(
    ("query", "name"),
    [("retry", "rowlock.Retry"), ("How do I use enqueue_many in a transaction?", "rowlock.Job.enqueue_many")],
)
def test_a_word_or_a_question_finds_a_guide_before_the_entry(visitor: Reader, query: str, name: str) -> None:
    visitor.open("")
    hits = visitor.search(query)
    assert hits[0].startswith("guides/")
    assert hits[3].endswith(f"#{name}")


def test_the_search_has_every_public_name() -> None:
    sections = json.loads((SITE / "search.json").read_text(encoding="utf-8"))["items"]
    members = {f"{path}.{name}" for path, names in api.reference().items() for name in names or ()}
    assert {*api.public(), *members} - {section.get("name") for section in sections} == set()


def test_a_signature_has_one_parameter_on_a_line() -> None:
    text = (SITE / "reference/api/workflows.md").read_text(encoding="utf-8")
    assert "    function: Callable[P, T],\n    /,\n    *args: P.args,\n    **kwargs: P.kwargs,\n) -> T\n" in text
    assert "wait_signal(\n    name: str,\n    signal: Signal[T],\n    *,\n    timeout: " in text
    assert "point_of_no_return() -> None\n" in text


def test_an_overloaded_method_names_its_options() -> None:
    text = (SITE / "reference/api/jobs.md").read_text(encoding="utf-8")
    assert "**options: Unpack[JobOptions],\n) -> Job[" in text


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
    libraries = [re.findall(r"[\w-]+", each)[0] for each in labels]
    assert libraries == ["Rowlock", "Celery", "Procrastinate", "DBOS", "django-tasks-db"]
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
    assert "Run a worker on the running event loop" in (SITE / "reference/api/workers.md").read_text(encoding="utf-8")
