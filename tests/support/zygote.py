"""Start Python processes quickly by forking a process that has already imported everything.

Tests of the command's startup use `python -m rowlock` instead.
`run_python("-m", "pytest", folder=folder)` runs a program to completion. `Forked` is a process that a test controls.
"""

import atexit
import contextlib
import gc
import json
import os
import runpy
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path
from typing import Any, TextIO

TESTS = Path(__file__).parents[1]
PYTHONPATH = os.environ.get("PYTHONPATH")
"""Captured before the first test, because tests add their own folders to it."""


# --- in the test's process -----------------------------------------------------------------------------------


class Zygote:
    """The fork server. It starts on first use and exits with the test process."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._line: TextIO | None = None
        self._requests = 0

    def ask(self, **request: Any) -> Any:
        with self._lock:
            if self._line is None:
                self._start()
            assert self._line
            self._requests += 1
            self._line.write(json.dumps(request | {"id": self._requests}) + "\n")
            self._line.flush()
            while True:  # skip the reply to a request that Ctrl+C interrupted
                line = self._line.readline()
                assert line, "the zygote has ended"
                id, answer = json.loads(line)
                if id == self._requests:
                    return answer

    def split_off(self) -> None:
        """Fork the zygote from this process, which has already imported everything."""
        ours, theirs = socket.socketpair()
        if os.fork() == 0:
            ours.close()
            os.dup2(theirs.fileno(), 0)
            os.dup2(theirs.fileno(), 1)
            sys.exit(serve())
        theirs.close()
        self._line = ours.makefile("rw")
        ours.close()

    def _start(self) -> None:
        path = os.pathsep.join(filter(None, [str(TESTS), PYTHONPATH]))
        env = {**os.environ, "PYTHONPATH": path, "PYTHONUNBUFFERED": "1"}
        ours, theirs = socket.socketpair()
        command = [sys.executable, "-m", "support.zygote"]
        # Not in the folder of the test that asks first: every fork would find that test's modules.
        self._process = subprocess.Popen(
            command, cwd=TESTS, env=env, start_new_session=True, stdin=theirs, stdout=theirs
        )
        theirs.close()
        self._line = ours.makefile("rw")
        ours.close()
        atexit.register(self.close)

    def close(self) -> None:
        if self._line is not None:
            self._line.close()
            self._line = None
            self._process.wait(10)


ZYGOTE = Zygote()


class Forked:
    """A forked process, as far as tests use a `subprocess.Popen`.

    `arguments` are those of `rowlock`, or of `python` if they begin with `-m` or the path of a program. It prints to
    `log`, its errors to `errors` if that is given.
    """

    def __init__(
        self, arguments: list[str], folder: Path, env: dict[str, str], log: Path, errors: Path | None = None
    ) -> None:
        self.pid: int = ZYGOTE.ask(fork=arguments, folder=str(folder), env=env, log=str(log), errors=str(errors or log))
        self.returncode: int | None = None

    def poll(self) -> int | None:
        if self.returncode is None:
            self.returncode = ZYGOTE.ask(poll=self.pid)
        return self.returncode

    def wait(self, timeout: float) -> int:
        from support.waiting import TookTooLong, wait_until

        try:
            wait_until(lambda: self.poll() is not None, timeout)
        except TookTooLong:
            raise subprocess.TimeoutExpired("a forked worker", timeout) from None
        assert self.returncode is not None
        return self.returncode

    def send_signal(self, number: signal.Signals) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)


def run_python(
    *arguments: str | Path, folder: Path, timeout: float = 60, **environment: str
) -> subprocess.CompletedProcess[str]:
    """Run `python ARGUMENTS` in `folder` to completion, with `environment` added."""
    command = [str(argument) for argument in arguments]
    with tempfile.TemporaryDirectory() as kept:
        printed, errors = Path(kept, "out"), Path(kept, "err")
        process = Forked(command, folder, {**os.environ, **environment}, printed, errors)
        try:
            code = process.wait(timeout)
        except BaseException:
            os.killpg(process.pid, signal.SIGKILL)
            print(printed.read_text(errors="replace"), errors.read_text(errors="replace"))
            raise
        return subprocess.CompletedProcess(command, code, printed.read_text(), errors.read_text())


# --- in the forking process ----------------------------------------------------------------------------------


def serve() -> None:
    """Serve fork requests until stdin closes, then kill all children."""
    _import_everything()
    pids: set[int] = set()
    exit_codes: dict[int, int | None] = {}  # two threads can poll the same child
    for line in os.fdopen(0, closefd=False):
        request = json.loads(line)
        answer: int | None = None
        if "poll" in request:
            pid = request["poll"]
            if pid in pids:
                reaped, status = os.waitpid(pid, os.WNOHANG)
                exit_codes[pid] = os.waitstatus_to_exitcode(status) if reaped else None
                pids.discard(reaped)
            answer = exit_codes[pid]
        else:
            answer = os.fork()
            if answer == 0:
                return _become(request)
            pids.add(answer)
        os.write(1, json.dumps([request["id"], answer]).encode() + b"\n")
    for pid in pids:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(pid, signal.SIGKILL)
    return None


def _become(request: dict[str, Any]) -> None:
    os.setsid()
    os.chdir(request["folder"])
    os.environ.clear()
    os.environ.update(request["env"])
    time.tzset()
    appended = os.O_WRONLY | os.O_CREAT | os.O_APPEND
    for target, name, how in (
        (0, os.devnull, os.O_RDONLY),
        (1, request["log"], appended),
        (2, request["errors"], appended),
    ):
        opened = os.open(name, how)
        os.dup2(opened, target)
        os.close(opened)
    sys.path[:0] = filter(None, request["env"].get("PYTHONPATH", "").split(os.pathsep))
    first, *others = request["fork"]
    if first == "-m":
        sys.path.insert(0, request["folder"])
        sys.argv = others
        runpy.run_module(others[0], run_name="__main__", alter_sys=True)
    elif first.endswith(".py"):
        sys.path.insert(0, str(Path(first).absolute().parent))
        sys.argv = request["fork"]
        runpy.run_path(first, run_name="__main__")
    else:
        from rowlock.cli import main

        sys.argv = ["rowlock", *request["fork"]]
        main()


def _import_everything() -> None:
    import importlib

    names = (
        "uvloop asyncpg psycopg asyncmy pymysql sqlite3 rowlock.app rowlock.cli.root rowlock.cli.run "
        "rowlock.cli.logs rowlock.cli.lookup rowlock.worker.process.serve rowlock.store.migrations "
        "sqlalchemy.dialects.postgresql.asyncpg sqlalchemy.dialects.postgresql.psycopg "
        "sqlalchemy.dialects.mysql.asyncmy sqlalchemy.dialects.mysql.mariadb "
        "sqlalchemy.dialects.mysql.pymysql sqlalchemy.dialects.sqlite support.effects pydantic pytest "
        "rowlock.testing.plugin rowlock.testing.case"
    )
    for name in names.split():
        importlib.import_module(name)
    importlib.import_module("rowlock.worker.runtime.modules").load_all()
    gc.freeze()  # otherwise garbage collection makes each fork copy these pages


if __name__ == "__main__":
    serve()
