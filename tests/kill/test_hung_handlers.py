"""A supervisor replaces a process whose handler hangs. Its job keeps its lock until then, and is retried (R3, K1)."""

import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from datetime import timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import psutil
import pytest
import sqlalchemy as sa

from support.kill import is_gone, only_in_workers
from support.kill_tables import FAST, TABLES, Rows
from support.shop import only_logic
from support.story import Table, logged, mostly_slow, wait_logged
from support.waiting import wait_until

pytestmark = [pytest.mark.usefixtures("bystanders"), pytest.mark.timeout(300)]  # each replacement starts a process

SUPERVISED = "--processes=1"
PATIENCE = 90
SOURCE = """
import fcntl
import subprocess

def call_the_carrier(ctx: Context) -> None:
    hold("hangs", ctx)

@jobs.job(name="ship", max_attempts=3, timeout=1, overrun=0.5, backoff=Backoff(600, 600))
def ship(ctx: Context) -> None:
    call_the_carrier(ctx)

@jobs.job(name="convert", max_attempts=1, timeout=1, overrun=0.5, lock="video")
def convert(ctx: Context, seconds: int) -> None:
    with open(__file__) as file:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)  # fails while the other job or its subprocess runs
        note("converts", ctx)
        subprocess.run(["sleep", str(seconds)], stdin=file)

@jobs.job(name="call", max_attempts=3, timeout=1, overrun=0.5)
def call(ctx: Context) -> None:
    if ctx.attempt == 1:
        hold("hangs", ctx)

@jobs.job(name="export", queue="exports", max_attempts=1, timeout=200)
def export(ctx: Context) -> None:
    hold("exports", ctx)
    assert not is_asked_to_stop(ctx)
"""


def have_ended(rows: list[Any]) -> bool:
    return not any(row.state in ("pending", "running") for row in rows)


# contract: R1, R3, K1
def test_the_attempt_is_stored_as_timed_out_and_its_retry_backs_off(kill_kit: Any, engine: sa.Engine) -> None:
    kit = kill_kit(SOURCE, job=FAST)
    id_ = kit.module.ship.enqueue().id
    supervisor = kit.start(SUPERVISED)
    [hung] = kit.wait_for("hangs", timeout=PATIENCE)
    [row] = Table(engine).wait(lambda rows: rows[0].state == "pending" and rows, 25, kit.story)  # before its lease ends
    assert is_gone(hung.pid)
    job = kit.module.app.jobs.get(id_)
    [attempt] = kit.module.app.jobs.attempts(id_)
    assert (job.attempt, job.category, attempt.outcome, row.suspicion) == (1, "timed_out", "timed_out", 0)
    assert "call_the_carrier" in attempt.error_location
    assert timedelta(seconds=530) < job.run_at - attempt.ended_at <= timedelta(seconds=600)
    assert [each.kind for each in kit.module.app.status().problems] == ["retrying"]
    supervisor.term()
    assert supervisor.wait() == 0


# contract: R3, F1
def test_a_last_attempt_keeps_its_lock_until_its_process_and_subprocess_have_ended(
    kill_kit: Any, engine: sa.Engine
) -> None:
    kit = kill_kit(SOURCE, job=FAST)
    kit.module.export.enqueue()
    kit.module.convert.enqueue(600)
    kit.module.convert.using(timeout=60).enqueue(0)
    table, supervisor = Table(engine), kit.start(SUPERVISED)
    wait_until(lambda: len(kit.module.app.workers.list()) == 2, PATIENCE, kit.story)
    time.sleep(1)  # many polls of the replacement
    assert [row.state for row in table.rows()] == ["running", "running", "pending"]
    kit.release("exports")
    table.wait(have_ended, PATIENCE, kit.story)
    ends = [(row.state, row.error_category) for row in table.rows()]
    assert ends == [("succeeded", None), ("dead", "timed_out"), ("succeeded", None)]
    assert len(logged([supervisor], "ERROR")) == 1


