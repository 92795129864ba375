"""What a worker logs about itself: that it has started, and which outcomes it has reported as stored."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from chaos.config import Config
from chaos.handlers import log, worker_pid
from chaos.tables import tickets
from rowlock import Event


def log_settlement(event: Event) -> None:
    if event.job == f"{tickets.name}/ours":  # its rows have ids of their own, and a spot check judges them
        return
    fields = {"name": event.job, "job_id": event.id, "attempt": event.attempt, "state": event.state}
    log().write("settled", worker=worker_pid(), **fields)


@asynccontextmanager
async def announcing() -> AsyncIterator[None]:
    """Ask the probe to watch this worker."""
    config = Config.current()
    (config.workers / f"{config.host}.{worker_pid()}").touch()
    yield
