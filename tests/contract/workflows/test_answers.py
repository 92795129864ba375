"""An operator's signal answers the question that they mean, or nothing (U14, U18)."""

import html
import json
import re
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from threading import Barrier
from typing import Any, Literal

import pytest
from sqlalchemy import create_engine, text

from rowlock import App, Context, Signal
from rowlock.errors import ArgumentError, InvalidState
from rowlock.features.steps import sql
from rowlock.testing import TestApp
from rowlock.types import SentSignal
from support.cli import commands
from support.visitor import Visitor, by_name

consent = Signal[bool]("consent")
allowance = Signal[int | None]("allowance")
TEXT_SIGNALS: dict[str, Signal[Any]] = {
    "text": Signal[str]("text"),
    "optional text": Signal[str | None]("optional text"),
    "choice": Signal[Literal["ship", "hold"]]("choice"),
}
untyped = Signal[Any]("untyped")
only_pages = pytest.mark.databases("sqlite", reason="U18: only the pages differ")


@dataclass
class Expense:
    """A workflow that sleeps for an hour, and then asks a manager and a director."""

    t: TestApp
    id: int
    answers: dict[str, object]
    ada: Visitor

    def start(self) -> None:
        self.t.advance("1h")
        self.t.drain()

    def signal(self, value: str, **options: Any) -> SentSignal:
        return self.t.app.steps.signal(self.id, "consent", value, **options)

    def form(self, label: str) -> dict[str, str]:
        """Return the hidden fields of the form whose button has this label."""
        forms = re.findall("<form.*?</form>", self.ada.get(f"/jobs/{self.id}").text, re.DOTALL)
        [form] = (each for each in forms if f">{label}</button>" in html.unescape(each))
        return {name: html.unescape(value) for name, value in re.findall(r'"hidden" name="(\w+)" value="(.*?)"', form)}

    def submit(self, form: dict[str, str], **typed: str) -> Any:
        return self.ada.post(f"/jobs/{self.id}", **form | typed)

    def refusal(self, form: dict[str, str]) -> str:
        """Submit a stale form, and return the error above the job's page."""
        unread = self.t.app.steps.get(self.id).signals
        response = self.submit(form)
        assert (response.status_code, "<h1>expense</h1>" in response.text) == (409, True)
        assert self.t.app.steps.get(self.id).signals == unread
        return html.unescape(re.findall('role="alert">(.*?)</p>', response.text)[0])


@pytest.fixture
def expense(app_factory: Callable[..., App], database_url: str) -> Iterator[Expense]:
    app = app_factory()
    answers: dict[str, object] = {}

    @app.job(name="expense", max_attempts=1, timeout=30)
    def expense(ctx: Context) -> None:
        ctx.sleep("prepare", "1h")
        answers["manager"] = ctx.wait_signal("manager", consent, timeout="1d")
        answers["director"] = ctx.wait_signal("director", consent, timeout="1d")
        answers["amount"] = ctx.wait_signal("amount", allowance, timeout="1d")

    with TestApp(app, engine=database_url, allow_failures=True) as t:
        id = expense.enqueue().id
        t.drain()
        yield Expense(t, id, answers, Visitor(app.dashboard(authorize=by_name)))


def test_a_signal_for_a_step_answers_no_other(expense: Expense) -> None:  # contract: U14
    with pytest.raises(InvalidState, match="No step waits for it now"):
        expense.signal("true", step="manager")
    expense.start()
    with pytest.raises(InvalidState, match="now waits in step 'manager'"):
        expense.signal("true", step="director")
    with pytest.raises(ArgumentError, match="step"):
        expense.signal("true", step="")
    assert expense.signal("false", step="manager") == SentSignal("answered", "manager")
    with pytest.raises(InvalidState, match="may have its answer already"):  # before a worker has read it
        expense.signal("true", step="manager")
    expense.t.drain()
    with pytest.raises(InvalidState, match="now waits in step 'director'"):
        expense.signal("true", step="manager")
    expense.t.advance("2d")
    with pytest.raises(InvalidState, match="No step waits for it now"):
        expense.signal("true", step="director")
    expense.t.drain()
    assert (expense.answers, len(expense.t.app.audit.list().items)) == ({"manager": False}, 1)