# contract: R3, K1, H1
def test_a_neighbour_with_one_attempt_survives_a_queue_full_of_hung_jobs(kill_kit: Any, engine: sa.Engine) -> None:
    kit = kill_kit(SOURCE, job=FAST, runtime={"mode": "worker", "shutdown_ms": 500})
    kit.module.export.enqueue()
    kit.module.call.enqueue_many([None] * 4)
    table, supervisor = Table(engine), kit.start(SUPERVISED)
    wait_until(lambda: len(logged([supervisor], "WARNING", "hangs in")) == 4, PATIENCE, kit.story)
    time.sleep(3)  # longer than a shutdown
    kit.release("exports")
    table.wait(have_ended, PATIENCE, kit.story)
    assert [(row.state, row.attempt) for row in table.rows()] == [("succeeded", 1), *[("succeeded", 2)] * 4]
    assert supervisor.running


BLOCKS_THE_LOOP = """
import asyncio

@jobs.job(name="fetch", max_attempts=3, timeout=1, overrun=0.5)
async def fetch(ctx: Context, in_task: bool) -> None:
    async def get() -> None:
        if ctx.attempt == 1:
            hold("hangs", ctx)

    await (asyncio.gather(get()) if in_task else get())

@jobs.job(name="poll", max_attempts=2, timeout=1, overrun=0.5)
async def poll(ctx: Context) -> None:
    await asyncio.sleep(0.5)

@jobs.job(name="render", max_attempts=1, timeout=200)
async def render(ctx: Context) -> None:
    await asyncio.sleep(0.2)
    hold("renders", ctx)
"""


# contract: R3, K1
@only_logic
@pytest.mark.parametrize("in_task", [False, True], ids=["itself", "in a task"])
def test_an_async_job_that_hangs_in_a_blocking_call_is_retried(kill_kit: Any, engine: sa.Engine, in_task: bool) -> None:
    kit = kill_kit(SOURCE + BLOCKS_THE_LOOP, job=FAST | {"lease_ms": 6000})
    kit.module.fetch.enqueue(in_task)
    supervisor = kit.start(SUPERVISED)
    [hung] = kit.wait_for("hangs", timeout=PATIENCE)
    [row] = Table(engine).wait(lambda rows: have_ended(rows) and rows, 40, kit.story)
    assert (row.state, row.attempt, is_gone(hung.pid)) == ("succeeded", 2, True)
    assert len(logged([supervisor], "ERROR", "blocks the event loop")) == 1


# contract: R3, K1
@only_logic
def test_an_async_job_may_block_until_its_own_timeout(kill_kit: Any, engine: sa.Engine) -> None:
    kit = kill_kit(SOURCE + BLOCKS_THE_LOOP, job=FAST | {"lease_ms": 6000})
    kit.module.render.enqueue()
    kit.module.poll.enqueue()
    supervisor = kit.start(SUPERVISED)
    wait_logged(supervisor, "WARNING", "event loop blocked", PATIENCE)
    time.sleep(4)  # its neighbour's timeout and overrun have passed
    kit.release("renders")
    rows = Table(engine).wait(lambda rows: have_ended(rows) and rows, PATIENCE, kit.story)
    assert (rows[0].state, rows[0].attempt) == ("succeeded", 1)


# contract: R3, K1
@only_logic
def test_other_queues_go_on_while_no_further_process_may_start(kill_kit: Any, engine: sa.Engine) -> None:
    kit = kill_kit(SOURCE, job=FAST, runtime={"mode": "worker", "shutdown_ms": 500})
    supervisor = kit.start(SUPERVISED)
    for number in range(1, 4):
        wait_until(lambda: len(kit.module.app.workers.list()) == number, PATIENCE, kit.story)  # noqa: B023
        time.sleep(2)  # the process before it has stopped claiming
        kit.module.export.enqueue()
        kit.wait_for("exports", number, timeout=PATIENCE)
        kit.module.ship.enqueue()
        wait_until(lambda: len(logged([supervisor], "INFO", "replacing")) == number, PATIENCE, kit.story)  # noqa: B023
    time.sleep(3)  # longer than a shutdown
    id_ = kit.module.convert.using(timeout=60).enqueue(0).id
    wait_until(lambda: kit.module.app.jobs.get(id_).state == "succeeded", 30, kit.story)
    assert len(psutil.Process(supervisor.pid).children()) == 3
    kit.release("exports")


