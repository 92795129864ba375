"""The Workflows page counts unfinished jobs by step, and each count leads to exactly its jobs (D7)."""

import asyncio
import html
import re
from collections.abc import Callable
from typing import Any
from urllib.parse import parse_qsl

import pytest

from rowlock import Access, App, Backoff, Context, Dead, JobGroup, Signal, Snooze
from rowlock.errors import ArgumentError
from rowlock.testing import TestApp
from support.tenants import Shop
from support.visitor import EVE, Visitor, by_name

go = Signal[int]("go on")
Rows = dict[tuple[str, str], list[int]]


def rows_of(visitor: Visitor) -> Rows:
    """Return the jobs behind each count by state and step, after checking the count and the oldest job."""
    rows: Rows = {}
    page = html.unescape(visitor.get("/workflows").text)
    for query, count, oldest in re.findall(r'"/jobs\?([^"]*)">(\d+)<.*?/jobs/(\d+)"', page, re.DOTALL):
        ids = sorted(map(int, re.findall(r'id="record-[^"]*?(\d+)"', visitor.get(f"/jobs?{query}").text)))
        assert (len(ids), ids[0]) == (int(count), int(oldest)), query
        filter = dict(parse_qsl(query))
        rows[filter["state"], filter["step"]] = ids
    return rows


@pytest.mark.sql
@pytest.mark.rest
def test_each_count_leads_to_its_jobs(app_factory: Callable[..., App], jobs: JobGroup) -> None:  # contract: D7
    seen: list[Rows] = []

    @jobs.job(name="part", max_attempts=1, timeout=30)
    def part(how: str) -> None:
        if how in {"parent", "compensating"}:
            raise Snooze("1h")
        assert how != "refund fails"

    def ship(how: str) -> None:
        errors = {"retries": OSError(), "bug": KeyError(), "snoozes": Snooze("1h")}
        raise errors.get(how, Dead("no carrier"))

    @jobs.job(name="order", max_attempts=2, timeout=30, retry_on=OSError, backoff=Backoff(600, 600))
    def order(ctx: Context, how: str) -> None:
        ctx.add_compensation("refund", part.prepare(how))
        assert how != "early bug"
        ctx.step("charge", str)
        if how == "looks":
            seen.append(rows_of(eve))
        elif how == "waits":
            ctx.wait_signal("ok", go, timeout="1d")
        elif how == "parent":
            ctx.child("parts", part.prepare(how))
        elif how == "past the point":
            ctx.point_of_no_return()
            raise KeyError
        else:
            ctx.step("ship", ship, how)

    @jobs.job(name="nap", max_attempts=1, timeout=30)
    def nap(ctx: Context, name: str) -> None:
        ctx.sleep(name, "1d")

    app = app_factory(jobs)
    with TestApp(app, engine=app.databases["default"].engine(), allow_failures=True) as t:
        eve = Visitor(app.dashboard(authorize=by_name), EVE)
        assert "No workflow" in eve.text("/workflows")
        looks = order.enqueue("looks").id
        t.drain()
        assert seen == [{("running", "charge"): [looks]}]

        expected = {
            ("dead", "None"): [order.enqueue("early bug").id],
            ("dead", "charge"): [order.enqueue("past the point").id],
            ("dead", "refund"): [order.enqueue("refund fails").id],
            ("dead", "ship"): [order.enqueue("bug").id],
            ("waiting", "refund"): [order.enqueue("compensating").id],
            ("waiting", "ok"): [order.enqueue("waits").id for _ in range(2)],
            ("waiting", "parts"): [order.enqueue("parent").id],
            ("retrying", "ship"): [order.enqueue("retries").id],
            ("scheduled", "ship"): [order.enqueue("snoozes").id],
            **{("waiting", name): [nap.enqueue(name).id] for name in ("a", "A", "a ", "é :x %s'&")},
        }
        _, cancelled, due = order.enqueue("compensated"), nap.enqueue("a").id, nap.enqueue("a").id
        t.drain()
        t.jobs.cancel(cancelled)
        t.jobs.run_now(due)
        assert rows_of(eve) == expected | {("due", "a"): [due]}
        labels = re.findall("needs a person|compensating|for a signal", eve.text("/workflows"))
        assert labels == [*4 * ["needs a person"], "compensating", "for a signal"]

        t.jobs.replay(job="order", state="dead", step="ship", compensation="outstanding")
        assert rows_of(eve)["due", "ship"] == expected["dead", "ship"]
        with pytest.raises(ArgumentError):
            t.jobs.list(compensation="owed")


