"""Sync handlers in separate processes, which are killed at their deadline (R3)."""

import importlib
import os
import signal
import sys
from pathlib import Path
from typing import Any

import psutil
import pytest
import sqlalchemy as sa

from support.kill import URL, is_gone, only_in_workers
from support.proxy import Proxy
from support.secured import secured
from support.story import Table, all_on_sqlite, mostly_slow
from support.waiting import wait_until

pytestmark = pytest.mark.usefixtures("bystanders")
HEAD = """
import logging
import signal
import subprocess
import sys

from rowlock.errors import NotShared

log = logging.getLogger("shop")
"""
JOB = {"workers": 2, "poll_ms": 50, "retry_base_ms": 1, "retry_max_ms": 1}


def ended(kit: Any, engine: sa.Engine) -> Any:
    """The only record, once it has ended."""
    Table(engine).wait(lambda rows: all(row.state in {"succeeded", "dead"} for row in rows), story=kit.story)
    [row] = Table(engine).rows()
    return kit.module.app.jobs.get(row.id)


# contract: R3, R6, P1, P2
def test_a_handler_behaves_the_same_in_a_process(kill_kit: Any, engine: sa.Engine) -> None:
    kit = kill_kit(
        HEAD
        + """
@dataclass
class Video:
    name: str

@jobs.job(name="encode", max_attempts=3, timeout=30, executor="process", keep_result="1h")
def encode(video: Video, ctx: Context) -> int:
    note("encode", ctx)
    ctx.progress(1, 2, video.name)
    log.warning("half of %s", video.name)
    if ctx.attempt == 1:
        raise Retry(delay=0)
    follow.enqueue()
    return len(video.name)

@jobs.job(name="follow", max_attempts=1, timeout=30, executor="process")
def follow(ctx: Context) -> None:
    note("follow", ctx)
    try:
        ctx.state
    except NotShared as error:
        raise SafeError(str(error)[:40])
""",
        job=JOB,
    )
    sent = kit.module.encode.enqueue(kit.module.Video("cats"))
    worker = kit.start()
    Table(engine).wait(lambda rows: [row.state for row in rows] == ["succeeded", "dead"], story=kit.story)
    rows = Table(engine).rows()
    assert kit.module.encode.result(sent.id) == 4
    assert rows[1].error_summary == "ctx.state was used in job 'follow', whic"
    wait_until(lambda: kit.module.app.jobs.get(sent.id).progress)
    assert kit.module.app.jobs.get(sent.id).progress.note == "cats"
    first, second = kit.effects("encode")
    assert first.pid == second.pid != worker.pid  # it is kept for the next attempt
    assert f"half of cats [job {sent.id} ('encode')]" in worker.stderr
    worker.term()
    assert worker.wait() == 0
    assert is_gone(first.pid)


# contract: R3, C8
@pytest.mark.parametrize("dialect", ["postgresql"])
def test_the_process_uses_the_workers_tls_settings(kill_kit: Any, dialect: str) -> None:
    server = secured(dialect)
    options = "sslmode=verify-full&sslrootcert={ca}&sslcert={client_pem}&sslkey={client_pem}"
    url = server.with_options(server.new_url("strict"), options)
    kit = kill_kit(
        """
@jobs.job(name="count", max_attempts=1, timeout=30, executor="process")
def count(n: int, ctx: Context) -> None:
    if n:
        count.enqueue(n - 1)
    note("count", ctx)
""",
        job=JOB,
    )
    worker = kit.start(url=url).ready()
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(URL, url)
        importlib.import_module(kit.name).count.enqueue(2)
    assert worker.pid not in {effect.pid for effect in kit.wait_for("count", 3)}


