"""A run with Celery's tasks: start, inject faults, drain, and copy the jobs."""

import importlib
import json
import os
import signal
import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import psutil
import sqlalchemy as sa
from kombu.exceptions import OperationalError

from chaos.config import BEAT, LEASE, WORKER_ZONES, Config
from chaos.effects import EffectsLog
from chaos.faults import Fault, Injector
from chaos.network import SCARCITY, Network
from chaos.run import STALL_TIMEOUT, Options
from chaos.targets import Target, create_engine
from rowlock import RowlockError
from support.own import CannotStart
from support.urls import plain

WORKERS = 2
RATE = 3
"""The maximum workflows a second."""
MAX_BACKLOG = 30
JOBS = sa.table(
    "rowlock_job", *map(sa.column, ("id", "job", "key", "state", "error_category", "error_class", "error_summary"))
)


class Host:
    """A `celery worker`, which is started again after each of its faults."""

    def __init__(self, config: Config, log: EffectsLog) -> None:
        self.name, self._config, self._log = config.host, config, log
        self._output = Path(config.folder, "logs", f"{self.name}.log")
        self._start()

    def _start(self) -> None:
        with self._output.open("a") as output:
            self._process = subprocess.Popen(
                [sys.executable, "-m", "celery", "-A", "chaos.celery.program:celery", "worker", "-l", "info"],
                env=os.environ | {"CHAOS_CONFIG": json.dumps(asdict(self._config)), "TZ": self._config.zone},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )

    def _events(self, pid: int) -> list[dict[str, Any]]:
        files = Path(self._config.folder, "effects").glob(f"{pid}-*")
        return [json.loads(line) for file in files for line in file.read_text().split("\n")[:-1]]

    def wait_until_ready(self) -> None:
        """Start the worker again if it has exited, as it does if the database is away at its start."""
        deadline = time.monotonic() + STALL_TIMEOUT
        while not self._events(self._process.pid):
            if time.monotonic() > deadline:
                raise CannotStart(f"{self.name} didn't start; see {self._output}")
            if self._process.poll() is not None:
                self.kill()
                self._start()
            time.sleep(0.2)

    def kill(self) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()

    def _restart(self) -> None:
        self.kill()
        self._start()
        self.wait_until_ready()

    def faults(self) -> dict[str, Fault]:
        children = {f"child-killed{'-again' * again}": self._kill_child for again in range(2)}
        kills = {**children, "worker-killed": self._kill_all, "main-killed": self._kill_main, "deploy": self._deploy}
        return {**kills, **{f"{name}-stopped": partial(self._pause, name) for name in ("main", "sidecar")}}

    def _latest_events(self, seconds: float) -> Iterator[tuple[psutil.Process, dict[str, Any]]]:
        """Yield each child with its last event, again and again for this long."""
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            with suppress(psutil.Error):
                for child in psutil.Process(self._process.pid).children():
                    yield from ((child, last) for last in self._events(child.pid)[-1:])
            time.sleep(0.03)

    def _pause(self, which: str, random: Random) -> str | None:
        """Stop the main process or the sidecar, and resume it. Wait a little for a long task to start first."""
        any(last.get("seconds", 0) > LEASE and time.monotonic() - last["at"] < 2 for _, last in self._latest_events(8))
        seconds = random.choice([1, 3 * LEASE, 3 * LEASE])
        with suppress(psutil.Error, ValueError):  # the worker has exited
            process = psutil.Process(self._process.pid)
            if which == "sidecar":  # it is forked before the pool
                process = min(process.children(), key=lambda each: (each.create_time(), each.pid))
            self._log.write("stop", host=self.name, process=which, seconds=seconds)
            process.suspend()
            time.sleep(seconds)
            process.resume()
            return f"SIGSTOP, and SIGCONT after {seconds:g} s"
        return None

    def _kill_child(self, random: Random) -> str | None:
        """Kill a child just after its task has started, or after it has ended."""
        wanted = random.choice(["start", "start", "end"])
        for child, last in self._latest_events(3):
            if last["event"] == wanted and time.monotonic() - last["at"] < 0.05:
                self._log.write("kill", host=self.name, pid=child.pid)
                with suppress(psutil.Error):
                    child.kill()
                    return f"process {child.pid}, at the {wanted} of {last['name']}"
        return None

    def _kill_all(self, _random: Random) -> str:
        self._log.write("kill", host=self.name, pid=None)
        self._restart()
        return "SIGKILL for all its processes"

    def _kill_main(self, _random: Random) -> str:
        self._log.write("kill", host=self.name, pid=None)
        self._process.kill()
        time.sleep(1)
        self._restart()
        return "SIGKILL for the main process, and a second later for the others"

    def _deploy(self, _random: Random) -> str:
        self._process.terminate()
        self._process.wait(STALL_TIMEOUT)
        self._restart()
        return "SIGTERM"


