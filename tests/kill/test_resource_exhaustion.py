"""The system has no thread, process or file descriptor for a while. The worker says so, and recovers (K2, H1)."""

from typing import Any

import pytest
import sqlalchemy as sa

from support.story import Table, all_on_sqlite
from support.waiting import wait_until

PROGRAM = """
import errno, resource, subprocess
from contextlib import contextmanager
from unittest import mock

@contextmanager
def no_threads():
    threading.stack_size(1 << 50)
    yield
    threading.stack_size(0)

@contextmanager
def no_files():
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (3, before[1]))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, before)

def no_forks():  # RLIMIT_NPROC doesn't bind root
    return mock.patch.object(subprocess.Popen, "_execute_child", side_effect=OSError(errno.EAGAIN, "no fork"))

async def failures(loop, count):
    while app.health()["loops"].get(loop, dict(failures=0))["failures"] < count:
        await asyncio.sleep(0.02)

@jobs.job(name="exhaust", max_attempts=1, timeout=60, queue="other")
async def exhaust() -> None:
    work.enqueue_many([None] * 2)
    with {shortage}():
        await failures("{loop}", 6)
        status = app.health()["status"]
    note(status)
    while app.health()["status"] != "ok":
        await asyncio.sleep(0.02)

@jobs.job(name="work", max_attempts=1, timeout=60, executor="{executor}")
def work(ctx: Context) -> None:
    hold("middle", ctx)
"""


def recovers(kill_kit: Any, engine: sa.Engine, **choices: str) -> None:
    kit = kill_kit(PROGRAM.format(**choices), job={"workers": 2, "poll_ms": 50})
    kit.module.exhaust.enqueue()
    worker = kit.start()
    kit.wait_for("failing")
    kit.wait_for("middle", 2)  # both slots work again
    kit.release("middle")
    wait_until(lambda: Table(engine).states() == {"succeeded": 3}, what=kit.story)
    worker.term()
    assert worker.wait() == 0
    assert [effect.attempt for effect in kit.effects("middle")] == [1, 1]
    assert "out of resources" in worker.stderr
    assert "failed unexpectedly" not in worker.stderr


# contract: K2, H1
@all_on_sqlite("case", ["no_threads thread", "no_threads process", "no_forks process"])
def test_jobs_that_cant_start_spend_no_attempt(kill_kit: Any, engine: sa.Engine, case: str, dialect: str) -> None:
    shortage, executor = case.split()
    recovers(kill_kit, engine, shortage=shortage, executor=executor, loop="resources")


# contract: K2, H1
@pytest.mark.databases("sqlite", reason="K2: on a server, the claim itself may fail first, for want of a connection")
def test_file_descriptors_run_out(kill_kit: Any, engine: sa.Engine) -> None:
    recovers(kill_kit, engine, shortage="no_files", executor="process", loop="resources")


# contract: K2, H1
@pytest.mark.databases("sqlite", reason="K2: only there does the first renewal start a thread")
def test_a_thread_shortage_is_not_a_loop_crash(kill_kit: Any, engine: sa.Engine) -> None:
    recovers(kill_kit, engine, shortage="no_threads", executor="thread", loop="renewer")
