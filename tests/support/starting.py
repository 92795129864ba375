"""A worker's start, up to the point where it would claim."""

from rowlock import App
from rowlock.worker.process import startup


async def prepare(app: App, *, wait: bool = False) -> None:
    """Migrate and check everything as a start does, and leave the lifespan again."""
    worker = startup.build_worker(app)
    try:
        await startup.prepare(app, worker, wait=wait)
    finally:
        await worker.stop(0.0)
