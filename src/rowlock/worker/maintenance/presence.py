"""Says that this worker is alive, for `rowlock workers` and the dashboard."""

from __future__ import annotations

from collections.abc import Mapping
from importlib.metadata import PackageNotFoundError, version
from typing import TYPE_CHECKING

from rowlock.store.jobs.rescue import free
from rowlock.store.workers import in_namespace, write_alive, write_end
from rowlock.worker import liveness, process_name
from rowlock.worker.background_service import Service
from rowlock.worker.monitoring.outage import DATABASE_FAILURES

if TYPE_CHECKING:
    from rowlock.store.database import Database
    from rowlock.worker.monitoring.outage import ServiceHealth

PAUSE_S, AGAIN_S = 60.0, 15.0


def _version() -> str:
    try:
        return version("rowlock")
    except PackageNotFoundError:  # it was copied into a program, without its metadata
        return "unknown"


VERSION = _version()


class Presence(Service):
    """One for each database of a worker. `queues` has the slots of each queue and subscription."""

    def __init__(self, db: Database, health: ServiceHealth, queues: Mapping[str, int]) -> None:
        super().__init__(db, health)
        self._queues = queues

    async def work(self) -> float:
        """Write that the worker is alive. Free the records of killed workers on this machine."""
        try:
            await self._write()
        except DATABASE_FAILURES:  # the other loops say so, and look when it is back
            return AGAIN_S
        return PAUSE_S

    async def _write(self) -> None:
        liveness.hold()
        pid_namespace = process_name.pid_namespace()
        await self.ask(self.db.arun(write_alive, process_name.name(), VERSION, self._queues, pid_namespace))
        beside = await self.ask(self.db.aread(in_namespace, pid_namespace)) if pid_namespace else []
        if gone := [name for name in beside if liveness.is_dead(name)]:
            await self.ask(self.db.arun(free, gone))

    async def leave(self) -> None:
        """Say that the worker ends."""
        await self.db.arun(write_end, [process_name.name()])
