"""Reads the tables with plain SQL: the backlog during a run, and a copy for the checker at its end."""

import json
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import sqlalchemy as sa

from chaos.config import LEASE, PADDING, QUEUE_TABLES, SCHEDULES
from chaos.tables import ROW_TABLES

COLUMNS = {
    "rowlock_job": "id job payload key queue priority state attempt max_attempts claimed_by "
    "run_at expires_at created_at claimed_at finished_at error_category in_shutdown",
    "rowlock_attempt": "job_id attempt token worker outcome error_class started_at ended_at",
    "rowlock_result": "job_id value expires_at",
    "rowlock_step": "job_id name until saved_at",
    "rowlock_signal": "job_id status value",
    "chaos_commit": "request",
    "chaos_effect": "execution item",
    **dict.fromkeys(ROW_TABLES, "id item attempt run_at processed_at"),
    **dict.fromkeys(("chaos_message", "chaos_receipt", "chaos_old_receipt"), "item"),
}
_ACTIVE = "(state = 'pending' OR state = 'running')"


def database_time(connection: sa.Connection) -> float:
    """Return the database's clock in seconds since 1970."""
    if connection.dialect.name == "sqlite":
        return time.time()
    now = "clock_timestamp()" if connection.dialect.name == "postgresql" else "utc_timestamp(6)"
    return seconds(connection.scalar(sa.text(f"SELECT {now}")))


def backlog(connection: sa.Connection) -> int:
    """Count the jobs, batches and rows that haven't ended, without those of schedules and spot checks.

    A job that waits in a step doesn't count, but whatever can wake it does. So a lost wake-up doesn't stall the run.
    """
    later = f"{datetime.now(UTC) + timedelta(days=7):%F}"
    asleep = f"job = 'steps.order' AND state = 'pending' AND (run_at IS NULL OR run_at > '{later}')"
    sources = [
        f"rowlock_job WHERE {_ACTIVE} AND job NOT LIKE 'schedule.%' AND job NOT LIKE 'spot.%' AND NOT ({asleep})",
        "rowlock_signal WHERE status = 'new'",
        "rowlock_follow_up",
        "rowlock_signal s JOIN rowlock_job j ON j.id = s.job_id WHERE s.status = 'seen' AND j.state = 'succeeded'",
        "rowlock_debounce WHERE job_names NOT LIKE '%spot.%'",
        "rowlock_batch WHERE ended_at IS NULL AND job NOT LIKE 'spot.%'",
        *(f"{name} WHERE processed_at IS NULL" for name in QUEUE_TABLES),
    ]
    return connection.scalar(sa.text("SELECT " + " + ".join(f"(SELECT count(*) FROM {each})" for each in sources)))


def active_jobs(connection: sa.Connection, queues: str) -> int:
    """Count the pending and running jobs of the queues that match this LIKE pattern."""
    return connection.scalar(sa.text(f"SELECT count(*) FROM rowlock_job WHERE {_ACTIVE} AND queue LIKE '{queues}'"))


def renewed_leases(connection: sa.Connection) -> set[tuple[int, float, float]]:
    """Return the id, the time of the claim and the end of the lease of each job that is held for more than `LEASE`."""
    rows = connection.execute(
        sa.text("SELECT id, claimed_at, lease_expires_at FROM rowlock_job WHERE state = 'running'")
    )
    leases = ((id, seconds(claimed), seconds(expires)) for id, claimed, expires in rows)
    return {(id, claimed, expires) for id, claimed, expires in leases if expires > claimed + LEASE + 0.1}


def marked_jobs(connection: sa.Connection) -> list[tuple[int, str, str, str]]:
    """Return the id, the state, the token and the worker of each job that has the mark of a shutdown."""
    query = "SELECT id, state, token, claimed_by FROM rowlock_job WHERE in_shutdown IS NOT NULL"
    return [(id, *(_plain("", each) for each in rest)) for id, *rest in connection.execute(sa.text(query))]


def missing_schedules(connection: sa.Connection) -> int:
    """Count the declared schedules that no worker has stored yet."""
    return max(0, len(SCHEDULES) - connection.scalar(sa.text("SELECT count(*) FROM rowlock_schedule")))


def schedule_backlog(connection: sa.Connection, since: float, until: float) -> int:
    """Count the schedules that haven't reached `until`, and their unfinished jobs from before it."""
    query = f"SELECT job, run_at, created_at, {_ACTIVE} AS active FROM rowlock_job WHERE job LIKE 'schedule.%'"
    rows = connection.execute(sa.text(query)).all()
    count = sum(bool(row.active) and seconds(row.created_at) <= until for row in rows)
    for name, schedule in SCHEDULES.items():
        period = schedule["period"]
        last = until // period * period
        times = [seconds(row.run_at) for row in rows if row.job == name]
        count += last > since and not any(at >= last and at % period == 0 for at in times)  # a retry moves run_at
    return count


def save(connection: sa.Connection, path: Path) -> None:
    """Write the tables as JSON, with times in seconds since 1970."""
    tables = {}
    for name, columns in COLUMNS.items():
        rows = connection.execute(sa.table(name, *map(sa.column, columns.split())).select()).mappings()
        tables[name] = [{column: _plain(column, value) for column, value in row.items()} for row in rows]
    path.write_text(json.dumps(tables))


def _plain(column: str, value: Any) -> Any:
    if value is not None and column.endswith(("_at", "until")):
        return seconds(value)
    value = value.decode() if isinstance(value, bytes) else value
    return value.replace(PADDING, "") if isinstance(value, str) else value


def seconds(value: datetime | str) -> float:
    instant = datetime.fromisoformat(value) if isinstance(value, str) else value
    return (instant if instant.tzinfo else instant.replace(tzinfo=UTC)).timestamp()