# contract: R3
@all_on_sqlite("how", ["sleeps", "ignores SIGTERM", "has children", "has a session apart", "burns"])
def test_the_process_and_its_children_are_killed_at_the_deadline(
    kill_kit: Any, engine: sa.Engine, how: str, dialect: str
) -> None:
    does = {
        "sleeps": "time.sleep(60)",
        "ignores SIGTERM": "signal.signal(signal.SIGTERM, signal.SIG_IGN); time.sleep(60)",
        "has children": "child = subprocess.Popen(['sleep', '60']); note(str(child.pid), ctx); child.wait()",
        "has a session apart": "child = subprocess.Popen(['sleep', '60'], start_new_session=True); "
        "note(str(child.pid), ctx); child.wait()",
        "burns": "pow(7, 10**9)",  # one step of the interpreter, so no other thread of the process runs
    }[how]
    kit = kill_kit(
        HEAD
        + f"""
@jobs.job(name="work", max_attempts=1, timeout=1, executor="process")
def work(ctx: Context) -> None:
    note("start", ctx)
    {does}
""",
        job={**JOB, "errors": "full"},
    )
    kit.module.work.enqueue()
    worker = kit.start()
    row = ended(kit, engine)
    assert (row.state, row.category) == ("dead", "timed_out")
    [attempt] = wait_until(lambda: kit.module.app.jobs.attempts(row.id), what=kit.story)
    assert attempt.error_text.startswith("TimeoutError")
    if how != "burns":  # then the process can't say where its handler is
        assert attempt.error_location.endswith(" work")
        assert ", in work\n" in worker.stderr
    assert (row.finished_at - row.claimed_at).total_seconds() < 20  # no overrun, though it could go on for a minute
    left = {effect.pid for effect in kit.effects()} | {int(each.what) for each in kit.effects() if each.what.isdigit()}
    wait_until(lambda: all(map(is_gone, left)), what=lambda: f"{left}. {kit.story()}")
    worker.term()
    assert worker.wait() == 0


# contract: R3, R4
@all_on_sqlite("how", ["crashes", "exits", "SystemExit", "eats memory", "fails oddly", "floods its output"])
def test_a_crash_ends_only_its_attempt(kill_kit: Any, engine: sa.Engine, how: str, dialect: str) -> None:
    does, error, summary = {
        "crashes": ("os.kill(os.getpid(), signal.SIGSEGV)", "rowlock.errors.HandlerKilled", "it was ended by SIGSEGV"),
        "exits": ("os._exit(3)", "rowlock.errors.HandlerKilled", "it ended with exit code 3"),
        "SystemExit": ("sys.exit(3)", "SystemExit", None),
        "eats memory": ("limit(); bytearray(10**10)", "MemoryError", None),
        "fails oddly": ("raise Odd(1, 2)", "Odd", None),
        "floods its output": ("sys.stdout.write('x' * 10**6); sys.stdout.flush(); 1 / 0", "ZeroDivisionError", None),
    }[how]
    kit = kill_kit(
        HEAD
        + f"""
def limit() -> None:
    import resource
    resource.setrlimit(resource.RLIMIT_AS, (2**31, 2**31))

class Odd(Exception):
    def __init__(self, one, two):
        super().__init__("odd")

@jobs.job(name="work", max_attempts=2, timeout=30, executor="process")
def work(ctx: Context) -> None:
    note("start", ctx)
    {does}

@jobs.job(name="beside", max_attempts=1, timeout=30)
async def beside(ctx: Context) -> None:
    await ahold("end", ctx)
    note("beside", ctx)
""",
        job=JOB,
    )
    beside = kit.module.beside.enqueue()
    failing = kit.module.work.enqueue()
    worker = kit.start()
    Table(engine).wait(lambda rows: "dead" in {row.state for row in rows}, story=kit.story)
    row = kit.module.app.jobs.get(failing.id)
    assert row.error_class.removeprefix(f"{kit.name}.") == error
    assert (row.error_summary or "").endswith(summary or "")
    if summary is None:
        assert f"{kit.name}.py:" in row.error_location
        assert row.error_location.endswith(" work")
    kit.release("end")
    Table(engine).wait(lambda rows: {row.id: row.state for row in rows}[beside.id] == "succeeded", story=kit.story)
    assert worker.running


