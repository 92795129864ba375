"""Identify a job in the log."""

from __future__ import annotations


def job_label(id: object, job: str | None, database: str | None) -> str:
    """Return a job's label for log messages. It names a non-default database, because ids repeat across databases."""
    return f"job {id} ({job!r})" + ("" if database in (None, "default") else f" in {database}")


def job_fields(id: object, job: str | None, database: str | None) -> dict[str, object]:
    """Return the attributes that identify a job in a log record."""
    return {"rowlock_job": job, "rowlock_job_id": id, "rowlock_database": database}