def test_schemas_are_summed_as_far_as_the_user_may_see_them(monkeypatch: pytest.MonkeyPatch) -> None:  # contract: D7
    monkeypatch.setattr("rowlock.web.pages.workflows.PAGE_SIZE", 1)
    app = Shop(["acme", "globex"]).app

    @app.job(name="nap")
    def nap(ctx: Context, name: str) -> None:
        ctx.sleep(name, "1d")

    with TestApp(app) as t:
        for schema, name in [("globex", "rest"), ("acme", "rest"), ("globex", "doze")]:
            nap.using(schema=schema).enqueue(name)
            t.advance("1m")
        t.drain()
        ada = Visitor(app.dashboard(authorize=by_name))
        assert rows_of(ada) == {("waiting", "rest"): [1, 1]}
        assert "/in/default.globex/jobs/1" in ada.get("/workflows").text
        assert "2 of 3 jobs" in ada.text("/workflows")
        eve = Visitor(app.dashboard(authorize=lambda _: Access(EVE, schemas=["acme"])))
        assert rows_of(eve) == {("waiting", "rest"): [1]}

        for schema, name in [*2 * [("globex", "doze")], *3 * [("acme", "rest")]]:
            nap.using(schema=schema).enqueue(name)
        t.drain()
        assert ">4+<" in ada.get("/workflows").text  # globex has left out its job at "rest"
        assert "4 of 8 jobs" in ada.text("/workflows")


@pytest.mark.databases("sqlite", reason="U18: only the template differs")
def test_the_attempts_agree_with_their_list_after_a_replay(app_factory: Callable[..., App], jobs: JobGroup) -> None:
    @jobs.job(name="fails", max_attempts=1, timeout=30)
    def fails() -> None:
        raise KeyError

    with TestApp(app := app_factory(jobs), engine=app.databases["default"].engine(), allow_failures=True) as t:
        id, ada = fails.enqueue().id, Visitor(app.dashboard(authorize=by_name))
        t.drain()
        assert "Attempts 1 of 1 Time" in ada.text(f"/jobs/{id}")
        t.jobs.replay(id)
        assert "Attempts 0 of 1, plus 1 not counted" in ada.text(f"/jobs/{id}")


def form_of(visitor: Visitor, id: int) -> dict[str, str]:
    """Return the hidden fields of the form that answers a job's wait."""
    [form, *_] = (each for each in visitor.get(f"/jobs/{id}").text.split("<form") if 'name="wait"' in each)
    return dict(re.findall(r'type="hidden" name="(step|wait)" value="([^"]*)"', form.partition("</form")[0]))


@pytest.mark.parametrize(("signal", "value"), [(Signal[bool]("pay"), "true"), (go, "1")], ids=["button", "field"])
@pytest.mark.parametrize("continues", [False, True])
def test_a_stale_page_does_not_answer_the_next_wait(  # contract: U18
    app_factory: Callable[..., App], jobs: JobGroup, signal: Signal[Any], value: str, continues: bool
) -> None:
    paid: list[int] = []

    @jobs.job(name="bills", max_attempts=1, timeout=30)
    def bills(ctx: Context) -> None:
        for number in range(9):
            ctx.wait_signal(f"approve:{number}", signal, timeout="1d")
            ctx.step(f"pay:{number}", paid.append, number)
            if continues:
                ctx.continue_as_new()

    with TestApp(app := app_factory(jobs), engine=app.databases["default"].engine()) as t:
        id, ada = bills.enqueue().id, Visitor(app.dashboard(authorize=by_name))

        def send(form: dict[str, str]) -> int:
            return ada.post(f"/jobs/{id}", signal=signal.name, value=value, **form).status_code

        t.drain()
        first = form_of(ada, id)
        assert (send(first), send(first)) == (303, 409)
        t.drain()
        assert send(first) == 409

        second = form_of(ada, id)
        assert send(second) == 303
        t.drain()
        third = form_of(ada, id)
        t.advance("2d")
        assert (send(third), len(paid)) == (409, 2)


