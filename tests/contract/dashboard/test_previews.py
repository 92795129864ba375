"""A preview names the other jobs that its change reaches, in the dashboard, the commands and Python (O2, D2)."""

import asyncio
import io
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from rowlock import App, Context, Dead, JobGroup
from rowlock.testing import TestApp
from support.cli import Result, commands
from support.crawler import targets_in
from support.jobtable import JobTable
from support.live import Live
from support.visitor import Visitor, by_name
from support.waiting import wait_until_async

Cli = Callable[..., Result]


class Shop:
    """`order` waits for `parcels` children, which each wait for two that are due tomorrow."""

    def __init__(self, jobs: JobGroup) -> None:
        self.runs = Counter[str]()
        job = jobs.job(max_attempts=1, timeout=60)

        @jobs.job(name="label", max_attempts=1, timeout=60)
        def label() -> None: ...

        @jobs.job(name="parcel", max_attempts=1, timeout=60)
        def parcel(ctx: Context) -> None:
            ctx.children("labels", [label.using(delay="1d").prepare() for _ in range(2)])

        @jobs.job(name="order", max_attempts=1, timeout=60)
        def order(ctx: Context, parcels: int) -> None:
            ctx.children("parcels", [parcel.prepare() for _ in range(parcels)])

        @jobs.job(name="pay", max_attempts=1, timeout=60)
        def pay(person: int) -> Dead | None:
            self.runs["pay"] += 1
            return Dead("declined") if person < 7 else None

        @jobs.job(name="payroll", max_attempts=1, timeout=60)
        def payroll(ctx: Context) -> None:
            ctx.children("pay", [pay.prepare(person) for person in range(9)])

        @job
        def refund() -> None: ...

        @jobs.job(name="saga", max_attempts=1, timeout=60)
        def saga(ctx: Context) -> None:
            ctx.add_compensation("refund", refund.prepare())
            ctx.children("parcels", [parcel.prepare()])

        self.order, self.payroll, self.saga, self.label = order, payroll, saga, label


@pytest.fixture
def cli_of(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Callable[[App], Cli]]:
    def cli_of(app: App) -> Cli:
        monkeypatch.setattr("rowlock.cli.schemas.load_app", lambda *_: app)
        monkeypatch.setattr(app, "close", lambda: None)
        return run

    with commands(capsys, tmp_path) as run:
        yield cli_of
    monkeypatch.undo()


@pytest.fixture
def shop(jobs: JobGroup) -> Shop:
    return Shop(jobs)


@pytest.fixture
def app(shop: Shop, jobs: JobGroup, app_factory: Callable[..., App]) -> App:
    return app_factory(jobs)


@pytest.fixture
def previews(app: App, cli_of: Callable[[App], Cli], monkeypatch: pytest.MonkeyPatch) -> Callable[..., list[str]]:
    """Return a function that has the text of each preview of an action on all jobs with one name and state."""
    cli, ada = cli_of(app), Visitor(app.dashboard(authorize=by_name))

    def previews(action: str, job: str, state: str) -> list[str]:
        ids = [str(each.id) for each in app.jobs.list(job=job, state=state).items]
        options = ("--job", job, "--state", state)
        texts = [cli("jobs", action, *each, "--dry-run").out for each in (options, ids)]
        for each in (options, ids) if len(ids) > 1 else (options,):
            terminal = io.StringIO("n\n")
            monkeypatch.setattr(terminal, "isatty", lambda: True)
            monkeypatch.setattr(sys, "stdin", terminal)
            texts.append(cli("jobs", action, *each).err)
        texts.append(ada.text(f"/change?action={action}&{'&'.join(f'id={id}' for id in ids)}"))
        for max_dry_run in (0, 1_000):
            monkeypatch.setattr("rowlock.web.pages.actions.MAX_DRY_RUN_JOBS", max_dry_run)
            texts.append(ada.text(f"/change?action={action}&job={job}&state={state}"))
        return texts

    return previews


def all_have(texts: list[str], words: str) -> None:
    assert [text for text in texts if words not in text] == []


def none_has(texts: list[str], words: str) -> None:
    assert [text for text in texts if words in text] == []


@pytest.mark.sql("postgresql", "mariadb", "mysql")
async def test_a_cancel_changes_as_many_jobs_as_its_preview_says(live: Live) -> None:  # contract: O2, D2
    shop = Shop(live.jobs)
    ada = Visitor(live.app.dashboard(authorize=by_name))
    path = "/change?action=cancel&state=waiting&job=order"

    def count(**filter: Any) -> int:
        return len(live.app.jobs.list(**filter).items)

    orders = shop.order.enqueue_many([2, 3])
    bystander = shop.label.using(delay="1d").enqueue()
    async with live.worker():
        await wait_until_async(lambda: count(state="waiting") == 7)
        text = await asyncio.to_thread(ada.text, path)
        assert "Cancel 2 jobs?" in text
        assert "This also cancels up to 15 child jobs." in text
        assert "may fail" not in text
        [form] = [each for each in targets_in(path, ada.get(path).text) if "previewed" in dict(each.fields)]
        await asyncio.to_thread(ada.post, "/change", **dict(form.fields))
        await wait_until_async(lambda: count(state="cancelled") == 17)
    assert live.row(bystander).state == "pending"

    for child in live.app.jobs.list(state="cancelled").items:
        parents = live.app.steps.get(child.id).parents
        explanation = live.app.jobs.explain(child.id)
        assert explanation.facts.get("cancelled_parent") == next(iter(parents), None)
        if parents:
            assert f"parent, job {parents[0]}, was cancelled" in ada.text(f"/jobs/{child.id}")
    passed_on = [each for each in live.app.audit.list().items if "parent" in each.detail]
    assert sum(each.count for each in passed_on) == 15
    assert all(each.by == f"job {each.detail['parent']}" for each in passed_on)

    replay = live.app.jobs.replay(ids=[each.id for each in orders], dry_run=True)
    assert (replay.count, replay.descendants) == (2, 15)


