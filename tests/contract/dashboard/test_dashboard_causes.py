"""A failure row is true of all its jobs, and a preview lists the causes of the jobs that it changes (O2, D2)."""

import html
import io
import re
import shlex
import sys
from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from rowlock import Access, App, Dead, JobGroup, SafeError
from rowlock.admin.schemas.sums import sum_failures
from rowlock.store.admin import group_facts
from rowlock.store.admin.causes import MAX_LISTED
from support.cli import Result, commands
from support.crawler import targets_in
from support.jobtable import JobTable
from support.visitor import Visitor, by_name

OUTAGE = "the bank answered 503"
DECLINED = "card declined"
Cli = Callable[..., Result]


@pytest.fixture
def app(jobs: JobGroup, app_factory: Callable[..., App]) -> App:
    def two_lines(order: int) -> None:
        if order < 6:
            raise SafeError(OUTAGE)
        raise SafeError(DECLINED)

    def one_line(order: int) -> None:
        raise SafeError(OUTAGE if order < 6 else DECLINED)

    def gives_up(order: int) -> Dead:
        return Dead(OUTAGE if order < 6 else DECLINED)

    def no_message(order: int) -> None:
        if order < 6:
            raise ValueError(order)
        raise ValueError(order)

    for handler in (two_lines, one_line, gives_up, no_message):
        jobs.job(name=handler.__name__, max_attempts=1, timeout=30)(handler)
    return app_factory(jobs)


@pytest.fixture
def ada(app: App) -> Visitor:
    return Visitor(app.dashboard(authorize=by_name))


@pytest.fixture
def cli(app: App, capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cli]:
    monkeypatch.setattr("rowlock.cli.schemas.load_app", lambda *_: app)
    monkeypatch.setattr(app, "close", lambda: None)
    with commands(capsys, tmp_path) as run:
        yield run
    monkeypatch.undo()


def links(visitor: Visitor, path: str, label: str) -> list[str]:
    return list(map(html.unescape, re.findall(rf'href="([^"]*)">{label}', visitor.get(path).text)))


def confirm(visitor: Visitor, path: str) -> None:
    """Send a preview's form. Browsers send each line break as CR LF."""
    [form] = [each for each in targets_in(path, visitor.get(path).text) if "previewed" in dict(each.fields)]
    fields = {name: re.sub(r"\r\n?|\n", "\r\n", value) for name, value in form.fields}
    assert visitor.post("/change", **fields).status_code == 303


def remaining(app: App) -> list[int]:
    return sorted(each.id for each in app.jobs.list(limit=1_000).items)


@pytest.mark.parametrize("name", ["two_lines", "one_line", "gives_up", "no_message"])
def test_a_row_says_that_its_errors_differ_and_each_can_be_purged_alone(app: App, ada: Visitor, name: str) -> None:
    # contract: D2, O2
    ids = [each.id for each in app.declared_jobs[name].enqueue_many(range(8))]
    app.run_burst()
    assert [each.errors_differ for each in app.jobs.failures()] == [True]
    assert all("Their errors differ" in ada.text(path) for path in ("/", "/failures"))

    [preview] = links(ada, "/failures", "Purge all")
    if name != "no_message":
        assert re.search(f"differ .*{OUTAGE}.* 6 jobs .*{DECLINED}.* 2 jobs", ada.text(preview))
        assert OUTAGE in ada.text("/jobs?state=dead")
    _, rare = links(ada, preview, "Only these")
    assert "Purge 2 jobs?" in ada.text(rare)
    assert OUTAGE not in ada.text(rare)
    confirm(ada, rare)
    assert remaining(app) == ids[:6]
    assert DECLINED not in str(app.audit.list().items)
    assert [each.errors_differ for each in app.jobs.failures()] == [False]
    assert "differ" not in ada.text("/failures") + ada.text(preview)


