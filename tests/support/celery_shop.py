"""A Celery application on Rowlock, in the test's process, with Celery's test worker."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any

import pytest
from celery import Celery, _state
from celery.contrib.testing.worker import start_worker
from celery.worker import state

from rowlock import App, JobRecord
from rowlock.celery import attach
from support.waiting import BOUND, wait_until

WORKER = {"pool": "threads", "concurrency": 4, "perform_ping_check": False, "use_eventloop": False}
WORKER["shutdown_timeout"] = BOUND


@dataclass
class Shop:
    celery: Celery
    app: App

    def task(self, **options: Any) -> Callable[[Callable[..., Any]], Any]:
        """Declare a task that is named like its function, and that other Celery applications don't get."""
        return lambda function: self.celery.task(name=function.__name__, shared=False, lazy=False, **options)(function)

    def worker(self, **options: Any) -> AbstractContextManager[Any]:
        """Run Celery's test worker during a block. Without an event loop it stops sooner."""
        return start_worker(self.celery, **{**WORKER, **options})

    def jobs(self, **filter: Any) -> list[JobRecord]:
        """Return the jobs, oldest first."""
        return self.app.jobs.list(limit=1_000, **filter).items[::-1]

    def idle(self) -> None:
        """Wait until no job is due or running."""
        wait_until(lambda: not [job for job in self.jobs() if job.state in ("pending", "running") and not _later(job)])


def _later(job: JobRecord) -> bool:
    return (job.run_at - job.created_at).total_seconds() > 600


@pytest.fixture
def shop(app_factory: Callable[..., App], monkeypatch: pytest.MonkeyPatch) -> Iterator[Shop]:
    monkeypatch.setattr(_state, "default_app", None)
    monkeypatch.setattr(_state._tls, "current_app", None)
    monkeypatch.setattr("celery.app.log.Logging.setup", lambda *_, **__: None)  # it would replace pytest's handlers
    celery = Celery("shop", backend="cache+memory://", fixups=[])
    celery.conf.update(result_chord_retry_interval=0.05)
    made = Shop(celery, app_factory())
    attach(celery, made.app)
    yield made
    celery.close()
    state.revoked.clear()
