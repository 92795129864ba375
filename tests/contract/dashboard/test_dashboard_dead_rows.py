"""The dashboard lists, replays and purges the dead rows of queue tables (Q16)."""

import html
import re
from typing import Any
from urllib.parse import urlencode

import pytest
import sqlalchemy as sa

from rowlock.web.pages import dead_rows
from support.dead_rows import PLACES, Mail, audited, without_a_key
from support.live import Live
from support.queue_tables import Queue
from support.visitor import ADA, EVE, Visitor, by_name

only_pages = pytest.mark.databases("sqlite", reason="Q16: only the pages differ")


@pytest.fixture
def ada(live: Live) -> Visitor:
    return Visitor(live.app.dashboard(authorize=by_name))


def link(visitor: Visitor, path: str, label: str) -> str:
    [target] = re.findall(rf'href="([^"]+)"[^>]*>{label}', visitor.get(path).text)
    return html.unescape(target)


def form_of(visitor: Visitor, preview: str) -> dict[str, Any]:
    """Return the arguments with which `Visitor.post` submits a preview's form."""
    page = visitor.get(preview).text
    action, form = re.findall(r'<form method="post" action="([^"]+)">(.*?)</form>', page, re.DOTALL)[-1]
    return {"path": html.unescape(action), **dict(re.findall(r'name="(\w+)" value="([^"]*)"', form))}


@pytest.mark.sql
@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize(("verb", "done"), [("Replay", "replayed"), ("Purge", "purged")])
def test_a_button_changes_only_the_previewed_rows_that_are_still_dead(
    live: Live, ada: Visitor, place: str, verb: str, done: str
) -> None:  # contract: Q16, O6
    mail = Mail(live, "lease", place)
    first, *_ = mail.add_dead("repaired since", "a", "b")
    rows = link(ada, "/failures", "Show<")
    assert link(ada, "/queues", "3 dead") == rows
    preview = link(ada, rows, f"{verb} all")
    assert link(ada, "/failures", f"{verb} all") == preview
    assert f"{verb} 3 dead rows?" in ada.text(preview)
    form = form_of(ada, preview)
    mail.queues.replay(mail.name, ids=[first])
    mail.add_dead("died since")

    assert f"2 rows {done}. Left out: 1 row that is gone or no longer dead." in ada.text_after(ada.post(**form))
    assert ada.post(**form).status_code == 409
    assert mail.dead() == ["died since"]
    assert ("a" in mail.bodies()) == (verb == "Replay")
    assert audited(live)[-1][:3] == (verb.lower(), 2, ADA)
    assert f"2 dead rows of queue {mail.name!r} in table {mail.dead_table.name!r}" in ada.text("/audit")


