"""Real workers for a list of schemas."""

from collections.abc import Callable

import pytest
import sqlalchemy as sa

from support.kill import KillKit
from support.waiting import wait_until

SOURCE = """
@jobs.job(name="then", max_attempts=3, timeout=30)
def then(ctx: Context) -> None:
    note(f"then in {ctx.schema}", ctx)

@jobs.job(name="work", max_attempts=3, timeout=60, executor="process")
def work(ctx: Context) -> None:
    hold("middle", ctx)
    then.enqueue()
"""
LIST_SCHEMAS = """
settings["database"]["default"]["schemas"] = ["a", "b"]
jobs.app = None
app = App(settings=settings, include=[jobs])
"""


# contract: V3, V4
@pytest.mark.databases("postgresql", reason="V4: the worker's logic is the same on each server")
@pytest.mark.usefixtures("database")
def test_a_killed_job_runs_again_in_its_schema(kill_kit: Callable[..., KillKit]) -> None:
    kit = kill_kit(SOURCE, after=LIST_SCHEMAS, job={"lease_ms": 3000})
    first = kit.start("--schema", "b").ready()
    for schema in "ab":
        kit.module.work.using(schema=schema).enqueue()
    kit.wait_for("middle")
    first.kill()
    assert kit.module.app.jobs.get(1, database="a").attempt == 0
    kit.release("middle")
    kit.start()
    for schema in "ab":
        kit.wait_for(f"then in {schema}")
    assert kit.module.app.jobs.get(1, database="b").attempt == 2


# contract: M6, V4
@pytest.mark.databases("postgresql", reason="V4: the worker's logic is the same on each server")
def test_a_kill_during_the_drain_uses_no_attempt_in_any_schema(
    kill_kit: Callable[..., KillKit], engine: sa.Engine
) -> None:
    kit = kill_kit(SOURCE, after=LIST_SCHEMAS, beside=True, job={"lease_ms": 600_000})
    first = kit.start().ready()
    for schema in "ab":
        kit.module.work.using(schema=schema).enqueue()
    kit.wait_for("middle", 2)
    first.term()
    marks = sa.text("SELECT a.in_shutdown + b.in_shutdown FROM a.rowlock_job a, b.rowlock_job b")
    with engine.connect() as conn:
        wait_until(lambda: conn.scalar(marks))
    first.reap()
    kit.release("middle")
    kit.start()
    assert [each.attempt for each in kit.wait_for("middle", 4)] == [1, 1, 1, 1]


# contract: R3, V4
@pytest.mark.databases("postgresql", reason="V4: the worker's logic is the same on each server")
@pytest.mark.usefixtures("database")
def test_a_hung_job_is_retried_in_its_schema(kill_kit: Callable[..., KillKit]) -> None:
    source = """
@jobs.job(name="work", max_attempts=2, timeout=1, overrun=1)
def work(ctx: Context) -> None:
    hold("hangs", ctx) if ctx.attempt == 1 else note("retried", ctx)
"""
    kit = kill_kit(source, after=LIST_SCHEMAS)
    kit.start("--processes=1").ready(60)
    id_ = kit.module.work.using(schema="b").enqueue().id
    kit.wait_for("retried", timeout=45)  # before its lease ends
    assert [each.outcome for each in kit.module.app.jobs.attempts(id_, database="b")] == ["timed_out"]
