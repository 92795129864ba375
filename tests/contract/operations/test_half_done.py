"""Every way to a replay says that a job may be half done (H4, O2)."""

import asyncio
import io
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from rowlock import App, Context, JobGroup
from rowlock.errors import HandlerKilled
from rowlock.store.admin.counts import OTHERS
from rowlock.store.admin.failures import failure_groups
from support.cli import Result, commands
from support.jobtable import JobTable
from support.live import Live
from support.stops import is_asked_to_stop
from support.visitor import Visitor, by_name
from support.waiting import wait_until, wait_until_async

Cli = Callable[..., Result]
CRASHED = {"error_category": "attempts_exhausted", "attempt": 1}


@pytest.fixture
def cli_of(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Callable[[App], Cli]]:
    def cli_of(app: App) -> Cli:
        monkeypatch.setattr("rowlock.cli.schemas.load_app", lambda *_: app)
        return run

    with commands(capsys, tmp_path) as run:
        yield cli_of


def warnings(app: App, cli: Cli, id: int) -> set[bool]:
    """Return for each way to a replay of this job whether it warns. No other job may have its name."""
    record = app.jobs.get(id)
    visitor = Visitor(app.dashboard(authorize=by_name))
    query = f"state={record.state}&job={record.job}"
    options = ("--state", record.state.value, "--job", record.job)
    paths = (f"/jobs/{id}", f"/jobs?{query}", f"/change?action=replay&{query}", f"/change?action=replay&id={id}")
    texts = [*map(visitor.text, paths), app.jobs.explain(id).sentence, cli("jobs", "list", *options).out]
    texts += [cli("jobs", "replay", *each, "--dry-run").out for each in (options, [str(id)])]
    answers = {"half done" in text for text in texts}
    answers |= {record.may_be_half_done, app.jobs.replay(id, dry_run=True).half_done == 1}
    answers |= {cli("jobs", "replay", *options, "--dry-run", "--json").json.get("half_done") == 1}
    if not app.jobs.replay(id, dry_run=True).descendants:  # with those, it always leads to the preview
        answers |= {"Replay…" in visitor.text(f"/jobs/{id}")}
    return answers | {each.half_done == 1 for each in app.jobs.failures() if each.job == record.job}


async def test_a_shutdown_in_the_only_attempt(live_factory: Callable[..., Live], cli_of: Callable[[App], Cli]) -> None:
    # contract: H4, O2
    live, began = live_factory(runtime={"shutdown_ms": 1}), asyncio.Event()

    @live.jobs.job(name="pay", max_attempts=1, timeout=60)
    async def pay() -> None:
        began.set()
        await asyncio.Event().wait()

    id = pay.enqueue().id
    async with live.worker():
        await wait_until_async(began.is_set)
    assert await asyncio.to_thread(warnings, live.app, cli_of(live.app), id) == {True}
    assert live.app.jobs.replay(id).half_done == 1
    assert not live.app.jobs.get(id).may_be_half_done


@pytest.mark.parametrize(
    ("moment", "max_attempts", "is_half_done"),
    [("running", 1, True), ("running", 3, True), ("scheduled", 1, False), ("retrying", 3, False)],
)
async def test_a_cancelled_job(
    live_factory: Callable[..., Live], cli_of: Callable[[App], Cli], moment: str, max_attempts: int, is_half_done: bool
) -> None:  # contract: H4, O2
    live, began = live_factory(), asyncio.Event()

    @live.jobs.job(name="pay", max_attempts=max_attempts, timeout=60, backoff=3_600)
    async def pay() -> None:
        if moment == "retrying":
            raise ConnectionError
        began.set()
        await asyncio.Event().wait()

    id = pay.using(delay=3_600 if moment == "scheduled" else 0).enqueue().id
    async with live.worker():
        await live.until(id, lambda job: moment == "scheduled" or job.error_class or began.is_set())
        await live.app.jobs.acancel(id)
        assert (await live.ended(id)).state == "cancelled"
    assert await asyncio.to_thread(warnings, live.app, cli_of(live.app), id) == {is_half_done}


@pytest.mark.sql("postgresql", "mariadb", "mysql")
@pytest.mark.parametrize("end", ["shutdown", "cancel", "crash", "error", "error in its clean-up"])
async def test_a_replay_that_is_cancelled_changes_nothing(
    live_factory: Callable[..., Live], cli_of: Callable[[App], Cli], end: str
) -> None:  # contract: H4, O2
    live = live_factory(runtime={"shutdown_ms": 20_000})

    @live.jobs.job(name="pay", max_attempts=1, timeout=60)
    def pay(ctx: Context) -> None:
        if end == "error":
            raise ConnectionError
        if end == "cancel":
            live.app.jobs.cancel(ctx.id)
        else:
            live.app.stop()
        wait_until(lambda: is_asked_to_stop(ctx))
        try:
            ctx.raise_if_stopping()
        finally:
            if end == "error in its clean-up":
                raise ConnectionError

    id = pay.enqueue().id
    if end == "crash":
        now = live.row(id).created_at
        live.change(id, state="running", attempt=1, token="0" * 32, claimed_at=now, lease_expires_at=now)
    async with live.worker():
        await live.ended(id)
    cli = cli_of(live.app)
    assert await asyncio.to_thread(warnings, live.app, cli, id) == {end != "error"}
    if end == "error in its clean-up":
        assert live.app.jobs.get(id).error_summary.endswith("which then raised ConnectionError")
    live.app.jobs.replay(id)
    live.app.jobs.cancel(id)
    assert await asyncio.to_thread(warnings, live.app, cli, id) == {end != "error"}


