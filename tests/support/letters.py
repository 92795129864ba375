"""A sample job with dead and blocked rows, for tests of replay, purge and release."""

from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

from rowlock import JobGroup
from support.jobtable import JobTable


@dataclass(frozen=True)
class Letter:
    to: str


def declared(jobs: JobGroup, deliver: Callable[[], object] = lambda: None) -> Any:
    """Declare the job `post` (alias `mail`), whose handler calls `deliver`."""

    @jobs.job(name="post", aliases=("mail",), max_attempts=3, timeout=5)
    def post(letter: Letter) -> None:
        deliver()

    return post


FINGERPRINT = declared(JobGroup())._definition.parameters.fingerprint
NO_ARGUMENTS = JobGroup().declare("ping", max_attempts=1, timeout=1)._definition.parameters.fingerprint


def dead(table: JobTable, number: int = 1, **columns: Any) -> list[int]:
    """Insert dead jobs."""
    now = table.now()
    row = {
        "job": "post",
        "fingerprint": FINGERPRINT,
        "payload": '{"letter":{"to":"a"}}',
        "attempt": 3,
        "max_attempts": 3,
        "timeout_ms": 5_000,
        "error_class": "builtins.TimeoutError",
        "error_summary": "x",
        "run_at": now - timedelta(days=1),
        "created_at": now - timedelta(days=30),
        "token": "t",
        "handed_back": 4,
        "claimed_by": "host:1",
        "claimed_at": now - timedelta(minutes=1),
    }
    return table.dead(number, **{**row, **columns})


def blocked(table: JobTable, number: int = 1, **columns: Any) -> list[int]:
    """Insert jobs that were blocked as unknown."""
    return dead(table, number, **{"state": "blocked", "attempt": 1, "error_category": "unknown_job", **columns})
