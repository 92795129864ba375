"""The command line and the job's page show steps, and hide their values (U14)."""

import asyncio
import enum
import html
import re
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pydantic
import pytest

from rowlock import App, Context, JobGroup, Published, Signal, Snooze
from rowlock.cli.attempt_log import AttemptLog
from rowlock.errors import ArgumentError, InvalidState, NotFound, SignalTimeout
from rowlock.testing import TestApp
from support.cli import commands
from support.visitor import EVE, Visitor, by_name

review = Signal[int]("review")


@pytest.mark.databases("sqlite", reason="U14: test_steps.py runs the same queries on the servers")
def test_steps_are_shown_and_signals_are_sent(
    app_factory: Callable[..., App],
    jobs: JobGroup,
    capsys: pytest.CaptureFixture[str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:  # contract: U14
    @jobs.job(name="part", max_attempts=1, timeout=30)
    def part() -> None: ...

    @jobs.job(name="order", max_attempts=1, timeout=30)
    def order(ctx: Context) -> None:
        ctx.step("charge", str, "secret")
        ctx.child("parts", part.prepare())
        ctx.wait_signal("reviewed", review, timeout="3d")

    app = app_factory(jobs)
    monkeypatch.setattr("rowlock.cli.jobs.load_app_for_id", lambda *_: app)
    with TestApp(app) as t, commands(capsys, tmp_path) as cli:
        id = order.enqueue().id
        t.drain()
        ada, eve = (Visitor(app.dashboard(authorize=by_name), name) for name in ("ada", EVE))
        page = eve.text(f"/jobs/{id}")
        for words in ("It waits in step 'reviewed' for signal 'review'", "charge done", "Children: 1 succeeded"):
            assert words in page
        assert "secret" not in page + ada.text(f"/jobs/{id}") + cli("jobs", "show", str(id)).out
        assert "secret" in ada.text(f"/jobs/{id}?show=arguments")
        assert "secret" in cli("jobs", "show", str(id), "--payload", "--json").out
        assert f"Parent {id}" in eve.text(f"/jobs/{id + 1}")
        assert "part" not in cli("jobs", "list", "--waiting").out
        listed = eve.text("/jobs?waiting=yes")
        assert f"/jobs/{id}" in ada.get("/jobs?waiting=yes").text
        assert ("order" in listed, f"/jobs/{id + 1}" in ada.get("/jobs?waiting=yes").text) == (True, False)
        assert "Waiting in a step yes" in ada.text("/change?action=cancel&state=pending&waiting=yes")
        assert ada.get("/jobs?waiting=no").status_code == 400

        assert "did you mean review?" in cli("jobs", "signal", str(id), "reveiw", "7").sentence
        assert "doesn't fit" in cli("jobs", "signal", str(id), "review", '"7"').sentence
        cli("jobs", "signal", str(id), "review", "7")
        assert "Unread signals review" in eve.text(f"/jobs/{id}")
        t.drain()
        assert t.steps(id)["reviewed"].value == "7"


@pytest.mark.databases("sqlite", reason="U18: test_long_workflows.py runs the same queries on the servers")
def test_the_page_of_a_job_shows_its_state_and_sends_a_signal(
    app_factory: Callable[..., App],
    jobs: JobGroup,
    capsys: pytest.CaptureFixture[str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:  # contract: U17, U18
    @jobs.job(name="order", max_attempts=1, timeout=30)
    def order(ctx: Context) -> None:
        if ctx.run_number == 1:
            ctx.publish("reserved", Published[str]("stage"), "secret")
            ctx.continue_as_new()
        with suppress(SignalTimeout):
            ctx.wait_signal("reminder", review, timeout=0)
        parts = ctx.wait_signal("reviewed", review, timeout="3d")
        ctx.sleep("rest", "1d")
        ctx.step("divide", divmod, 1, parts)

    app = app_factory(jobs)
    monkeypatch.setattr("rowlock.cli.jobs.load_app_for_id", lambda *_: app)
    with TestApp(app, allow_failures=True) as t, commands(capsys, tmp_path) as cli:
        id = order.enqueue().id
        path = f"/jobs/{id}"
        t.drain()
        ada, eve = (Visitor(app.dashboard(authorize=by_name), name) for name in ("ada", EVE))
        page = ada.text(path)
        for words in ("reminder timed out", "Published values stage", "Run 2", "Send signal"):
            assert words in page
        assert '<span class="bad"' not in ada.get(path).text
        assert "Run now" not in page
        assert "secret" not in page + eve.text(path) + cli("jobs", "show", str(id)).out
        assert "secret" in ada.text(f"{path}?show=arguments")
        assert "secret" in cli("jobs", "show", str(id), "--payload").out

        assert "Send signal" not in eve.text(path)
        assert eve.post(path, signal="review", value="0").status_code == 403
        form = {"signal": "review", "wait": re.findall('name="wait" value="(.*?)"', ada.get(path).text)[0]}
        assert ada.post(path, value="none", **form).status_code == 400
        assert "was sent" in ada.text_after(ada.post(path, value="0", once="form 1", **form))
        assert ada.post(path, value="0", once="form 1", **form).status_code == 409
        assert [(each.by, each.detail) for each in app.audit.list(action="signal").items] == [
            ("ada", {"id": id, "name": "review", "step": "reviewed"})
        ]
        t.drain()
        assert "Run now" in ada.text(path)
        t.jobs.run_now(id)
        t.drain()
        assert "divide failed" in eve.text(path)
        assert "it stopped in step 'divide'" in cli("jobs", "show", str(id)).out


@pytest.mark.parametrize("is_async", [False, True])
def test_a_reader_waits_until_a_published_value_meets_its_condition(
    app_factory: Callable[..., App], jobs: JobGroup, is_async: bool
) -> None:  # contract: U17
    stage, seen = Published[str]("stage"), []

    @jobs.job(name="order", max_attempts=1, timeout=30)
    def order(ctx: Context) -> None:
        ctx.publish("opened", stage, "open")
        ctx.wait_signal("reviewed", review, timeout="3d")
        ctx.publish("paid", stage, "paid")

    def is_paid(value: str) -> bool:
        if not seen:  # only now, so that the reader must poll again
            order.signal(review, 1, id=id)
        seen.append(value)
        return value == "paid"

    async def aread(**options: Any) -> str | None:
        try:
            return await order.apublished(stage, id=id, **options)
        finally:
            await app.aclose()

    def read(**options: Any) -> str | None:
        return asyncio.run(aread(**options)) if is_async else order.published(stage, id=id, **options)

    app = app_factory(jobs)
    id = order.enqueue().id
    with app.worker_thread():
        assert order.published(stage, id=id, timeout=60) == "open"
        assert order.published(stage, id=id, until="paid".__eq__, timeout=0.05) is None
        found = order.published(stage, id=id, until=is_paid, timeout=60)
    assert (seen[0], found, read(until="paid".__eq__)) == ("open", "paid", "paid")
    assert read(until="shipped".__eq__, timeout="1h") is None  # the job has ended
    with pytest.raises(ArgumentError):
        read(until=aread)


@pytest.mark.sql
@pytest.mark.parametrize("way", ["python", "command", "page"])
def test_a_signal_that_doesnt_fit_is_discarded_alone(
    app_factory: Callable[..., App],
    jobs: JobGroup,
    capsys: pytest.CaptureFixture[str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    way: str,
) -> None:  # contract: U15
    booked = []

    @jobs.job(name="account", max_attempts=3, timeout=30)
    def account(ctx: Context) -> None:
        for unread in app.steps.get(ctx.id).signals:
            with pytest.raises(InvalidState):
                app.steps.discard_signal(ctx.id, unread.id)
        ctx.step("book", booked.append, ctx.wait_signal("next", review, timeout="30d"))
        ctx.continue_as_new()

    app = app_factory(jobs)
    monkeypatch.setattr("rowlock.cli.jobs.load_app_for_id", lambda *_: app)
    with (
        TestApp(app, engine=app.databases["default"].engine(), allow_failures=True) as t,
        commands(capsys, tmp_path) as cli,
    ):
        id, other = account.enqueue().id, account.enqueue().id
        for signal, value in [(review, 1), (Signal[str]("review"), "2.00"), (review, 3), (review, 4)]:
            account.signal(signal, value, id=id)
        taken, bad, *_ = (each.id for each in app.steps.get(id).signals)
        t.drain()
        assert f"jobs discard-signal {id} {bad}" in t.jobs.get(id).error_summary
        for wrong in [(id, taken), (other, bad), (id + 9, bad)]:
            with pytest.raises(NotFound):
                app.steps.discard_signal(*wrong)

        if way == "python":
            app.steps.discard_signal(id, bad, by="ada")
        elif way == "command":
            cli("jobs", "discard-signal", str(id), str(bad), "--by", "ada")
        else:
            ada, eve = (Visitor(app.dashboard(authorize=by_name), name) for name in ("ada", EVE))
            assert f'name="discard" value="{bad}"' in ada.get(f"/jobs/{id}").text
            assert "Discard" not in eve.text(f"/jobs/{id}")
            assert eve.post(f"/jobs/{id}", discard=str(bad)).status_code == 403
            ada.post(f"/jobs/{id}", discard=str(bad))
        t.jobs.replay(id)
        t.drain()
        assert booked == [1, 3, 4]
        assert [(each.by, each.detail) for each in app.audit.list(action="discard_signal").items] == [
            ("ada", {"id": id, "name": "review", "signal_id": bad})
        ]


@pytest.mark.sql
def test_a_job_that_waits_is_called_waiting_everywhere(
    app_factory: Callable[..., App],
    jobs: JobGroup,
    capsys: pytest.CaptureFixture[str],
    caplog: pytest.LogCaptureFixture,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:  # contract: U7, O1
    @jobs.job(name="order", max_attempts=2, timeout=30)
    def order(ctx: Context, how: str) -> None:
        if how == "signal":
            ctx.wait_signal("reviewed", review, timeout="3d")
        elif how == "sleep":
            ctx.sleep("rest", "1d")
        elif how == "children":
            ctx.child("parts", order.using(delay="1d").prepare("later"))
        raise Snooze("1d")

    app = app_factory(jobs)
    app.on("settled")(AttemptLog())
    caplog.set_level("INFO", "rowlock")
    monkeypatch.setattr("rowlock.cli.jobs.load_app_for_id", lambda *_: app)
    monkeypatch.setattr("rowlock.cli.schemas.load_app", lambda *_: app)
    waits = {
        "signal": "signal 'review'",
        "sleep": "the end of sleep 'rest'",
        "children": "the children of step 'parts'",
    }
    with TestApp(app, engine=app.databases["default"].engine()) as t, commands(capsys, tmp_path) as cli:
        ids = {order.enqueue(how).id: waits.get(how) for how in (*waits, "snooze")}
        t.drain()
        logged, ada = caplog.text, Visitor(app.dashboard(authorize=by_name), "ada")
        assert logged.count("snoozed") == 1
        for what in waits.values():
            for said in (logged, cli("jobs", "list").out, ada.text("/jobs"), ada.text("/jobs?state=waiting")):
                assert f"waiting for {what}" in said
        assert {each.id: each.waits_for for each in t.jobs.list(state="waiting").items} | {max(ids): None} == ids
        assert [each.waits_for for each in t.jobs.list(state="scheduled").items] == [None, None]
        assert [(each.due, each.waiting, each.scheduled) for each in app.status().databases] == [(0, 3, 2)]
        assert "Waiting 3 Scheduled 2" in ada.text("/jobs")
        assert "Waiting 3 Scheduled 2" in ada.text("/jobs?job=order&state=waiting")
        assert f"job {min(ids)} is waiting" in cli("jobs", "explain", str(min(ids))).out

        t.advance(days=2)
        assert [(each.due, each.waiting, each.scheduled) for each in app.status().databases] == [(3, 2, 0)]
        assert t.jobs.cancel(state="waiting").count == 2


class Reason(enum.Enum):
    TOO_DEAR = "too dear"


@dataclass
class Decision:
    ok: bool
    reason: Reason | None = None


class Webhook(pydantic.BaseModel, extra="allow"):
    kind: str = pydantic.Field(alias="type")


@pytest.mark.databases("sqlite", reason="U18: the page's queries are tested above")
def test_the_page_of_a_waiting_job_has_bars_and_explains_its_forms(
    app_factory: Callable[..., App], jobs: JobGroup
) -> None:  # contract: U18
    decided, _others = Signal[Decision]("decided"), (Signal[Webhook]("hook"), Signal[None]("ping"), Signal[App]("bad"))

    @jobs.job(name="order", max_attempts=1, timeout=30)
    def order(ctx: Context) -> None:
        ctx.sleep("rest", "1h")
        ctx.step("charge", str)
        ctx.wait_signal("decision", decided, timeout="3d")

    app = app_factory(jobs)
    with TestApp(app) as t:
        path = f"/jobs/{order.enqueue().id}"
        for hours in (1, 3):
            t.drain()
            t.advance(hours=hours)
        ada = Visitor(app.dashboard(authorize=by_name), "ada")
        page = html.unescape(ada.get(path).text)
        bars = [tuple(map(float, each)) for each in re.findall(r'<rect x="([0-9.]+)%" width="([0-9.]+)%"', page)]
        assert bars == [(0, 25), (25, 0.8), (25, 75)]
        assert 'Type: {"ok": bool, "reason": "too dear" | None}' in ada.text(path)
        assert all(each in page for each in ('<code>{"type": str, …}</code>', ">Send ping</button>"))

        [wait] = re.findall(r'value="hook">\s*<input type="hidden" name="wait" value="(\w+)"', page)
        refused = ada.post(path, signal="hook", wait=wait, value='{"type": 7}', once="form 1")
        page = html.unescape(refused.text)
        assert (refused.status_code, app.audit.list(action="signal").items) == (400, [])
        for words in ("Webhook.type", 'name="value" value="{"type": 7}"', 'id="all-signals" hx-morph-skip open'):
            assert words in page
        assert "form 1" not in page  # or the corrected form would be ignored

        assert "Change time" not in ada.text(path)
        assert ("Run at" in ada.text(f"{path}/update"), "Priority" in ada.text(f"{path}/update")) == (False, True)
        later = order.using(delay="1d").enqueue().id
        assert ada.post(f"/jobs/{later}/update", run_at="0001-01-01T00:00").status_code == 400
        assert t.jobs.get(later).run_at > t.now
