"""The application of a program: its queues, limits and jobs, and the ways to enqueue a drawn call."""

from collections import Counter
from datetime import UTC, datetime
from typing import Any

import sqlalchemy as sa

from programs import program as p
from programs.history import History, OpenedBatch
from programs.tables import Tables
from rowlock import App, Signal
from rowlock.testing import TestApp

GO = Signal[None]("go")


class PlannedError(Exception):
    """The error that a script asks for."""


class _Kit(TestApp):
    def _read_failed_record(self, *_: object) -> None:
        """Don't read the failed jobs after a drain. That raises `NotFound` if the operator has purged one meanwhile."""


class Application:
    def __init__(self, engine: sa.Engine, history: History) -> None:
        self.history = history
        self.tables = Tables(engine, history)
        self.app = App("sqlite:///unused.db", max_attempts=2, timeout=600)
        self.app.queue(p.QUEUES[1])
        self.app.limit(p.CONCURRENCY_LIMIT, concurrency=1)
        self.app.limit(p.RATE_LIMIT, rate=p.STARTS_PER_MINUTE, every=60)
        self.kit = _Kit(self.app, engine=engine, allow_failures=True, now=datetime(2027, 3, 1, tzinfo=UTC))
        self.is_fixed = False
        """True once the handlers make no more trouble, as after the deploy of a fix."""
        self._visits: Counter[tuple[int, str]] = Counter()

    def makes_trouble(self, call: p.Call, line: str, times: int) -> bool:
        """Return True for the first `times` attempts that reach a line of a script."""
        self._visits[call.number, line] += 1
        return self._visits[call.number, line] <= times and not self.is_fixed

    def using(self, call: p.Call, **options: Any) -> Any:
        self.history.calls[call.number] = call
        return self.app.declared_jobs[call.declaration.name].using(**call.options, **options)

    def open_batch(self, drawn: p.OpenBatch) -> OpenedBatch:
        with self.app.batch(then=self._callback(drawn.callback)) as batch:
            members = {self.using(call, batch=batch).enqueue(call.number).id for call in drawn.members}
        return OpenedBatch(batch.id, drawn.callback.number, members)

    async def aopen_batch(self, drawn: p.OpenBatch) -> None:
        async with self.app.batch(then=self._callback(drawn.callback)) as batch:
            for call in drawn.members:
                await self.using(call, batch=batch).aenqueue(call.number)

    def _callback(self, call: p.Call) -> Any:
        self.history.calls[call.number] = call
        job = self.app.declared_jobs[f"{call.declaration.name}.callback"]
        return job.using(**call.options).prepare(call=call.number)