def test_each_cause_selects_exactly_its_jobs_everywhere(app: App, table: JobTable, ada: Visitor, cli: Cli) -> None:
    # contract: O1, O2, D2
    messages = [None, "late", "Late", "laté", " late", "--late %_ :id <b>'\"\\", "two\nlines", "three\r\nlines\r", "😀"]
    ids = [table.dead(len(messages) - index, error_summary=each) for index, each in enumerate(messages)]
    causes = app.jobs.purge(state="dead", dry_run=True).causes
    assert [each.count for each in causes] == list(map(len, ids))
    assert [list(app.jobs.purge(dry_run=True, **each.filter).ids) for each in causes] == ids
    for message, expected in zip(messages, ids, strict=True):
        assert list(app.jobs.purge(dry_run=True, message=message or "None").ids) == expected

    purge = ("jobs", "purge", "--state", "dead", "--category", "failed", "--dry-run")
    assert [each["count"] for each in cli(*purge, "--json").json["causes"]] == list(map(len, ids))
    lines = cli(*purge).err.splitlines()[1:]
    assert len(lines) == len(messages)
    for count, *options in map(shlex.split, lines):
        assert cli(*purge, *options, "--json").json["count"] == int(count)

    for index, link in enumerate(links(ada, "/change?action=purge&state=dead", "Only these"), 1):
        confirm(ada, link)
        assert remaining(app) == [id for each in ids[index:] for id in each]
    assert remaining(app) == []


def test_a_preview_lists_only_the_causes_of_jobs_that_it_changes(app: App, table: JobTable, ada: Visitor) -> None:
    # contract: D2
    [first] = table.dead(error_summary="oldest")
    table.dead(error_summary="a saga", compensation="outstanding")
    table.dead(error_summary="has a twin", key="k")
    table.add(key="k")
    [last] = table.dead(2, error_summary="newest")[1:]

    def messages(change: Any, **options: Any) -> set[str]:
        return {each.message for each in change(state="dead", dry_run=True, **options).causes}

    assert messages(app.jobs.purge) == {"oldest", "has a twin", "newest"}
    assert messages(app.jobs.replay) == {"oldest", "a saga", "newest"}
    assert messages(app.jobs.cancel) == {"a saga"}
    assert messages(app.jobs.purge, limit=1) == {"oldest"}
    assert "a saga" not in ada.text("/change?action=purge&state=dead")
    assert "has a twin" not in ada.text("/change?action=replay&state=dead")
    chosen = links(ada, f"/change?action=purge&id={first}&id={last}", "Only these")
    assert ["Purge 1 job?" in ada.text(each) for each in chosen] == [True, True]


def test_a_large_preview_counts_the_causes_that_it_does_not_list(app: App, table: JobTable, ada: Visitor) -> None:
    # contract: D2, D8
    table.dead(1_100, error_summary=OUTAGE)
    for order in range(MAX_LISTED + 2):
        table.dead(error_summary=f"order {order}")
    text = ada.text("/change?action=purge&state=dead")
    assert re.search(f"{OUTAGE} 1,100 jobs .* other errors 3 jobs", text)
    assert len(app.jobs.purge(state="dead", dry_run=True).causes) == MAX_LISTED + 3


def test_messages_stay_hidden_without_the_permission(app: App, table: JobTable) -> None:
    # contract: D3
    table.dead(3, error_summary=OUTAGE)
    table.dead(2, error_summary=DECLINED)
    table.dead(error_summary=DECLINED, error_class="shop.Other")
    bob = Visitor(app.dashboard(authorize=lambda _: Access("bob", act=True)))
    preview = "/change?action=purge&state=dead"
    pages = "".join(bob.get(path).text for path in ("/", "/failures", "/jobs", preview))
    assert "declined" not in pages
    assert "bank" not in pages
    assert bob.text(preview).count("(hidden)") == 3
    [only] = links(bob, preview, "Only these")
    assert "Purge 1 job?" in bob.text(only)
    assert bob.get(f"{preview}&message=x").status_code == 403


