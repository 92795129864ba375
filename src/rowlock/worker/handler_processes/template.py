"""The template of `rowlock run --preload`: a fork of the worker from just after its import, which forks handlers.

The worker can't fork them itself, because it has threads, a loop and connections by then. multiprocessing's forkserver
would import the program a second time, can't call a factory, and is the same one that handlers use.

The template only answers requests, and exits when the worker's socket closes. It reaps a process only when asked, so
that the PID can't be reused while the worker may still kill it. If it is gone, handler processes import the program.
"""

import gc
import json
import os
import signal
import socket
import sys
import threading
import time
import traceback
import warnings
from collections.abc import Callable, Collection, Generator, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

from rowlock.errors import StartRefused
from rowlock.model.messages.log import log
from rowlock.worker.handler_processes import child, fork_safety
from rowlock.worker.runtime import modules
from rowlock.worker.runtime.forks import close_in_forks, stop_closing_in_forks

REPLY_S = 10.0
"""How long the worker waits for an answer before it gives the template up. A fork takes milliseconds."""
EXIT_POLL_S = 0.005
MAX_MESSAGE_BYTES = 65_536

_current: Template | None = None


@contextmanager
def preloaded(private: Collection[int]) -> Generator[None]:
    """Fork handler processes from this process's present state while the block lasts. Enter it before the event loop.

    `private` has the file descriptors that only the worker may keep. Raises `StartRefused` if a fork isn't safe.
    """
    global _current  # noqa: PLW0603 - a fact about the whole process
    modules.load_all()
    with closing(Template(private)) as template:
        template.refuse_if_unsafe()
        _current = template
        try:
            yield
        finally:
            _current = None


def fork() -> tuple[ForkedProcess, socket.socket] | None:
    """Start a handler process, and return it with its socket. Return None if there is no template to do that."""
    return None if _current is None else _current.fork()


class Template:
    """The worker's side of the template. Any thread may use it."""

    def __init__(self, private: Collection[int]) -> None:
        self._lock = threading.RLock()
        self._socket, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        self._socket.settimeout(REPLY_S)
        for number in (self._socket.fileno(), *private):
            close_in_forks(number)
        fork_safety.close_idle_connections()
        gc.freeze()  # a collection writes to every object, so each process would copy the whole program's memory
        threads = [each for each in threading.enumerate() if each is not threading.current_thread()]
        with theirs:
            self._pid = _run_in_fork(lambda: _serve(theirs, threads))

    def refuse_if_unsafe(self) -> None:
        """Raise `StartRefused` if the template has inherited a connection or a written file, or has lost a thread."""
        report = self.ask("inspect")
        if report is None:
            raise StartRefused("--preload couldn't fork this program and inspect it in /proc. Leave the option out.")
        connections, files, threads = report
        if connections:
            raise StartRefused(
                f"--preload would share the connections that the import has left open: {_listed(connections)}. Close "
                "them before the import ends, or open them at their first use, or leave the option out."
            )
        if files:
            raise StartRefused(
                f"--preload would share the files that the import has left open for writing: {_listed(files)}. Open "
                'them in the job, or in the mode "a" if they are logs or locks, or leave the option out.'
            )
        if threads := threads + fork_safety.native_threads():
            raise StartRefused(
                "With --preload, handler processes would lack the threads that the import has started: "
                f"{_listed(threads)}. Start them at their first use, or again in "
                "os.register_at_fork(after_in_child=…), or leave the option out."
            )

    def fork(self) -> tuple[ForkedProcess, socket.socket] | None:
        """Start a handler process, and return it with its socket. Return None if the template can't do that."""
        ours, theirs = socket.socketpair()
        with theirs:
            pid = self.ask("fork", descriptors=[theirs.fileno()])
        if pid is None:
            ours.close()  # ends a process that the template has started after all
            return None
        return ForkedProcess(self, pid), ours

    def ask(self, *request: str | int, descriptors: Sequence[int] = ()) -> Any:
        """Send a request, and return the answer. Return None if the template is gone."""
        with self._lock:
            if self._socket.fileno() < 0:
                return None
            try:
                socket.send_fds(self._socket, [json.dumps(request).encode()], descriptors)
                return json.loads(self._socket.recv(MAX_MESSAGE_BYTES))
            except OSError, ValueError:
                self.close()
        log.warning(
            "the process of --preload (%d) is gone, so each new handler process imports the program. Restart the "
            "worker to preload again.",
            self._pid,
        )
        return None

    def close(self) -> None:
        """End the template. Its handler processes go on."""
        with self._lock:
            if self._socket.fileno() >= 0:
                stop_closing_in_forks(self._socket.fileno())
                self._socket.close()
                with suppress(OSError):  # the program has reaped it
                    os.kill(self._pid, signal.SIGKILL)
                    os.waitpid(self._pid, 0)