@only_pages
def test_rows_with_any_text_are_listed_in_pages_and_chosen_one_by_one(
    live: Live, ada: Visitor, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: Q16
    monkeypatch.setattr(dead_rows, "PAGE_SIZE", 1)
    mail = Mail(live, "lease", "status", id_type=sa.String(20))
    odd = ' "><b>&id=z '
    mail.add_dead("<i>odd</i>", id=odd)
    mail.add_dead("plain", id="z")
    page = ada.get("/rows?queue=mail").text
    assert not re.search("<b>|<i>odd|plain", page)
    assert "z plain" in ada.text(link(ada, "/rows?queue=mail", "Next"))
    [chosen] = re.findall(r'name="id" value="([^"]*)"', page)
    query = urlencode({"queue": "mail", "chosen": "yes", "action": "purge", "id": html.unescape(chosen)})
    assert "1 row purged." in ada.text_after(ada.post(**form_of(ada, f"/rows/change?{query}")))
    assert mail.dead() == ["plain"]


@only_pages
def test_a_change_returns_to_its_page_of_the_list(live: Live, ada: Visitor, monkeypatch: pytest.MonkeyPatch) -> None:
    # contract: Q16, Q17
    monkeypatch.setattr(dead_rows, "PAGE_SIZE", 1)
    mail = Mail(live, "lease", "status", "error")
    mail.add_dead("first", "second", error="failed: <b>")
    mail.add_dead("other", error="timed_out")
    mail.add_dead("third", error="failed: <b>")
    assert "4 in table mail" in ada.text("/rows?queue=mail")
    second_page = ada.get(link(ada, "/rows?queue=mail&error=failed", "Next")).text
    assert "failed: &lt;b&gt;" in second_page
    form = second_page.partition('id="chosen"')[2].partition("<button")[0]
    fields = dict(re.findall(r'name="(\w+)" value="([^"]*)"', form))
    after = ada.text_after(ada.post(**form_of(ada, f"/rows/change?action=purge&{urlencode(fields)}")))
    assert "2 in table mail" in after
    assert re.findall("first|second|other|third", after) == ["third"]

    ada.post(**form_of(ada, link(ada, "/rows?queue=mail&error=failed", "Purge all matching")))
    assert mail.dead() == ["other"]


@only_pages
def test_whole_payloads_and_errors_need_the_right_to_see_payloads(live: Live, ada: Visitor) -> None:
    # contract: Q16, Q17
    long = "x" * 5_000 + "end"
    Mail(live, "lease", "status", "error").add_dead(long, error="rejected: secret")
    eve = Visitor(live.app.dashboard(authorize=by_name), EVE)
    [link] = re.findall(r'href="([^"]*)">Show all', ada.get("/rows?queue=mail").text)
    whole = html.unescape(link).partition("#")[0]
    assert "x" * 201 not in ada.text("/rows?queue=mail")
    assert long in ada.text(whole)
    assert "xxxxxxxxxx" not in eve.get(whole).text
    assert not re.search("xxxxxxxxxx|secret", eve.get("/rows?queue=mail").text)
    assert eve.get("/rows?queue=mail&error=sec").status_code == 403


@only_pages
def test_a_preview_names_the_tables_and_says_when_it_is_cut(
    live: Live, ada: Visitor, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: Q16
    monkeypatch.setattr(dead_rows, "MAX_CHANGED_ROWS", 2)
    mail = Mail(live, "lease", "status")
    kept, cascaded, *_ = mail.add_dead("kept", "a", "b", "later")
    mail.child("invoice", None, kept)
    mail.child("attachment", "CASCADE", cascaded)
    preview = "/rows/change?queue=mail&action=purge"
    text = ada.text(preview)
    for words in ("Purge the first 2 dead rows?", "your table 'mail'", "in 'attachment'", "1 row that table 'invoice'"):
        assert words in text
    ada.post(**form_of(ada, preview))
    assert mail.dead() == ["kept", "later"]


@only_pages
def test_a_reader_gets_neither_payloads_nor_buttons(live: Live, ada: Visitor) -> None:  # contract: Q16
    mail = Mail(live, "lease", "status")
    [id_] = mail.add_dead("secret")
    eve = Visitor(live.app.dashboard(authorize=by_name), EVE)
    assert "secret" in ada.text("/rows?queue=mail")
    assert str(id_) in eve.text("/rows?queue=mail")
    assert not re.search("secret|Purge|Replay", eve.text("/rows?queue=mail") + eve.text("/failures"))
    preview = "/rows/change?queue=mail&action=purge"
    form = form_of(ada, preview)
    del form["token"]
    assert (eve.get(preview).status_code, eve.post(**form).status_code) == (403, 403)
    assert mail.dead() == ["secret"]


@only_pages
@pytest.mark.parametrize(
    ("query", "error"),
    [("chosen=yes", "No rows are selected"), ("id=", "A row's id"), ("ids=7001", "no parameter 'ids'")],
)
def test_a_wrong_choice_returns_to_the_list(live: Live, ada: Visitor, query: str, error: str) -> None:
    # contract: Q16
    Mail(live, "lease", "status").add_dead("a")
    response = ada.get(f"/rows/change?queue=mail&action=purge&{query}")
    assert response.status_code == 400
    assert error in html.unescape(response.text)
    assert "Dead rows of mail" in response.text


@only_pages
def test_a_form_without_its_rows_changes_nothing(live: Live, ada: Visitor) -> None:  # contract: Q16
    mail = Mail(live, "lease", "status")
    mail.add_dead("a")
    assert ada.get("/rows?queue=other").status_code == 404
    for fields in ({}, {"previewed": ""}, {"previewed": "abcd"}):
        assert ada.post("/rows?queue=mail", action="purge", **fields).status_code == 400
    assert mail.dead() == ["a"]


@only_pages
def test_a_purge_leaves_out_an_id_that_died_again_after_the_preview(live: Live, ada: Visitor) -> None:  # contract: Q16
    mail, letters = without_a_key(live)
    mail.add("spam", table=letters, id=1)
    form = form_of(ada, "/rows/change?queue=mail&action=purge")
    mail.add("invoice", table=letters, id=1)
    assert "0 rows purged. Left out: 2 rows with an id that died more than once." in ada.text_after(ada.post(**form))
    both = "/rows/change?queue=mail&action=purge&chosen=yes&id=1&id=1"
    assert "2 rows purged." in ada.text_after(ada.post(**form_of(ada, both)))


@only_pages
def test_a_shared_dead_letter_has_a_warning_and_no_buttons_for_all_rows(live: Live, ada: Visitor) -> None:
    # contract: Q16
    mail = Mail(live, "lease", "table")
    sms = Queue(live, "lease", "attempt", "run_at", name="sms")

    @sms.subscribe(max_attempts=1, dead_letter=mail.dead_table)
    def send_sms() -> None: ...

    id_, _ = mail.add_dead("an sms", "another")
    preview = ada.text(f"/rows/change?queue=mail&action=replay&chosen=yes&id={id_}")
    for text in (ada.text("/rows?queue=mail"), preview):
        assert "may have died in 'sms'" in text
    assert "The handler of 'mail' runs them, wherever they came from." in preview
    assert "back to" not in preview
    for path in ("/failures", "/rows?queue=mail"):
        assert 'href="/rows/change' not in ada.get(path).text