def test_a_command_lists_the_causes_before_it_asks(
    app: App, table: JobTable, cli: Cli, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: O2
    ids = table.dead(error_summary=OUTAGE) + table.dead(error_summary=DECLINED)
    terminal = io.StringIO("n\n")
    monkeypatch.setattr(terminal, "isatty", lambda: True)
    monkeypatch.setattr(sys, "stdin", terminal)
    before_question = cli("jobs", "purge", "--state", "dead").err.partition("Purge 2 jobs?")[0]
    assert OUTAGE in before_question
    assert DECLINED in before_question
    assert remaining(app) == ids


@pytest.mark.parametrize(
    ("phases", "buttons"),
    [
        ([None, None, "done"], ["replay", "purge"]),
        (["outstanding", None], ["replay", "compensate", "purge"]),
        ([None, "past_point"], ["replay", "purge"]),
        (["done", "dropped"], ["purge"]),
        (["running", "past_point"], ["replay"]),
    ],
)
def test_a_row_has_the_buttons_of_all_its_jobs(
    table: JobTable, ada: Visitor, phases: list[str | None], buttons: list[str]
) -> None:  # contract: D2
    for phase in phases:
        table.dead(compensation=phase)
    assert re.findall(r"/change\?action=(\w+)", ada.get("/failures").text) == buttons


def test_a_flood_is_not_called_alike_and_hides_no_small_group(
    app: App, table: JobTable, ada: Visitor, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: D2, D8
    monkeypatch.setattr(group_facts, "MAX_COMPARED", 6)
    retrying = {"attempt": 1, "error_category": "failed", "run_at": table.now() + timedelta(days=9_999)}
    for message in (OUTAGE, DECLINED):
        table.dead(job="mixed", error_summary=message)
        table.dead(job="alike", error_summary=OUTAGE)
        table.add(job="retrying", error_summary=message, **retrying)
    table.dead(job="flood", error_summary=OUTAGE)
    table.dead(10, job="flood", error_summary=DECLINED)
    answers = {each.job: each.errors_differ for each in app.jobs.failures(retrying=True)}
    assert answers == {"mixed": True, "alike": False, "retrying": True, "flood": None}
    assert f"may differ. Newest: {DECLINED}" in ada.text("/failures")


def test_each_retried_job_is_grouped_and_compared_once(app: App, table: JobTable) -> None:  # contract: D2
    table.add()
    for attempt in 0, 1:  # Celery's `retry` enqueues a new job, which hasn't used an attempt
        table.add(attempt=attempt, error_category="retried", error_summary=OUTAGE)
    assert [(each.count, each.errors_differ) for each in app.jobs.failures(retrying=True)] == [(2, False)]


def test_errors_can_differ_only_between_schemas(app: App, table: JobTable) -> None:  # contract: D2
    [id] = table.dead(error_summary=OUTAGE, compensation="done")
    acme = app.jobs.failures()
    table.change(id, error_summary=DECLINED, compensation=None)
    [alike] = sum_failures({"acme": acme, "globex": acme})
    [mixed] = sum_failures({"acme": acme, "globex": app.jobs.failures()})
    assert (alike.errors_differ, mixed.errors_differ) == (False, True)
    assert mixed.compensations == {None, "done"}


def die_again(table: JobTable, id: int) -> None:
    """Change a job as if somebody had replayed it, and it had died of another cause."""
    table.change(id, error_summary=OUTAGE, finished_at=table.now())


@pytest.mark.parametrize("action", ["purge", "replay", "compensate"])
def test_a_button_skips_the_jobs_that_have_died_again_since_its_preview(
    table: JobTable, ada: Visitor, monkeypatch: pytest.MonkeyPatch, action: str
) -> None:  # contract: D2
    monkeypatch.setattr("rowlock.web.pages.actions.MAX_CHANGED_JOBS", 2 if action == "purge" else 3)
    first, _, last = table.dead(
        3, error_summary=DECLINED, compensation="outstanding" if action == "compensate" else None
    )
    response = ada.get(f"/change?action={action}&state=dead")
    die_again(table, first)
    die_again(table, last)
    while response.status_code == 200:  # the purge takes two requests
        [form] = [each for each in targets_in("/change", response.text) if "previewed" in dict(each.fields)]
        response = ada.post("/change", **dict(form.fields))
    assert "Skipped 2 jobs that changed in the meantime" in ada.text_after(response)
    assert [row.id for row in table.rows() if row.state == "dead"] == [first, last]


@pytest.mark.parametrize("by_ids", [False, True])
def test_a_command_skips_the_jobs_that_die_again_while_it_asks(
    app: App, table: JobTable, cli: Cli, monkeypatch: pytest.MonkeyPatch, by_ids: bool
) -> None:  # contract: O2
    ids = table.dead(2, error_summary=DECLINED)
    monkeypatch.setattr("rowlock.cli.bulk.require_terminal", lambda _: None)
    monkeypatch.setattr("rowlock.cli.output.confirm", lambda _: die_again(table, ids[0]))
    result = cli("jobs", "purge", *(map(str, ids) if by_ids else ("--state", "dead")))
    assert remaining(app) == ids[:1]
    assert ("has ended since the preview" if by_ids else "Skipped 1 job that changed in the meantime") in result.err
