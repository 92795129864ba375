"""The numbers of the workload, and the configuration of a process. The run logs them for the checker."""

import json
import os
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

import sqlalchemy as sa

from support.urls import sync_url

LEASE = 3.0
LONG_LEASE = 2 * LEASE
"""The lease of a few jobs, so that claims and renewals have leases of two lengths."""
WAIT = 1.0
"""The seconds that a handler asks for with `Retry` or `Snooze`."""
HOUR = 3_600
WEEK = 7 * 24 * HOUR
PADDING = "=" * 900_000
"""What makes a result large."""
BEAT = 0.25
"""The seconds between two beats of the probe."""
WARM_UP = 13
"""The seconds of light work at the start of a run."""
QUIET = 15
"""The default seconds of all features without faults."""
BACKOFF = (0.5, 1.0)
"""The base and the cap of jobs that declare none, in seconds."""
SHUTDOWN = 0.5
"""The seconds that running jobs get after SIGTERM."""
WORKER_ZONES = ("Europe/Berlin", "America/Los_Angeles", "Asia/Kathmandu")
"""The time zone of each worker."""
SERVER_ZONE = "America/St_Johns"
"""The time zone of a single server that the run starts."""
PLAIN_JOBS = 120
PROMPT = "prompt"
"""A queue that never has a backlog, so that a job which is due too early also starts too early."""
HUNG = "hung"
"""The queue of the supervised worker, whose jobs hang."""
CLOSED = "closed"
"""A queue that is paused for the whole run."""
QUEUES = {
    "default": 64,
    "features": 24,
    "transactional": 2,
    "limited": 8,
    "limited_too": 8,
    "processes": 1,
    "ordered": 1,
    "paused": 4,
    "steps": 4,
    "sagas": 8,
    "large": 24,
    PROMPT: 64,
    CLOSED: 1,
}
LIMITS = {
    "concurrency": {"concurrency": 3},
    "per_account": {"concurrency": 2, "per": "{account}"},
    "rate": {"rate": 6, "every": 1},
    "both": {"concurrency": 1, "rate": 3, "every": 1, "per": "{account}"},
}
SCHEDULES = {
    "schedule.cron": {"period": 60, "catch_up": "all", "overlap": "allow"},
    "schedule.all": {"period": 2, "catch_up": "all", "overlap": "allow"},
    "schedule.latest": {"period": 2, "catch_up": "latest", "overlap": "allow"},
    "schedule.skip": {"period": 2, "catch_up": "all", "overlap": "skip"},
}
QUEUE_TABLES = {
    "chaos_lease": {"form": "lease", "transactional": True},
    "chaos_plain": {"form": "lease", "transactional": False},
    "chaos_row_lock": {"form": "row_lock", "transactional": True},
    "chaos_advisory_lock": {"form": "advisory_lock", "transactional": True},
    "chaos_fifo": {"form": "lease", "transactional": False, "fifo": True},
    "chaos_mail": {"form": "lease", "transactional": False, "max_attempts": 3, "dead_letter": "chaos_dead_mail"},
}
"""A table with a dead letter deletes its finished rows. The others keep them."""


@dataclass(frozen=True)
class Config:
    """The configuration of one process."""

    url: str
    folder: str
    settings: dict[str, Any]
    claim_forms: Sequence[str]
    release: int = 0
    zone: str = "UTC"
    """The time zone in which a worker is started."""
    host: str = ""
    sync_engine: bool = False

    @staticmethod
    @cache
    def current() -> Config:
        """Return the configuration of this worker or handler process."""
        return Config(**json.loads(os.environ["CHAOS_CONFIG"]))

    def database(self) -> str | sa.Engine:
        """Return what the application passes to `App`. The engine has SQLAlchemy's defaults."""
        return sa.create_engine(sync_url(sa.make_url(self.url))) if self.sync_engine else self.url

    @property
    def workers(self) -> Path:
        """The folder in which each live worker has a file named `HOST.PID`."""
        return Path(self.folder, "workers")

    @property
    def is_sqlite(self) -> bool:
        return self.url.startswith("sqlite")

    @property
    def queue_tables(self) -> list[str]:
        return [name for name, table in QUEUE_TABLES.items() if table["form"] in self.claim_forms]

    @property
    def transaction_seconds(self) -> float:
        """The longest sleep of a transactional handler. On SQLite, nobody else can write meanwhile."""
        return 0.02 if self.is_sqlite else 0.4

    @property
    def transaction_lease(self) -> float:
        """The lease of transactional handlers. On SQLite, it must be longer than their timeout."""
        return LEASE + 1 if self.is_sqlite else LEASE
