"""Windows and macOS, by imitation only: see support/imitation (K10)."""

import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

from support.kill import TESTS, is_gone
from support.story import Table
from support.waiting import wait_until

pytestmark = pytest.mark.databases("sqlite", reason="K10: only SQLite uses file locks")
windows = pytest.mark.parametrize("system", ["windows"])

WORK = """
@jobs.job(name="work", max_attempts=2, timeout=60, transactional=True)
def work(ctx: Context) -> None:
    hold("middle", ctx)

@jobs.job(name="encode", max_attempts=1, timeout=2, executor="process", queue="videos")
def encode(ctx: Context) -> None:
    hold("encoding", ctx)

Cron("0 3 * * *", timezone="Europe/Berlin")
"""


@pytest.fixture
def kit(kill_kit: Any, engine: sa.Engine, monkeypatch: pytest.MonkeyPatch, system: str) -> Any:
    monkeypatch.setenv("PYTHONPATH", str(TESTS / "support" / "imitation"))
    monkeypatch.setenv("ROWLOCK_TEST_SYSTEM", system)
    return kill_kit(WORK, beside=True, health={"port": 0})


# contract: K10, K9
@pytest.mark.parametrize("system", ["windows", "macos"])
def test_a_worker_takes_over_from_a_killed_one(kit: Any, engine: sa.Engine) -> None:
    app = kit.module.app
    first = kit.run("run", f"{kit.name}:app", "--queue=default")
    wait_until(app.workers.list, what=kit.story)
    kit.module.work.enqueue()
    kit.wait_for("middle")
    first.kill()
    kit.release("middle")
    second = kit.run("run", f"{kit.name}:app", "--queue=default")
    wait_until(lambda: Table(engine).states() == {"succeeded": 1}, what=kit.story)  # long before the lease ends
    second.interrupt()
    assert second.wait() == 0


# contract: K10
@windows
def test_enqueue_and_the_test_kit_work(kit: Any) -> None:
    kit.release("middle")
    kit.release("encoding")
    (kit.folder / "test_shop.py").write_text(f"""
import asyncio, os
from rowlock.testing import TestApp
from {kit.name} import app, encode, work

def test_jobs_run_on_the_imitated_system():
    assert not hasattr(os, "fork")
    with TestApp(app) as case:
        work.enqueue()
        asyncio.run(encode.aenqueue())
        case.drain()
""")
    assert kit._add([sys.executable, "-m", "pytest", "test_shop.py"], None, fork=False).wait() == 0
    assert {effect.what for effect in kit.effects()} == {"middle", "encoding"}


# contract: K10
@windows
@pytest.mark.parametrize(("flags", "named"), [([], "Job 'encode'"), (["--processes=2"], "--processes")])
def test_what_needs_posix_is_refused_at_the_start(kit: Any, flags: list[str], named: str) -> None:
    worker = kit.run("run", f"{kit.name}:app", *flags)
    assert worker.wait() == 1
    assert named in worker.stderr
    assert "POSIX" in worker.stderr
    assert "Traceback" not in worker.stderr


# contract: K10
@windows
@pytest.mark.slow
def test_the_demo_works(kit: Any) -> None:
    assert kit.run("demo").wait(90) == 0


# Like the python.exe of a venv on Windows, this starts the interpreter as a child that ends with it.
LAUNCHER = f"""#!/usr/bin/env -S "{sys.executable}"
import ctypes, signal, subprocess, sys
PR_SET_PDEATHSIG = 1
end_with_parent = lambda: ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
child = subprocess.Popen([sys.executable, *sys.argv[1:]], preexec_fn=end_with_parent)
signal.signal(signal.SIGTERM, lambda *_: child.terminate())
sys.exit(child.wait())
"""


# contract: K10
@pytest.mark.skipif(sys.platform != "linux", reason="the launcher needs prctl")
def test_the_demo_works_behind_a_launcher(tmp_path: Path) -> None:
    launcher = tmp_path / "python"
    launcher.write_text(LAUNCHER)
    launcher.chmod(0o755)
    program = f"import sys; sys.executable = {str(launcher)!r}; from rowlock.cli import main; main()"
    subprocess.run([sys.executable, "-c", program, "demo", "--output", tmp_path / "out"], check=True)


# contract: K10, R3
@pytest.mark.parametrize("system", ["macos"])
def test_a_supervisor_and_handler_processes_need_no_proc(kit: Any) -> None:
    kit.module.encode.enqueue()
    supervisor = kit.run("run", f"{kit.name}:app", "--max-memory=9000")
    [begun] = kit.wait_for("encoding")
    wait_until(lambda: is_gone(begun.pid), what=kit.story)
    supervisor.term()
    assert supervisor.wait() == 0