@pytest.mark.parametrize("orders", [[2], [2, 3]], ids=["one", "several"])
def test_every_preview_of_a_cancel_counts_the_descendants(
    app: App, shop: Shop, previews: Callable[..., list[str]], cli_of: Callable[[App], Cli], orders: list[int]
) -> None:  # contract: O2, D2
    with TestApp(app) as t:
        ids = [str(each.id) for each in shop.order.enqueue_many(orders)]
        t.drain()
        descendants = 3 * sum(orders)
        all_have(previews("cancel", "order", "pending"), f"also cancels up to {descendants} child jobs")
        cli = cli_of(app)
        assert cli("jobs", "cancel", *ids, "--dry-run", "--json").json["descendants"] == descendants
        assert app.jobs.cancel(state="pending", dry_run=True).descendants == 0  # it selects them all
        assert app.jobs.cancel(state="pending", dry_run=True).waiting_parents == 0
        assert app.jobs.prioritize(job="order", to=1, dry_run=True).descendants == 0
        assert f"up to {descendants} child jobs" in cli("jobs", "cancel", *ids, "--yes").out


def test_a_preview_counts_the_parents_that_may_fail(app: App, shop: Shop, previews: Callable[..., list[str]]) -> None:
    # contract: O2, D2
    with TestApp(app) as t:
        order = shop.order.enqueue(3)
        t.drain()
        all_have(previews("cancel", "label", "pending"), "4 waiting parent jobs may fail")  # the order, too
        none_has(previews("cancel", "label", "pending"), "child job")
        all_have(previews("cancel", "parcel", "pending"), "up to 6 child jobs. 1 waiting parent job may fail")

        label = app.jobs.list(job="label").items[0]
        app.jobs.cancel(label.id)
        t.drain()
        t.advance(1)
        app.jobs.cancel(order.id)
        t.drain()
        assert "parent" not in app.jobs.explain(label.id).sentence  # it had ended before
        app.jobs.replay(label.id)
        none_has(previews("cancel", "label", "pending"), "may fail")  # its parent no longer waits


def test_every_preview_of_a_replay_counts_the_failed_children(
    app: App, shop: Shop, previews: Callable[..., list[str]]
) -> None:  # contract: O2, D2
    id = shop.payroll.enqueue().id
    app.run_burst()
    all_have(previews("replay", "payroll", "dead"), "also replays up to 7 child jobs")
    none_has(previews("replay", "pay", "dead") + previews("purge", "payroll", "dead"), "child job")
    assert "Replay…" in Visitor(app.dashboard(authorize=by_name)).text(f"/jobs/{id}")  # it leads to the preview
    assert app.jobs.replay(id, restart=True, dry_run=True).descendants == 0  # it leaves the dead ones alone
    shop.runs.clear()
    app.jobs.replay(id)
    app.run_burst()
    assert shop.runs == {"pay": 7}


def test_a_sagas_cancel_reaches_its_descendants(app: App, shop: Shop) -> None:  # contract: O2
    with TestApp(app) as t:
        id = shop.saga.enqueue().id
        t.drain()
        assert app.jobs.cancel(job="saga", dry_run=True).descendants == 3
        app.jobs.cancel(id)
        t.drain()
        assert len(app.jobs.list(state="cancelled").items) == 4
        [parcel] = app.jobs.list(job="parcel").items
        assert f"its parent, job {id}, was cancelled" in app.jobs.explain(parcel.id).sentence


def test_a_child_whose_cancel_ends_a_saga_does_not_blame_it(app: App, shop: Shop) -> None:  # contract: H4
    with TestApp(app, allow_failures=True) as t:
        id = shop.saga.enqueue().id
        t.drain()
        [parcel] = app.jobs.list(job="parcel").items
        app.jobs.cancel(parcel.id)
        t.drain()
        assert app.jobs.get(id).compensation == "done"
        assert "parent" not in app.jobs.explain(parcel.id).sentence


def test_a_forced_cancel_of_a_dead_saga_promises_no_compensation(
    app: App, table: JobTable, cli_of: Callable[[App], Cli]
) -> None:  # contract: O2
    table.dead(compensation="outstanding")
    cancel = partial(cli_of(app), "jobs", "cancel", "--state", "dead", "--dry-run")
    assert cancel().out.startswith("1 job would compensate")
    assert cancel("--force").out.startswith("1 job would be cancelled")
