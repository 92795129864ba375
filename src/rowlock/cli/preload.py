"""The start of `rowlock run --preload`."""

from collections.abc import Generator
from contextlib import contextmanager

from rowlock.app import App
from rowlock.errors import StartRefused
from rowlock.worker.handler_processes import template
from rowlock.worker.process.startup import refuse_green_threads
from rowlock.worker.process.supervision.child import supervisor_sockets


@contextmanager
def preloading(app: App) -> Generator[None]:
    """Fork handler processes from the imported application while the block lasts. Raises `StartRefused`."""
    refuse_green_threads()
    if not any(job.executor == "process" for job in app.declared_jobs.values()):
        raise StartRefused(
            '--preload is for jobs with executor="process", and this application has none. Leave the option out.'
        )
    app._before_fork()  # noqa: SLF001
    with template.preloaded(supervisor_sockets()):
        yield