def test_an_accepted_answer_is_in_time_even_if_its_insert_is_late(
    expense: Expense, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: U14
    send = sql.send

    def send_after_the_timeout(*arguments: Any) -> None:
        expense.t.advance("2s")
        send(*arguments)

    expense.start()
    expense.t.advance(timedelta(days=1, seconds=-1))
    with monkeypatch.context() as patch:
        patch.setattr(sql, "send", send_after_the_timeout)
        assert expense.signal("true", step="manager") == SentSignal("answered", "manager")
    expense.t.drain()
    assert expense.answers == {"manager": True}


def test_a_signal_without_a_step_says_what_has_become_of_it(expense: Expense) -> None:  # contract: U14
    assert expense.signal("true") == SentSignal("kept")
    expense.start()
    assert expense.signal("false") == SentSignal("answered", "director")
    assert expense.signal("true") == SentSignal("kept")
    expense.t.drain()
    assert expense.answers == {"manager": True, "director": False}


def test_a_retry_with_the_same_dedupe_is_no_error(expense: Expense) -> None:  # contract: U14
    expense.start()
    for outcome in ("answered", "repeated", "repeated"):
        assert expense.signal("true", step="manager", dedupe="mail 7").outcome == outcome
        expense.t.drain()
    assert (expense.answers, len(expense.t.app.audit.list().items)) == ({"manager": True}, 1)


def test_one_of_several_simultaneous_answers_is_sent(expense: Expense) -> None:  # contract: U14
    expense.start()
    together = Barrier(4)

    def answer(_: int) -> str:
        together.wait(30)
        try:
            return expense.signal("true", step="manager").outcome
        except InvalidState:
            return "refused"

    with ThreadPoolExecutor(4) as threads:
        assert sorted(threads.map(answer, range(4))) == ["answered", "refused", "refused", "refused"]
    expense.t.drain()
    assert expense.answers == {"manager": True}


@pytest.mark.databases("postgresql", "mysql", "mariadb", reason="U14: on SQLite, an old snapshot can't write")
def test_an_old_snapshot_does_not_hide_another_answer(expense: Expense, database_url: str) -> None:  # contract: U14
    expense.start()
    engine = create_engine(database_url, isolation_level="REPEATABLE READ")
    try:
        with engine.begin() as conn:
            conn.execute(text("SELECT count(*) FROM rowlock_signal"))
            expense.signal("false", step="manager")
            with pytest.raises(InvalidState):
                expense.signal("true", step="manager", connection=conn)
        expense.t.drain()
        with engine.begin() as conn:
            assert expense.signal("true", step="director", connection=conn).step == "director"
    finally:
        engine.dispose()
    expense.t.drain()
    assert expense.answers == {"manager": False, "director": True}


def test_the_audit_has_the_step_and_only_a_boolean_value(expense: Expense) -> None:  # contract: U18
    expense.start()
    for label, typed in [
        ("Send consent: no to step “manager”", {}),
        ("Send consent: yes to step “director”", {}),
        ("Send signal to step “amount”", {"value": "4711"}),
    ]:
        assert "answers step" in expense.ada.text_after(expense.submit(expense.form(label), **typed))
        expense.t.drain()
    assert expense.answers == {"manager": False, "director": True, "amount": 4711}
    assert [each.detail for each in expense.t.app.audit.list().items] == [
        {"id": expense.id, "name": "allowance", "step": "amount"},
        {"id": expense.id, "name": "consent", "step": "director", "answer": "yes"},
        {"id": expense.id, "name": "consent", "step": "manager", "answer": "no"},
    ]
    assert "step 'manager'" in expense.ada.text("/audit")


def test_a_stale_button_is_refused(expense: Expense) -> None:  # contract: U18
    in_advance = expense.form("Send consent: yes")
    expense.start()
    for_manager = expense.form("Send consent: yes to step “manager”")
    expense.signal("false")
    expense.t.drain()
    for form in (in_advance, for_manager, {"signal": "consent", "value": "true"}):
        assert expense.refusal(form).endswith("The job now waits in step 'director'.")


def test_a_signal_in_advance_is_sent_once_from_two_pages(expense: Expense) -> None:  # contract: U18
    first, second = (expense.form("Send consent: yes") for _ in range(2))
    assert "kept for the next one" in expense.ada.text_after(expense.submit(first))
    assert "meanwhile" in expense.refusal(second)
    expense.start()
    assert expense.answers == {"manager": True}


@only_pages
def test_the_refusal_says_how_to_answer_after_a_fixed_deadline(
    app_factory: Callable[..., App], database_url: str
) -> None:  # contract: U14
    app = app_factory()
    deadline = datetime.now(UTC) + timedelta(hours=1)

    @app.job(name="offer", max_attempts=1, timeout=30)
    def offer(ctx: Context) -> None:
        ctx.wait_signal("manager", consent, timeout=deadline)

    with TestApp(app, engine=database_url, allow_failures=True) as t:
        id = offer.enqueue().id
        t.drain()
        t.advance("2h")
        t.drain()
        with pytest.raises(InvalidState, match="datetime, run `rowlock jobs signal` without --step, and then replay"):
            app.steps.signal(id, "consent", "true", step="manager")
        app.steps.signal(id, "consent", "true")
        t.jobs.replay(id)
        t.drain()
        assert t.jobs.get(id).state == "succeeded"


def test_an_ended_job_offers_no_answer(expense: Expense) -> None:  # contract: U14, U18
    expense.start()
    forms = [expense.form("Send consent: yes to step “manager”") for _ in range(2)]
    expense.t.jobs.cancel(expense.id)
    assert "Send" not in expense.ada.text(f"/jobs/{expense.id}")
    assert expense.refusal(forms[0]).endswith("is cancelled. Replay it first.")
    with pytest.raises(InvalidState, match="is cancelled"):
        expense.signal("true", step="manager")

    assert expense.signal("false") == SentSignal("kept_for_replay")
    expense.t.jobs.replay(expense.id)
    expense.signal("false")
    expense.t.app.steps.signal(expense.id, "allowance", "null")
    expense.t.drain()
    assert expense.answers == {"manager": False, "director": False, "amount": None}
    assert (
        expense.refusal(forms[1]) == f"Nothing was sent. Job {expense.id} has already succeeded, so it takes no signal."
    )


@only_pages
def test_only_the_awaited_signal_has_an_open_form(expense: Expense) -> None:  # contract: U18
    expense.start()
    page = re.sub(
        "<details(?![^>]* open).*?</details>", "", expense.ada.get(f"/jobs/{expense.id}").text, flags=re.DOTALL
    )
    assert set(re.findall('name="signal" value="(.*?)"', page)) == {"consent"}


@only_pages
@pytest.mark.parametrize(("typed", "why"), [("", "the value is empty"), ("<ten>", "has a value that")])
def test_a_wrong_value_returns_to_its_form(expense: Expense, typed: str, why: str) -> None:  # contract: D2, U18
    expense.signal("true")
    expense.signal("true")
    expense.start()
    response = expense.submit(expense.form("Send signal to step “amount”"), value=typed)
    assert (response.status_code, why in response.text) == (400, True)
    assert f'<input name="value" value="{html.escape(typed)}"' in response.text.partition('id="all-signals"')[0]
    assert not expense.t.app.steps.get(expense.id).signals


@only_pages
def test_a_late_answer_is_not_filled_into_the_next_steps_form(
    app_factory: Callable[..., App], database_url: str
) -> None:  # contract: U18
    app = app_factory()

    @app.job(name="expense", max_attempts=1, timeout=30)
    def ask_twice(ctx: Context) -> None:
        ctx.wait_signal("manager", allowance, timeout="1d")
        ctx.wait_signal("director", allowance, timeout="1d")

    with TestApp(app, engine=database_url) as t:
        expense = Expense(t, ask_twice.enqueue().id, {}, Visitor(app.dashboard(authorize=by_name)))
        t.drain()
        form = expense.form("Send signal to step “manager”")
        app.steps.signal(expense.id, "allowance", "1")
        t.drain()
        page = expense.submit(form, value="471147114711").text
        assert ("Send signal to step “director”" in page, "471147114711" in page) == (True, False)


@only_pages
@pytest.mark.parametrize("way", ["dashboard", "command"])
def test_a_text_signal_takes_plain_text(  # contract: U18
    app_factory: Callable[..., App],
    database_url: str,
    way: str,
    capsys: pytest.CaptureFixture[str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    as_typed = [
        "looks good",
        "42",
        "null",
        "true",
        "[urgent] Jörg",
        '{"a": 1}',
        '"a" or "b"',
        '"open',
        r"C:\new",
        " a ",
    ]
    cases = [("text", each, each) for each in as_typed] + [
        ("text", '"quoted"', "quoted"),
        ("text", '""', ""),
        ("optional text", "42", "42"),
        ("optional text", "null", None),
        ("optional text", '"null"', "null"),
        ("choice", "hold", "hold"),
        ("choice", '"ship"', "ship"),
    ]
    app, received = app_factory(), list[object]()
    monkeypatch.setattr("rowlock.cli.jobs.load_app_for_id", lambda *_: app)

    @app.job(name="expense", max_attempts=1, timeout=30)
    def review(ctx: Context, name: str) -> None:
        received.append(ctx.wait_signal("editor", TEXT_SIGNALS[name], timeout="1d"))

    with TestApp(app, engine=database_url) as t, commands(capsys, tmp_path) as cli:
        ada = Visitor(app.dashboard(authorize=by_name))
        for name, typed, _ in cases:
            expense = Expense(t, review.enqueue(name).id, {}, ada)
            t.drain()
            if way == "dashboard":
                expense.submit(expense.form("Send signal to step “editor”"), value=typed)
            else:
                cli("jobs", "signal", str(expense.id), name, typed)
            t.drain()
    assert received == [value for _, _, value in cases]


@only_pages
def test_other_signals_and_python_need_json(  # contract: U14
    expense: Expense, capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rowlock.cli.jobs.load_app_for_id", lambda *_: expense.t.app)
    send = "jobs", "signal", str(expense.id)
    with commands(capsys, tmp_path) as cli:
        assert "isn't valid JSON" in cli(*send, untyped.name, "{ok: true}").sentence
        assert "isn't valid JSON" in cli(*send, "consent", "yes").sentence
        assert "isn't declared" in cli(*send, "txet", "fine").sentence
        assert "JSON" not in cli(*send, "choice", "sink").sentence
    with pytest.raises(ArgumentError):
        expense.t.app.steps.signal(expense.id, "text", "42")
    assert not expense.t.app.steps.get(expense.id).signals


@pytest.mark.databases("sqlite", reason="U14: only the command differs")
def test_the_command_names_the_step_that_it_answers(  # contract: U14
    expense: Expense, capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rowlock.cli.jobs.load_app_for_id", lambda *_: expense.t.app)
    send = "jobs", "signal", str(expense.id), "consent", "true"
    expense.start()
    with commands(capsys, tmp_path) as cli:
        assert "answers step 'manager'" in cli(*send, "--step", "manager").out
        expense.t.drain()
        assert "now waits in step 'director'" in cli(*send, "--step", "manager").sentence
        assert json.loads(cli(*send, "--json").out) == {
            "id": expense.id,
            "signal": "consent",
            "outcome": "answered",
            "step": "director",
        }
        expense.t.jobs.cancel(expense.id)
        assert "kept for a replay" in cli(*send).out
