"""What Celery's code and the receivers of its signals see of the worker."""

from __future__ import annotations

import socket
from typing import Any

from celery.concurrency import get_implementation


class WorkerView:
    """The sender of signals, in place of Celery's worker and its consumer."""

    def __init__(self, celery: Any, concurrency: int) -> None:
        self.app = celery
        self.hostname = hostname()
        self.concurrency = concurrency
        self.controller = self

    @property
    def pool_cls(self) -> Any:
        """The class of the pool that Celery would use."""
        return get_implementation(self.app.conf.worker_pool)


def hostname() -> str:
    """Return this worker's name in Celery's form."""
    return f"celery@{socket.gethostname()}"