# contract: R3, S8, H5
def test_process_output_is_attributed_to_its_job(kill_kit: Any, engine: sa.Engine) -> None:
    kit = kill_kit(
        HEAD
        + """
class Odd(Exception):
    def __init__(self, one, two):
        super().__init__("odd")

@jobs.job(name="read", max_attempts=1, timeout=30, executor="process")
def read(ctx: Context) -> None:
    if os.fork() == 0:
        sys.exit(0)
    print("a word")
    log.warning("this is %s", "odd", extra={"odd": Odd(1, 2)})
    threading.Thread(target=lambda: (time.sleep(0.5), ctx.progress(9)), daemon=True).start()
    open("/nowhere")

@jobs.job(name="next", max_attempts=1, timeout=30, executor="process")
def next_(ctx: Context) -> None:
    note("next", ctx)
    time.sleep(2)
""",
        job={**JOB, "workers": 1, "errors": "full"},
    )
    first, second = kit.module.read.enqueue().id, kit.module.next_.enqueue().id
    worker = kit.start()
    records = kit.module.app.jobs
    wait_until(lambda: records.get(second).state == "succeeded", what=kit.story)
    assert (records.get(first).error_class, records.get(first).error_summary) == (
        "FileNotFoundError",
        "[Errno 2] No such file or directory: '/nowhere'",
    )
    assert records.get(second).progress is None
    assert "a word" in worker.stderr
    assert f"this is odd [job {first} ('read')]" in worker.stderr


# contract: R3
@all_on_sqlite("how", ["killed", "frozen"])
def test_the_death_of_an_idle_process_harms_no_job(kill_kit: Any, engine: sa.Engine, how: str, dialect: str) -> None:
    kit = kill_kit(
        HEAD
        + """
@jobs.job(name="work", max_attempts=1, timeout=30, executor="process")
def work(ctx: Context) -> None:
    note("work", ctx)
""",
        job=JOB,
    )
    kit.module.work.enqueue()
    kit.start()
    [first] = kit.wait_for("work")
    Table(engine).wait(lambda rows: rows[0].state == "succeeded")
    os.kill(first.pid, signal.SIGKILL if how == "killed" else signal.SIGSTOP)
    kit.module.work.enqueue()
    Table(engine).wait(lambda rows: [row.state for row in rows] == ["succeeded"] * 2, story=kit.story)


# contract: R3
@pytest.mark.databases("sqlite", reason="R3: the database has no part in it")
@pytest.mark.parametrize("when", ["before the call is sent", "with the call unread"])
def test_a_process_that_dies_after_its_last_reply_costs_no_attempt(kill_kit: Any, engine: sa.Engine, when: str) -> None:
    kit = kill_kit(
        HEAD
        + """
from rowlock.worker.handler_processes.process import HandlerProcess

async def answered(self):
    return True

@jobs.job(name="work", max_attempts=1, timeout=60, executor="process")
def work(ctx: Context) -> None:
    note("work", ctx)
""",
        after=only_in_workers("HandlerProcess.ping = answered"),
        job=JOB,
    )
    kit.module.work.enqueue()
    kit.start()
    [first] = kit.wait_for("work", timeout=60)
    Table(engine).wait(lambda rows: rows[0].state == "succeeded")
    if when == "with the call unread":
        os.kill(first.pid, signal.SIGSTOP)
        wait_until(lambda: psutil.Process(first.pid).status() == psutil.STATUS_STOPPED)
        kit.module.work.enqueue()
        Table(engine).wait(lambda rows: rows[1].state == "running")
        os.kill(first.pid, signal.SIGKILL)
    else:
        os.kill(first.pid, signal.SIGKILL)
        wait_until(lambda: is_gone(first.pid))
        kit.module.work.enqueue()
    wait_until(lambda: Table(engine).rows()[1].state in ("succeeded", "dead"), 60, kit.story)
    assert [(row.state, row.attempt) for row in Table(engine).rows()] == [("succeeded", 1)] * 2