# contract: R3, K1, F1
@only_logic
def test_a_cleanup_that_waits_for_the_hung_thread_does_not_free_its_lock(kill_kit: Any, engine: sa.Engine) -> None:
    blocks_the_exit = """
from rowlock.worker import worker
from rowlock.worker.setup.lifespan import Lifespan
import time

async def wait_for_the_thread(self) -> None:
    time.sleep(600)

worker.EXIT_S, Lifespan.stop = 8.0, wait_for_the_thread
"""
    kit = kill_kit(SOURCE + only_in_workers(blocks_the_exit), job=FAST, runtime={"mode": "worker", "shutdown_ms": 500})
    kit.module.convert.enqueue(600)
    kit.module.convert.using(timeout=60).enqueue(0)
    table = Table(engine)
    kit.start(SUPERVISED)
    table.wait(have_ended, PATIENCE, kit.story)
    assert [(row.state, row.error_category) for row in table.rows()] == [("dead", "timed_out"), ("succeeded", None)]


# contract: R3, K1
def test_a_job_that_hangs_in_its_own_transaction_frees_its_rows(kill_kit: Any, engine: sa.Engine) -> None:
    """On SQLite, it blocks every writer, and loses its lease before its overrun has passed."""
    kit = kill_kit(
        f"""
import sqlalchemy as sa

@jobs.job(name="ship", max_attempts=3, timeout=2, overrun=4, lease=4)
def ship(ctx: Context) -> None:
    with sa.create_engine({engine.url.render_as_string(hide_password=False)!r}).begin() as conn:
        conn.exec_driver_sql("UPDATE parcel SET shipped = shipped + 1")
        if ctx.attempt == 1:
            hold("hangs", ctx)
""",
        job=FAST,
    )
    table = Table(engine)
    kit.module.ship.enqueue()
    table.write("CREATE TABLE parcel (shipped int)")
    table.write("INSERT INTO parcel VALUES (0)")
    kit.start(SUPERVISED)
    table.wait(have_ended, PATIENCE, kit.story)
    assert table.ends() == {"ship": ("succeeded", 2, None)}
    with engine.connect() as conn:
        assert conn.exec_driver_sql("SELECT shipped FROM parcel").scalar_one() == 1


# contract: R3, M6, O4
@mostly_slow("postgresql")
@pytest.mark.parametrize("by", ["shutdown", "cancel"])
def test_neither_a_shutdown_nor_a_cancel_frees_the_job_before_its_process_ends(
    kill_kit: Any, engine: sa.Engine, dialect: str, by: str
) -> None:
    kit = kill_kit(SOURCE, job=FAST)
    kit.module.export.enqueue()
    id_ = kit.module.ship.enqueue().id
    table, supervisor = Table(engine), kit.start(SUPERVISED)
    wait_until(lambda: len(kit.module.app.workers.list()) == 2, PATIENCE, kit.story)
    supervisor.term() if by == "shutdown" else kit.module.app.jobs.cancel(id_)
    time.sleep(1)  # many polls
    assert table.one("ship").state == "running"
    kit.release("exports")
    if by == "shutdown":
        assert supervisor.wait() == 1
        table.end_leases()
        kit.start()
    table.wait(lambda rows: rows[1].state != "running", PATIENCE, kit.story)
    assert table.ends()["ship"] == (("pending", 1, "timed_out") if by == "shutdown" else ("cancelled", 1, "cancelled"))
    assert [each.outcome for each in kit.module.app.jobs.attempts(id_)] == ["timed_out"]


# contract: R3
@mostly_slow("sqlite")
def test_a_burst_frees_its_hung_job_before_it_exits(kill_kit: Any, engine: sa.Engine, dialect: str) -> None:
    kit = kill_kit(SOURCE, job=FAST)
    kit.module.ship.enqueue()
    assert kit.start(SUPERVISED, "--burst").wait(PATIENCE) == 0
    assert Table(engine).ends() == {"ship": ("pending", 1, "timed_out")}