async def test_a_workflow_that_has_gone_on_after_a_crash_is_not_half_done(live: Live) -> None:  # contract: H4
    @live.jobs.job(name="remind", max_attempts=3, timeout=60, backoff=0.001)
    def remind(ctx: Context) -> None:
        if not live.app.jobs.attempts(ctx.id):
            raise HandlerKilled("its process is gone")
        ctx.step("first", int)
        ctx.sleep("pause", "1d")

    id = remind.enqueue().id
    async with live.worker():
        await wait_until_async(lambda: live.app.jobs.get(id).waits_for and len(live.events_of("settled")) == 2)
    live.app.jobs.cancel(id)
    assert not live.app.jobs.get(id).may_be_half_done


@pytest.mark.parametrize("error", [HandlerKilled, ConnectionError])
async def test_the_ancestors_of_an_interrupted_child(
    live: Live, cli_of: Callable[[App], Cli], error: type[Exception]
) -> None:  # contract: H4, O2
    @live.jobs.job(name="pay", max_attempts=1, timeout=60)
    def pay() -> None:
        raise error("its process is gone")

    @live.jobs.job(name="month", max_attempts=1, timeout=60)
    def month(ctx: Context) -> None:
        ctx.child("pay", pay.prepare())

    @live.jobs.job(name="year", max_attempts=1, timeout=60)
    def year(ctx: Context) -> None:
        ctx.child("month", month.prepare())

    @live.jobs.job(name="tolerant", max_attempts=1, timeout=60)
    def tolerant(ctx: Context) -> None:
        ctx.children("pay", [pay.prepare()], return_exceptions=True)
        raise ConnectionError

    async with live.worker():
        ancestor = await live.ended(year.enqueue())
        other = await live.ended(tolerant.enqueue())
    app, cli = live.app, cli_of(live.app)
    [parent] = app.jobs.list(job="month").items
    for job in (parent, ancestor):
        assert await asyncio.to_thread(warnings, app, cli, job.id) == {error is HandlerKilled}
        assert ("runs a child again" in app.jobs.explain(job.id).sentence) == (error is HandlerKilled)
    assert await asyncio.to_thread(warnings, app, cli, other.id) == {False}  # its replay leaves the child alone

    app.jobs.purge(job="pay")
    assert not app.jobs.get(ancestor.id).may_be_half_done


def test_a_cut_list_counts_the_half_done_jobs_of_the_groups_that_it_leaves_out(table: JobTable) -> None:
    # contract: H4, D8
    table.dead(2, job="crashed", max_attempts=1, **CRASHED)
    table.dead(job="killed", max_attempts=1, error_class="rowlock.errors.HandlerKilled")
    table.dead(5, job="largest and latest")
    groups = table.db.run(failure_groups, keep=1)
    assert {each.job: each.half_done for each in groups} == {"largest and latest": 0, OTHERS: 3}


def test_a_group_counts_its_half_done_jobs(
    jobs: JobGroup,
    app_factory: Callable[..., App],
    table: JobTable,
    cli_of: Callable[[App], Cli],
    monkeypatch: pytest.MonkeyPatch,
) -> None:  # contract: H4, O2
    app = app_factory(jobs)
    first, second = table.dead(2, max_attempts=1, **CRASHED)
    table.dead(max_attempts=1, key="k", **CRASHED)
    table.add(key="k")
    table.dead(max_attempts=1, compensation="done", **CRASHED)
    table.dead(**CRASHED | {"attempt": 5})  # the newest may start twice
    visitor = Visitor(app.dashboard(authorize=by_name))
    assert [(each.count, each.half_done) for each in app.jobs.failures()] == [(5, 3)]
    assert all("3 may be half done" in visitor.text(path) for path in ("/", "/failures"))
    assert any("3 jobs may be half done" in each.advice for each in app.status().problems)
    assert "2 jobs may be half done" in visitor.text("/change?action=replay&state=dead")
    assert "half done" not in visitor.text("/change?action=purge&state=dead")

    selections = (["--state", "dead"], "2 jobs"), ([str(first), str(second)], "2 jobs"), ([str(first)], "1 job")
    for selection, count in selections:
        terminal = io.StringIO("n\n")
        monkeypatch.setattr(terminal, "isatty", lambda: True)
        monkeypatch.setattr(sys, "stdin", terminal)
        assert f"{count} may be half done" in cli_of(app)("jobs", "replay", *selection).err
        assert table.row(first).state == "dead"
    assert "2 jobs may be half done" in cli_of(app)("jobs", "replay", "--state", "dead", "--yes").out