# contract: R3, C4
def test_the_process_ends_with_its_worker(kill_kit: Any, engine: sa.Engine) -> None:
    kit = kill_kit(
        HEAD
        + """
@jobs.job(name="work", max_attempts=2, timeout=60, executor="process")
def work(ctx: Context) -> None:
    child = subprocess.Popen(["sleep", "60"], start_new_session=True)
    note(str(child.pid), ctx)
    hold("middle", ctx)
    note("end", ctx)

@jobs.job(name="fork", max_attempts=1, timeout=60)
def fork(ctx: Context) -> None:
    if os.fork() == 0:
        hold("middle")  # it outlives the worker, and must not hide that this one is gone
        os._exit(0)
    note("forked", ctx)
""",
        job=JOB,
    )
    work = kit.module.work.enqueue()
    worker = kit.start()
    wait_until(lambda: len(kit.effects()) >= 2, what=kit.story)
    handler, child = kit.effects()[0].pid, int(kit.effects()[0].what)
    kit.module.fork.enqueue()
    kit.wait_for("forked")
    worker.kill()
    try:
        wait_until(lambda: is_gone(handler) and is_gone(child), what=kit.story)
    finally:
        kit.release("middle")
    Table(engine).end_leases()
    kit.start()
    Table(engine).wait(lambda rows: rows[0].state == "succeeded", story=kit.story)
    assert (kit.module.app.jobs.get(work.id).attempt, len(kit.effects("end"))) == (2, 1)


# contract: R3, C4
def test_a_process_holding_the_gil_does_not_outlive_its_worker(kill_kit: Any, engine: sa.Engine) -> None:
    kit = kill_kit(
        HEAD
        + """
@jobs.job(name="work", max_attempts=2, timeout=600, executor="process")
def work(ctx: Context) -> None:
    note("start", ctx)
    if ctx.attempt == 1:
        pow(7, 10**9)  # one step of the interpreter
""",
        job=JOB,
        beside=True,
    )
    kit.module.work.enqueue()
    worker = kit.start()
    [begun] = kit.wait_for("start")
    worker.kill()
    wait_until(lambda: is_gone(begun.pid), 5, kit.story)
    kit.start()  # on the same machine: it doesn't wait for the lease
    row = ended(kit, engine)
    assert (row.state, row.attempt) == ("succeeded", 2)


# contract: R3
def test_leftover_children_hide_no_crash(kill_kit: Any, engine: sa.Engine) -> None:
    kit = kill_kit(
        HEAD
        + """
@jobs.job(name="work", max_attempts=1, timeout=60, executor="process")
def work(ctx: Context) -> None:
    if os.fork() == 0:
        os.setsid()
        time.sleep(30)
    os.system("sleep 30 &")
    os._exit(5)
""",
        job=JOB,
    )
    kit.module.work.enqueue()
    kit.start()
    assert ended(kit, engine).error_summary.endswith("it ended with exit code 5")


# contract: R3
def test_a_script_that_starts_its_worker_at_once_is_refused(kill_kit: Any, engine: sa.Engine, tmp_path: Path) -> None:
    kit = kill_kit("")  # for the database
    script = tmp_path / "alone.py"
    script.write_text(
        """
import os, time
from rowlock import App
app = App(os.environ["ROWLOCK_TEST_URL"])

@app.job(max_attempts=1, timeout=30, executor="process")
def work() -> None: ...

app.migrate()
if not app.jobs.list(queue="default").items:
    work.enqueue()
with app.worker_thread():
    while app.jobs.list(queue="default").items[0].state not in {"dead", "succeeded"}:
        time.sleep(0.05)
"""
    )
    alone = kit._add([sys.executable, str(script)], None, fork=False)
    assert alone.wait() == 0
    [row] = Table(engine).rows()
    assert (row.state, row.error_class) == ("dead", "rowlock.errors.StartRefused")
    assert "Start the worker under `if __name__" in alone.stderr