# contract: R3, C4
def test_a_row_that_always_hangs_uses_up_its_attempts(kill_kit: Any, engine: sa.Engine, dialect: str) -> None:
    forms = {"keyed": 'AdvisoryLock("one-{account}")', "leased": "Lease(600), Column('lease', sa.DateTime(True))"}
    forms |= {} if dialect == "sqlite" else {"locked": "RowLock()"}
    source = TABLES + "def work(ctx: Context) -> None:\n    hold('hangs', ctx)\n"
    for name, claim in forms.items():
        options = f"max_attempts=2, dead_letter=metadata.tables['dead_{name}'], timeout=1, overrun=0.5"
        source += f"jobs.subscribe(queue({name!r}, {claim}), {options})(work)\n"
    kit = kill_kit(source, job=FAST)
    rows = Rows(kit, engine)
    for name in forms:
        rows.add(name, {"id": 1, "account": "a", "attempt": 1})
    kit.start(SUPERVISED)
    wait_until(lambda: all(rows.ids(f"dead_{name}") for name in forms), PATIENCE, kit.story)
    assert sorted((each.job, each.attempt) for each in kit.effects()) == [(n, a) for n in sorted(forms) for a in (1, 2)]


# contract: R3
@pytest.mark.databases("sqlite", reason="R3: only there can a handler's write block the heartbeat")
def test_without_a_supervisor_status_reports_a_hung_writer(kill_kit: Any, engine: sa.Engine) -> None:
    kit = kill_kit(
        f"""
import sqlite3

@jobs.job(name="ship", max_attempts=3, timeout=1, overrun=2, lease=2)
def ship(ctx: Context) -> None:
    conn = sqlite3.connect({engine.url.database!r}, timeout=60)
    conn.execute("BEGIN IMMEDIATE")
    hold("hangs", ctx)
"""
    )
    kit.module.ship.enqueue()
    worker = kit.start()
    assert "--processes 1" in wait_logged(worker, "WARNING", "hangs in", PATIENCE)
    [problem] = kit.module.app.status(max_wait=1).problems
    assert (problem.kind, problem.needs_attention) == ("overrun", True)
    assert kit.effects("hangs")[0].pid == worker.pid


class SilentServer(ThreadingHTTPServer):
    """An HTTP server that accepts requests, and answers only those that come after the outage."""

    request_queue_size = 128

    def __init__(self) -> None:
        self.is_down = True
        self.closed = threading.Event()
        self.unanswered: list[str] = []
        server = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                if server.is_down:
                    server.unanswered.append(self.path)
                    server.closed.wait()
                else:
                    self.send_response_only(204)
                    self.end_headers()

        super().__init__(("127.0.0.1", 0), Handler)


@pytest.fixture
def silent_server() -> Iterator[SilentServer]:
    with SilentServer() as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield server
        server.closed.set()
        server.shutdown()
        thread.join()


# contract: R3, K1
@mostly_slow("postgresql")
def test_an_outage_stops_no_other_queue_and_loses_no_job(
    kill_kit: Any, engine: sa.Engine, dialect: str, silent_server: SilentServer
) -> None:
    kit = kill_kit(
        f"""
from urllib.request import ProxyHandler, build_opener

@jobs.job(name="call", queue="calls", max_attempts=20, timeout=1, overrun=1)
def call(ctx: Context) -> None:
    build_opener(ProxyHandler({{}})).open(f"http://127.0.0.1:{silent_server.server_port}/{{ctx.id}}").close()

@jobs.job(name="mail", max_attempts=1, timeout=60)
def mail(ctx: Context) -> None:
    time.sleep(0.2)
    note("mail", ctx)
""",
        job={"queues": {"calls": 25}, "poll_ms": 50},
    )
    kit.module.call.enqueue_many([None] * 100)
    table, supervisor = Table(engine), kit.start(SUPERVISED).ready(PATIENCE)
    most_processes = 0

    def sends_a_mail_until_all_have_hung() -> bool:
        nonlocal most_processes
        kit.module.mail.enqueue()
        kit.wait_for("mail", len(table.rows("mail")))
        with suppress(psutil.NoSuchProcess):
            most_processes = max(most_processes, len(psutil.Process(supervisor.pid).children(recursive=True)))
        return len(set(silent_server.unanswered)) == 100

    wait_until(sends_a_mail_until_all_have_hung, 2 * PATIENCE, kit.story)
    silent_server.is_down = False
    table.wait(have_ended, PATIENCE, kit.story)
    assert set(table.states()) == {"succeeded"}
    assert min(row.attempt for row in table.rows("call")) >= 2
    assert len({each.pid for each in kit.effects("mail")}) >= 3
    assert 2 <= most_processes <= 3
    supervisor.term()
    assert supervisor.wait() == 0
