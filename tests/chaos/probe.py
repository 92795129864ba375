"""Measures the stalls of the machine and the database, in a process that runs no worker.

A worker can't measure them itself. Its own slowness, such as a blocked event loop, would count as a stall.
"""

import logging
import multiprocessing
import os
import time
from contextlib import ExitStack, suppress
from multiprocessing.connection import Connection
from pathlib import Path

import sqlalchemy as sa

from chaos.config import BEAT, Config
from chaos.effects import EffectsLog
from chaos.tables import probes
from chaos.targets import create_engine


def start(config: Config, cleanup: ExitStack) -> None:
    """Start the probe, and wait until it runs. It watches each worker that has a file in `config.workers`."""
    config.workers.mkdir()
    ours, theirs = multiprocessing.Pipe()
    process = multiprocessing.get_context("spawn").Process(target=_run, args=(config, theirs), daemon=True)
    with theirs:
        process.start()
    cleanup.callback(process.kill)
    cleanup.enter_context(ours).recv()


def _run(config: Config, pipe: Connection) -> None:
    """After each sleep and write, log a beat for each live worker, with how long it has waited for a CPU."""
    os.setsid()  # Linux shares the CPU by session, and each worker has its own, too
    logging.getLogger("sqlalchemy.pool").setLevel(logging.CRITICAL)  # without a quorum, Galera fails each rollback
    log, engine = EffectsLog(Path(config.folder)), create_engine(config.url, isolation_level="AUTOCOMMIT")
    with engine.connect() as connection:
        connection.execute(probes.insert().values(id=1, beats=0))
    pipe.send(None)
    while not pipe.poll(BEAT):
        with suppress(sa.exc.SQLAlchemyError), engine.connect() as connection:
            connection.execute(probes.update().values(beats=probes.c.beats + 1))
            for file in config.workers.iterdir():
                at, (host, pid) = time.monotonic(), file.name.split(".")
                if (waited := _cpu_wait(pid)) is None:
                    file.unlink()
                else:
                    log.write("beat", at=at, worker=int(pid), host=host, cpu_wait=waited)


def _cpu_wait(pid: str) -> float | None:
    """Return for how many seconds in all the main thread could have run, but had no CPU. None if it has exited.

    Linux lets a process that mostly sleeps go first, so the probe can be on time while a worker starves.
    The figure is the second in `schedstat` (Documentation/scheduler/sched-stats.rst), which some kernels lack.
    """
    figures = Path("/proc", pid, "schedstat")
    try:
        waited = int(figures.read_text().split()[1]) / 1e9 if figures.exists() else 0.0
        return None if ") Z " in Path("/proc", pid, "stat").read_text() else waited
    except OSError:
        return None