class ForkedProcess:
    """A handler process from the template. It has what the worker uses of a `Popen`."""

    def __init__(self, template: Template, pid: int) -> None:
        self.pid = pid
        self._template = template
        self._waiting = threading.Lock()
        self._exit_code: int | None = None

    def wait(self) -> int:
        """Wait for the process, which the worker has killed, and return its exit code.

        Without the template, nobody knows whether it had ended before, so this returns the code of that kill.
        """
        with self._waiting:
            while self._exit_code is None:
                match self._template.ask("reap", self.pid):
                    case None:
                        self._exit_code = -signal.SIGKILL
                    case "running":
                        time.sleep(EXIT_POLL_S)
                    case exit_code:
                        self._exit_code = int(exit_code)
            return self._exit_code


def _listed(names: Sequence[str]) -> str:
    return ", ".join(dict.fromkeys(names))


def _run_in_fork(function: Callable[[], None]) -> int:
    """Call the function in a new process, which then exits. Return its PID."""
    sys.stdout.flush()  # or both processes would print the buffer
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # `refuse_if_unsafe` judges threads
        pid = os.fork()
    if pid:
        return pid
    try:
        with suppress(ConnectionError, EOFError):  # the worker is gone
            function()
        os._exit(0)
    except BaseException:  # noqa: BLE001 - a fork must never return into the worker's code
        traceback.print_exc()
    finally:
        os._exit(1)


# --- in the template ------------------------------------------------------------------------------------------


def _serve(worker: socket.socket, threads: Sequence[threading.Thread]) -> None:
    """Answer the worker until it is gone. `threads` are those that it had at the fork."""
    os.setsid()
    child.ignore_shutdown_signals()
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # the program's handler might reap the processes
    with Path(os.devnull).open("rb") as nothing:
        os.dup2(nothing.fileno(), 0)
    worker.setblocking(True)  # the program may have set a default timeout
    close_in_forks(worker.fileno())
    fork_safety.stop_sharing()
    while True:
        request, descriptors, _, _ = socket.recv_fds(worker, MAX_MESSAGE_BYTES, 1)
        answer: object
        match json.loads(request or "[]"):
            case ["inspect"]:
                connections = [*fork_safety.open_connections().values(), *fork_safety.shared_pipes()]
                answer = connections, fork_safety.written_files(), fork_safety.lost_threads(threads)
            case ["fork"]:
                answer = _fork_handler_process(child.main, descriptors[0]) if descriptors else None
            case ["reap", pid]:
                reaped, status = os.waitpid(pid, os.WNOHANG)
                answer = os.waitstatus_to_exitcode(status) if reaped else "running"
            case _:
                return
        worker.send(json.dumps(answer).encode())


def _fork_handler_process(main: Callable[[int], None], number: int) -> int | None:
    """Run `main` on this socket in a new process, and return its PID. Return None if the system refuses."""
    connections: set[int] = set()

    def handle_jobs() -> None:
        fork_safety.stop_sharing()
        main(number)

    try:
        # A thread that runs here too, such as an exporter of metrics, may have connected since the start.
        connections = fork_safety.open_connections().keys() - {number}
        for each in connections:
            close_in_forks(each)
        pid = _run_in_fork(handle_jobs)
        os.setpgid(pid, pid)  # before the answer, because the worker kills the process by its group
    except OSError:  # the worker then tries `Popen`, and reports the shortage
        return None
    finally:
        os.close(number)
        for each in connections:
            stop_closing_in_forks(each)
    return pid
