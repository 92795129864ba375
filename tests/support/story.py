"""Helpers for kill tests: job rows, worker logs and lease settings."""

import re
from collections import Counter
from collections.abc import Callable, Iterable
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock.store import schema
from support.bystanders import BYSTANDER, NOT_A_BYSTANDER
from support.kill import Worker
from support.waiting import BOUND, wait_until

# Expected output: the `ready: …` line, the exit message, and log lines below ERROR.
_EXPECTED = re.compile(r"ready: |rowlock: |[-0-9]+T[:.0-9]+Z (INFO|WARNING) rowlock: ")


def mostly_slow(
    brief: str, names: tuple[str, ...] = ("sqlite", "postgresql", "mariadb", "mysql")
) -> pytest.MarkDecorator:
    """Parametrize over all databases, marking all but one as `slow`."""
    return pytest.mark.parametrize(
        "dialect", [pytest.param(name, marks=() if name == brief else pytest.mark.slow) for name in names]
    )


def all_on_sqlite(name: str, values: Iterable[Any]) -> pytest.MarkDecorator:
    """Parametrize over values and databases. On servers, all values but one are `slow`."""
    listed = list(values)
    short = {("sqlite", value) for value in listed} | {
        ("postgresql", listed[0]),
        ("mariadb", listed[0]),
        ("mysql", listed[0]),
    }
    return pytest.mark.parametrize(
        ("dialect", name),
        [
            pytest.param(dialect, value, marks=() if (dialect, value) in short else pytest.mark.slow)
            for dialect in ("sqlite", "postgresql", "mariadb", "mysql")
            for value in listed
        ],
    )


def limits(dialect: str, *, lease: float = 1.0) -> str:
    """Return the options for a job with a short lease, which the test interrupts soon after its start.

    On SQLite, the lease must cover the timeout (L5), so the timeout is short and the lease a little longer.
    """
    return f"timeout={lease + 1.2}, lease={lease + 1.4}" if dialect == "sqlite" else f"timeout=30, lease={lease}"


def lease_of(dialect: str, *, lease: float = 1.0) -> float:
    """Return the lease that `limits` sets, in seconds."""
    return lease + 1.4 if dialect == "sqlite" else lease


class Table:
    """The job table, read through the test's own connection."""

    def __init__(self, engine: sa.Engine) -> None:
        self.engine = engine

    def rows(self, job: str | None = None) -> list[Any]:
        with self.engine.connect() as connection:
            found = connection.execute(sa.text("SELECT * FROM rowlock_job ORDER BY id")).mappings().all()
        return [Row(one) for one in found if job in (None, one["job"]) and one["job"] != BYSTANDER]

    def one(self, job: str) -> Any:
        (row,) = self.rows(job)
        return row

    def write(self, sql: str, **values: object) -> None:
        with self.engine.begin() as connection:
            connection.execute(sa.text(sql), values)

    def freeze(self, worker: Worker) -> None:
        """Pause a worker between two of its writes. On SQLite, it would otherwise keep the only write lock."""
        with self.engine.connect() as connection:
            if self.engine.name == "sqlite":
                connection.exec_driver_sql("BEGIN IMMEDIATE")
            worker.pause()

    def end_leases(self, *, in_s: float = -1) -> float:
        """Let the leases of a killed or frozen worker run out, and return when, in seconds since 1970.

        Prefer this to a short lease, which a healthy worker can lose on a busy machine.
        """
        end = datetime.now(UTC) + timedelta(seconds=in_s)
        running = schema.job.update().where(schema.job.c.state == "running", NOT_A_BYSTANDER)
        with self.engine.begin() as connection:
            connection.execute(running.values(lease_expires_at=end))
        return end.timestamp()

    def states(self, job: str | None = None) -> Counter[str]:
        return Counter(row.state for row in self.rows(job))

    def ends(self) -> dict[str, tuple[str, int, str | None]]:
        """Return (state, attempts, category) by job name, for tests that enqueue each job once."""
        return {row.job: (row.state, row.attempt, row.error_category) for row in self.rows()}

    def wait(
        self, fact: Callable[[list[Any]], Any], timeout: float = BOUND, story: Callable[[], str] | None = None
    ) -> Any:
        """Wait until `fact(rows)` is truthy and return its value."""
        told = story or (lambda: "")
        return wait_until(lambda: fact(self.rows()), timeout, lambda: f"jobs: {self.rows()}; {told()}")


class Row(dict[str, Any]):
    """A record; its columns are attributes."""

    def __getattr__(self, name: str) -> Any:
        return self[name]

    def __repr__(self) -> str:
        return f"<{self.id} {self.job} {self.state} attempt={self.attempt} {self.error_category} by={self.claimed_by}>"


def logged(workers: Iterable[Worker], level: str, text: str = "") -> list[str]:
    """Return the workers' log lines at this level that contain `text`."""
    lines = [line for worker in workers for line in worker.stderr.splitlines()]
    return [line for line in lines if f" {level} rowlock: " in line and text in line]


def wait_logged(worker: Worker, level: str, text: str, timeout: float = BOUND) -> str:
    return wait_until(
        lambda: logged([worker], level, text), timeout, lambda: f"{level} {text!r} in the log:\n{worker.stderr}"
    )[0]


def complaints(workers: Iterable[Worker], *, dead: int | None = None) -> list[str]:
    """Return unexpected worker output: errors, tracebacks and warnings.

    `dead` is the id of a job or row whose death is expected.
    """
    death = re.compile(rf"^.* (job|row) {dead} .* is dead \(.*\n(Traceback .*\n( .*\n)+.*\n)?", re.MULTILINE)
    lines = [line for worker in workers for line in death.sub("", worker.stderr).splitlines()]
    return [line for line in lines if not _EXPECTED.match(line)]
