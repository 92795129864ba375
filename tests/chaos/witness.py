"""What a worker logs about itself: that it can work, and which outcomes it has reported as stored."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import sqlalchemy as sa

from chaos.config import BEAT, Config
from chaos.handlers import log, worker_pid
from chaos.tables import probes, tickets
from rowlock import Event

LOOP_TURNS = 5
"""A statement takes several turns of the event loop. A single turn can be quick in a worker that is seconds behind."""


def log_settlement(event: Event) -> None:
    if event.job == f"{tickets.name}/ours":  # its rows have ids of their own, and a spot check judges them
        return
    fields = {"name": event.job, "job_id": event.id, "attempt": event.attempt, "state": event.state}
    log().write("settled", worker=worker_pid(), **fields)


@asynccontextmanager
async def probing() -> AsyncIterator[None]:
    """Log a beat whenever a thread, the event loop and a write to the database have all worked.

    A gap between two beats is a stall. It is measured without Rowlock, and explains a lost lease on a slow machine.
    """
    stop = threading.Event()
    threading.Thread(target=_probe, args=(asyncio.get_running_loop(), stop), name="probe", daemon=True).start()
    try:
        yield
    finally:
        stop.set()


def _answer_after(turns: int, answered: threading.Event) -> None:
    if turns > 1:
        asyncio.get_running_loop().call_soon(_answer_after, turns - 1, answered)
    else:
        answered.set()


def _probe(loop: asyncio.AbstractEventLoop, stop: threading.Event) -> None:
    from chaos.targets import create_engine  # a slow import, which handler processes don't need

    config = Config.current()
    engine = create_engine(config.url, isolation_level="AUTOCOMMIT")
    beat = probes.update().where(probes.c.host == config.host).values(beats=probes.c.beats + 1)
    while not stop.wait(BEAT):
        with suppress(sa.exc.SQLAlchemyError, RuntimeError), engine.connect() as connection:  # or the loop is closed
            connection.execute(beat)
            answered = threading.Event()
            loop.call_soon_threadsafe(_answer_after, LOOP_TURNS, answered)
            answered.wait()
            log().write("beat", worker=worker_pid(), host=config.host)