class CeleryRun:
    """One run, which leaves the effects log and jobs.json in `options.output`. `cleanup` stops what it starts."""

    def __init__(self, target: Target, options: Options, cleanup: ExitStack) -> None:
        self._options, self._log = options, EffectsLog(options.output)
        self._stop, self._finished = threading.Event(), threading.Event()
        self._sent = 0
        url = target.start(cleanup, options.output / "logs")
        self._engine = create_engine(url)
        cleanup.callback(self._engine.dispose)
        (options.output / "results").mkdir()
        config = Config(
            plain(url), str(options.output), dict(target.settings), (), host="sender", sync_engine=options.sync_engine
        )
        os.environ["CHAOS_CONFIG"] = json.dumps(asdict(config))
        self._program = importlib.import_module("chaos.celery.program")
        cleanup.callback(self._program.app.close)
        self._program.app.migrate()
        target.after_migration()
        network, self._hosts = Network(url, cleanup, proxied=target.proxied), []
        for number in range(WORKERS):
            name = f"worker-{number + 1}"
            of_host = replace(config, url=network.add_client(name), host=name, zone=WORKER_ZONES[number])
            self._hosts.append(Host(of_host, self._log))
            cleanup.callback(self._hosts[-1].kill)
        self._injectors = [
            Injector("database", target.faults(), 1.5 * target.pause),
            Injector("network", network.faults() | {SCARCITY: network.take_connections}, 6),
            *(Injector(host.name, host.faults(), 4) for host in self._hosts),
        ]
        self._threads: list[threading.Thread] = []
        cleanup.callback(self._finished.set)
        cleanup.callback(self._stop_threads)

    def execute(self) -> None:
        options = self._options
        for host in self._hosts:
            host.wait_until_ready()
        self._log.write("setup", database=self._engine.name, seed=options.seed, lease=2 * self._program.LEASE)
        threading.Thread(target=self._beat, daemon=True).start()
        self._spawn(self._send)
        for injector in self._injectors:
            self._spawn(injector.run, options.seed, options.only, self._log, self._stop, lambda: True)
        end = time.monotonic() + options.duration
        while not self._stop.wait(1) and (
            time.monotonic() < end
            or self._sent < options.jobs
            or sum(each.count for each in self._injectors) < options.faults
            or self._injectors[0].count < options.target_faults
        ):
            pass
        self._stop_threads()
        print("Draining.", flush=True)
        fewest, deadline = sys.maxsize, 0.0
        while left := self._backlog():
            if left < fewest:
                fewest, deadline = left, time.monotonic() + STALL_TIMEOUT
            if time.monotonic() > deadline:
                break
            time.sleep(0.5)
        # A member that was never sent leaves its chord polling. The other chords need another check.
        deadline = time.monotonic() + 15
        while self._backlog(with_checks=True) and time.monotonic() < deadline:
            time.sleep(0.5)
        while self._backlog() and time.monotonic() < deadline + 30:
            time.sleep(0.5)
        with self._engine.connect() as connection:
            jobs = [dict(row) for row in connection.execute(sa.select(JOBS)).mappings()]
        (options.output / "jobs.json").write_text(json.dumps(jobs, default=bytes.decode))

    def _backlog(self, *, with_checks: bool = False) -> int:
        count = sa.select(sa.func.count()).where(JOBS.c.state.in_(["pending", "running"]))
        try:
            with self._engine.connect() as connection:
                return connection.scalar(count if with_checks else count.where(JOBS.c.job != "celery.chord_unlock"))
        except sa.exc.DBAPIError:
            return MAX_BACKLOG

    def _send(self) -> None:
        random = Random(self._options.seed)
        while not self._stop.wait(1 / RATE):
            if self._backlog() < MAX_BACKLOG:
                send, after, failures = self._program.workflow(f"w{random.getrandbits(40):x}", random)
                is_sent = False
                with suppress(OperationalError, RowlockError):
                    is_sent = bool(send())
                self._log.write("workflow", after=after, failures=failures, is_sent=is_sent)
                self._sent += len(after)

    def _beat(self) -> None:
        """Log that this machine isn't stalled, and that the database answers."""
        while not self._finished.wait(BEAT):
            with suppress(sa.exc.DBAPIError), self._engine.connect() as connection:
                connection.execute(sa.select(JOBS.c.id).limit(1))
                self._log.write("beat")

    def _spawn(self, function: Callable[..., None], *arguments: Any) -> None:
        def run() -> None:
            try:
                function(*arguments)
            except Exception:
                self._log.write("failure", detail=traceback.format_exc())
                self._stop.set()

        self._threads.append(threading.Thread(target=run, daemon=True))
        self._threads[-1].start()

    def _stop_threads(self) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join(STALL_TIMEOUT)