# contract: M6, O4
@mostly_slow("sqlite")
def test_shutdown_and_cancellation_reach_the_process(kill_kit: Any, engine: sa.Engine) -> None:
    kit = kill_kit(
        HEAD
        + """
@jobs.job(name="polite", max_attempts=2, timeout=60, executor="process")
def polite(ctx: Context) -> None:
    note("start", ctx)
    while not catches_stop(ctx):
        time.sleep(0.02)
    note("stopped", ctx)
    raise Ack

@jobs.job(name="stubborn", max_attempts=2, timeout=60, executor="process")
def stubborn(ctx: Context) -> None:
    note("start", ctx)
    time.sleep(60)
""",
        job=JOB,
        runtime={"mode": "worker", "shutdown_ms": 1_000},
    )
    stubborn = kit.module.stubborn.enqueue()
    worker = kit.start()
    [begun] = kit.wait_for("start")
    kit.module.app.jobs.cancel(stubborn.id)
    Table(engine).wait(lambda rows: rows[0].state == "cancelled", story=kit.story)
    wait_until(lambda: is_gone(begun.pid))
    again, polite = kit.module.stubborn.enqueue(), kit.module.polite.enqueue()
    kit.wait_for("start", 3)
    worker.term()
    assert worker.wait() == 0
    states = {row.id: (row.state, row.attempt) for row in Table(engine).rows()}
    assert (states[again.id], states[polite.id]) == (("pending", 0), ("succeeded", 1))
    assert all(is_gone(effect.pid) for effect in kit.effects())


# contract: R3
def test_an_import_failure_in_the_process_is_reported(kill_kit: Any, engine: sa.Engine) -> None:
    kit = kill_kit(
        HEAD
        + """
from rowlock.worker.runtime.this_process import is_handler_process

if is_handler_process():
    raise RuntimeError("not here")

@jobs.job(name="work", max_attempts=1, timeout=30, executor="process")
def work() -> None: ...
""",
        job=JOB,
    )
    kit.module.work.enqueue()
    worker = kit.start()
    row = ended(kit, engine)
    assert row.error_class == "RuntimeError"
    assert "not here" in worker.stderr
    os.kill(worker.pid, signal.SIGTERM)
    assert worker.wait() == 0


def test_is_gone_detects_ended_processes() -> None:
    assert not is_gone(os.getpid())
    with pytest.raises(ProcessLookupError):
        os.kill(2**22 + 1, 0)
    assert is_gone(2**22 + 1)


# contract: J3, J10
@pytest.mark.databases("sqlite", reason="the messages to the process don't depend on the database")
def test_the_process_runs_a_job_of_an_earlier_signature(
    kill_kit: Any, engine: sa.Engine, app_factory: Any, jobs: Any
) -> None:
    kit = kill_kit(
        """
@jobs.job(name="encode", max_attempts=1, timeout=30, executor="process")
def encode(ctx: Context, video: int, *, size="small"):
    note(f"{video} {size}", ctx)
    return True
""",
        job=JOB,
    )

    @jobs.job(name="encode", max_attempts=1, timeout=30)
    def earlier(video): ...

    app_factory(jobs)
    earlier.enqueue(7)
    kit.start()
    assert ended(kit, engine).state == "succeeded"
    assert len(kit.effects("7 small")) == 1


# contract: U4, V2
@pytest.mark.databases("postgresql", "mariadb", "mysql", reason="V2: SQLite has no connection to lose")
def test_an_outage_in_a_transaction_step_spends_no_attempt(kill_kit: Any, database_url: str) -> None:
    kit = kill_kit("""
@jobs.job(name="book", max_attempts=1, count_interruptions=False, timeout=60, executor="process")
def book(ctx: Context) -> None:
    ctx.transaction("book", lambda: hold("middle", ctx))
    note("booked")
""")
    kit.module.book.enqueue()
    with Proxy(database_url) as proxy:
        kit.start(url=proxy.url)
        kit.wait_for("middle", timeout=60)
        proxy.mode("reset")
        proxy.mode("pass")
        kit.release("middle")
        kit.wait_for("booked")
    assert [each.attempt for each in kit.effects("middle")] == [1, 1]
