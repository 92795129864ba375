"""An interrupted job with one attempt is dead, and the reports warn that it may be half done (J1, M6)."""

import time
from typing import Any

import pytest
import sqlalchemy as sa

from support.story import Table
from support.visitor import Visitor, by_name
from support.waiting import wait_until

one_database = pytest.mark.databases("sqlite", reason="M6: the database has no part in it")
KINDS = """
def work(ctx: Context) -> None:
    hold("working", ctx)

async def task(ctx: Context) -> None:
    await ahold("working", ctx)

def polite(ctx: Context) -> None:
    note("working", ctx)
    while True:
        ctx.raise_if_stopping()
        time.sleep(0.01)

def untidy(ctx: Context) -> None:
    try:
        polite(ctx)
    finally:
        raise ConnectionError

async def order(ctx: Context) -> None:
    await ctx.astep("reserve", note, "reserved")
    await ctx.astep("charge", task, ctx)

for handler in (work, task, polite, untidy, order):
    jobs.job(name=handler.__name__, max_attempts=1, timeout="1h")(handler)
jobs.job(name="process", max_attempts=1, timeout="1h", executor="process")(work)
jobs.job(name="untidy_process", max_attempts=1, timeout="1h", executor="process")(untidy)
"""


@pytest.mark.parametrize("end", ["deploy", "kill during the drain", "crash"])
def test_an_interrupted_job_is_dead_and_may_be_half_done(kill_kit: Any, engine: sa.Engine, end: str) -> None:
    # contract: J1, M6, H4
    kit = kill_kit(
        KINDS, job={"workers": 7}, runtime={"mode": "worker", "shutdown_ms": 300 if end == "deploy" else 60_000}
    )
    app, table = kit.module.app, Table(engine)
    ids = {job.name: job.enqueue().id for job in kit.module.jobs.jobs}
    worker = kit.start()
    kit.wait_for("working", len(ids), timeout=60)
    if end != "crash":
        worker.term()
        table.wait(
            lambda _: all(table.one(each).state == "dead" for each in ("polite", "untidy", "untidy_process")),
            story=kit.story,
        )
    if end == "deploy":
        worker.wait()
        assert app.jobs.explain(ids["work"]).reason == "worker_gone"
        assert not any("is running it" in app.jobs.explain(id_).sentence for id_ in ids.values())
    worker.reap()
    kit.release("working")
    table.end_leases()
    assert kit.start("--burst").wait() == 0
    assert table.states() == {"dead": len(ids)}
    assert len(kit.effects("working")) == len(ids)

    visitor = Visitor(app.dashboard(authorize=by_name))
    for id_ in ids.values():
        assert "half done" in app.jobs.explain(id_).sentence
        assert "half done" in visitor.text(f"/jobs/{id_}")
    assert visitor.text("/failures").count("half done") == len(ids)
    assert "half done" in visitor.text("/")
    assert any("half done" in problem.advice for problem in app.status().problems)

    app.jobs.replay(ids["order"])
    assert kit.start("--burst").wait() == 0
    assert table.one("order").state == "succeeded"
    assert (len(kit.effects("reserved")), len(kit.effects("working", ids["order"]))) == (1, 2)


@one_database
def test_replacing_a_process_spares_a_job_that_would_stop_for_a_deploy(kill_kit: Any, engine: sa.Engine) -> None:
    # contract: J1, K1
    source = """
    @jobs.job(name="polite", max_attempts=1, timeout="1h")
    def polite(ctx: Context) -> None:
        hold("working", ctx)
        ctx.raise_if_stopping()

    @jobs.job(name="hung", max_attempts=1, timeout=0.2, overrun=0.2)
    def hung() -> None:
        time.sleep(300)
    """
    kit = kill_kit(source, job={"workers": 3}, runtime={"mode": "worker", "shutdown_ms": 300})
    kit.module.polite.enqueue_many([None] * 3)
    supervisor = kit.start("--max-jobs", "3")
    wait_until(lambda: "(--max-jobs 3)" in supervisor.stderr, 60, kit.story)
    kit.module.polite.enqueue()  # the first process is full, so these two run in the second
    kit.module.hung.enqueue()
    wait_until(lambda: supervisor.stderr.count("slots for") == 3, 60, kit.story)  # the third process has started
    time.sleep(1)  # longer than shutdown_ms
    kit.release("working")
    table = Table(engine)
    table.wait(lambda _: all(row.finished_at for row in table.rows("polite")), story=kit.story)
    assert [row.state for row in table.rows("polite")] == ["succeeded"] * 4
    assert len(kit.effects("working")) == 4
