"""Jobs are freed before their lease ends only if their worker is certainly dead (K9)."""

from __future__ import annotations

import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from rowlock import App
from rowlock.store.workers import write_alive
from rowlock.worker.runtime import liveness, this_process
from support.databases import Database
from support.kill import only_in_workers
from support.live import Live
from support.waiting import wait_until_async

HOLDER = """
import os, sys
from rowlock.worker.runtime import liveness, this_process
liveness.lock_own_file()
name = this_process.name()
if os.fork() == 0:
    print(name, flush=True)
sys.stdin.read()
"""


# contract: K9
def test_only_a_free_lock_proves_that_a_worker_is_dead(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    with subprocess.Popen([sys.executable, "-c", HOLDER], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout
        name = holder.stdout.readline().decode().strip()
        assert not liveness.is_dead(name)
        holder.kill()
        holder.wait()
        assert liveness.is_dead(name), "though its fork lives"
    [file] = tmp_path.glob("*/*")
    file.parent.chmod(0o777)
    assert not liveness.is_dead(name), "anybody could have written the file"
    file.parent.chmod(0o700)
    file.write_text("")
    assert not liveness.is_dead(name), "it was never locked"
    file.unlink()
    assert not liveness.is_dead(name)


# contract: K9
async def test_a_worker_with_a_hidden_pid_is_not_considered_dead(
    app_factory: Callable[..., App], database: Database
) -> None:
    live = Live(app_factory, database)

    @live.jobs.job(max_attempts=1, timeout=30, name="pay")
    async def pay() -> None: ...

    hidden = this_process.name_of(2**22 + 1, "hidden")  # not in /proc, as with hidepid=2
    live.store.run(write_alive, hidden, "1.0", {"default": 1}, this_process.pid_namespace())
    async with live.worker():
        await wait_until_async(lambda: live.app.health()["loops"]["heartbeat"]["beat"])
        assert hidden in {worker.name for worker in live.app.workers.list()}


# contract: K9
def test_a_worker_that_its_first_job_kills_is_found_by_its_successor(kill_kit: Any, database: Database) -> None:
    late_heartbeat = """
from rowlock.worker.maintenance.heartbeat import HeartbeatWriter

async def work_late(self, work=HeartbeatWriter.work):
    await asyncio.sleep(0.5)
    return await work(self)

HeartbeatWriter.work = work_late
"""
    program = """
@jobs.job(name="crash", max_attempts=2, timeout=500, lease=600)
def crash(ctx: Context) -> None:
    if ctx.attempt == 1:
        os.kill(os.getpid(), 9)
    note("again")
"""
    kit = kill_kit(program, after=only_in_workers(late_heartbeat), beside=True)
    kit.module.crash.enqueue()
    assert kit.start().wait() == -signal.SIGKILL
    kit.start()
    kit.wait_for("again", timeout=60)
