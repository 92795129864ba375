"""Write the buffered attachments of running jobs from the worker's loop.

Usually the renewal thread writes them, about once a second, so they arrive even while a handler blocks the loop. After
a stall, that transaction could outlast the leases, so the thread hands it over to this class. A shutdown writes what is
left. Both writes are best effort, and only `hand_over` may be called from another thread.
"""

import asyncio
from contextlib import suppress

from rowlock.store.connections.database import Database
from rowlock.store.connections.query_priority import QueryPriority, with_priority
from rowlock.worker.monitoring.outage import DATABASE_FAILURES, MAX_TIMEOUT_S
from rowlock.worker.state.job_hooks import AttachmentBuffer
from rowlock.worker.state.resources import WorkerResources


class AttachmentWriter:
    """The attachment buffer of one database, and the tasks that write it on the worker's loop."""

    def __init__(self, db: Database, resources: WorkerResources) -> None:
        self.buffer = AttachmentBuffer()
        self.tasks: set[asyncio.Task[None]] = set()
        self._db = db
        self._resources = resources

    def hand_over(self) -> None:
        """Make the worker's loop write the buffer, without waiting for that."""
        self._resources.threads.call(self._start_write)

    async def flush(self) -> None:
        """Wait for a running write, and then write the rest."""
        await asyncio.gather(*self.tasks)
        await self._write()

    def _start_write(self) -> None:
        if self.buffer.due and not self.tasks and not self._resources.draining:
            task = asyncio.Task(self._write(), name="rowlock attachments")
            self.tasks.add(task)
            task.add_done_callback(self.tasks.discard)

    async def _write(self) -> None:
        with suppress(*DATABASE_FAILURES):
            await with_priority(QueryPriority.SETTLE, self.buffer.write(self._db), self._db.within(MAX_TIMEOUT_S))