@pytest.mark.databases("sqlite", reason="U18: only the template differs")
def test_a_name_with_two_types_gets_no_button(app_factory: Callable[..., App], jobs: JobGroup) -> None:
    answers = Signal[bool]("twin"), Signal[None]("twin")

    @jobs.job(name="asks", max_attempts=1, timeout=30)
    def asks(ctx: Context) -> None:
        ctx.wait_signal("answer", answers[0], timeout="1d")

    with TestApp(app := app_factory(jobs), engine=app.databases["default"].engine()) as t:
        id = asks.enqueue().id
        t.drain()
        page = Visitor(app.dashboard(authorize=by_name)).text(f"/jobs/{id}")
        assert ("Send twin" in page, "Type: bool or null" in page) == (False, True)


def test_a_dead_saga_counts_as_an_unfinished_child(app_factory: Callable[..., App], jobs: JobGroup) -> None:
    # contract: U18
    @jobs.job(name="part", max_attempts=1, timeout=30)
    def part(ctx: Context, is_saga: bool) -> None:
        if is_saga:
            ctx.add_compensation("undo", part.prepare(False))
        raise KeyError

    @jobs.job(name="parent", max_attempts=1, timeout=30)
    def parent(ctx: Context) -> None:
        ctx.children("parts", [part.prepare(True), part.prepare(False)])

    with TestApp(app := app_factory(jobs), engine=app.databases["default"].engine(), allow_failures=True) as t:
        id = parent.enqueue().id
        t.drain()
        assert t.jobs.explain(id).facts["unfinished"] == 1
        assert "Run now" not in Visitor(app.dashboard(authorize=by_name)).text(f"/jobs/{id}")


def test_a_dead_sagas_problem_links_to_its_job(app_factory: Callable[..., App], jobs: JobGroup, ping: Any) -> None:
    # contract: U18
    @jobs.job(name="order", max_attempts=1, timeout=30)
    def order(ctx: Context) -> None:
        ctx.add_compensation("undo", ping.prepare())
        raise KeyError

    with TestApp(app := app_factory(jobs), engine=app.databases["default"].engine(), allow_failures=True) as t:
        id = order.enqueue().id
        t.drain()
        assert f'<a class="why dead" href="/jobs/{id}">' in Visitor(app.dashboard(authorize=by_name)).get("/").text


def test_parallel_steps_count_at_the_unfinished_one(app_factory: Callable[..., App], jobs: JobGroup) -> None:
    # contract: D7
    @jobs.job(name="order", max_attempts=1, timeout=30)
    async def order(ctx: Context) -> None:
        begun, mailed = asyncio.Event(), asyncio.Event()

        async def label() -> None:
            begun.set()
            await mailed.wait()
            raise OSError

        async def mail() -> None:
            await begun.wait()
            t.advance(1)
            await ctx.astep("mail", asyncio.sleep, 0)
            mailed.set()

        await asyncio.gather(ctx.astep("label", label), mail())

    with TestApp(app := app_factory(jobs), engine=app.databases["default"].engine(), allow_failures=True) as t:
        id = order.enqueue().id
        t.drain()
        assert t.steps(id)["mail"].status == "done"
        assert rows_of(Visitor(app.dashboard(authorize=by_name))) == {("dead", "label"): [id]}


def test_workflows_that_need_a_person_come_first() -> None:  # contract: D7
    app = Shop([]).app

    def nap(ctx: Context, fails: bool) -> None:
        ctx.step("begin", str)
        assert not fails
        ctx.sleep("nap", "1d")

    jobs = {name: app.job(name=name)(nap) for name in ("archive", "order", "mail")}
    with TestApp(app, allow_failures=True) as t:
        for name, job in jobs.items():
            job.enqueue(name == "order")
        t.drain()
        page = Visitor(app.dashboard(authorize=by_name)).get("/workflows").text
    assert re.findall("<h2>(.*)</h2>", page) == ["order", "archive", "mail"]
