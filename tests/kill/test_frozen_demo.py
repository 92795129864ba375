"""The demo on a busy machine, where its main process falls behind its workers."""

import contextlib
import signal
import sqlite3
import subprocess
import sys
import time
from pathlib import Path

from support.waiting import wait_until


def test_the_slow_jobs_wait_for_a_kill_that_comes_late(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "rowlock", "demo", "--output", str(tmp_path)]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as demo:
        try:
            wait_until((tmp_path / "worker-b.log").exists, 60)
            demo.send_signal(signal.SIGSTOP)
            time.sleep(15)
            demo.send_signal(signal.SIGCONT)
            assert demo.wait(60) == 0
        finally:
            demo.kill()
    with contextlib.closing(sqlite3.connect(tmp_path / "newsroom.db")) as tables:
        assert tables.execute("SELECT attempt FROM rowlock_job WHERE key = 'publish:1'").fetchone() == (2,)
        assert tables.execute("SELECT count(*) FROM stage WHERE name = 'send'").fetchone() == (2,)
