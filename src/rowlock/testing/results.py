"""Waiting for results in tests. There is no worker, so waiting runs the due jobs."""

from collections.abc import Callable
from time import monotonic
from typing import Any, Protocol

from rowlock.admin.filters import checked_timeout
from rowlock.errors import NotFinished
from rowlock.features.results.operations import Results
from rowlock.model.helpers.durations import Duration
from rowlock.model.jobs.job import Job
from rowlock.worker.setup.app_view import AppView


class Drains(Protocol):
    """The part of `TestApp` that runs due jobs."""

    def drain(self) -> int:
        """Run due jobs, and return the number of attempts."""
        ...

    async def adrain(self) -> int:
        """`drain` for async code."""
        ...


class CaseResults(Results):
    """Reads job results in a test. `idle_case` returns the test case, or None while a drain or a worker runs."""

    def __init__(self, app: AppView, idle_case: Callable[[], Drains | None]) -> None:
        super().__init__(app)
        self._idle_case = idle_case

    async def wait(self, job: Job[Any, Any], id: int, timeout: Duration) -> Any:
        """Drain until the job has ended, or nothing is due."""
        deadline = monotonic() + checked_timeout(timeout).total_seconds()
        while (case := self._idle_case()) is not None:
            if self._has_ended(job, id) or monotonic() >= deadline or not await case.adrain():
                return self.get(job, id)
        return await super().wait(job, id, timeout)

    def wait_sync(self, job: Job[Any, Any], id: int, timeout: Duration) -> Any:
        """`wait` for code without an event loop."""
        deadline = monotonic() + checked_timeout(timeout).total_seconds()
        while (case := self._idle_case()) is not None:
            if self._has_ended(job, id) or monotonic() >= deadline or not case.drain():
                return self.get(job, id)
        return super().wait_sync(job, id, timeout)

    def _has_ended(self, job: Job[Any, Any], id: int) -> bool:
        try:
            self.get(job, id)
        except NotFinished:
            return False
        return True
