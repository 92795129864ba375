"""Identify a job, or a row of a queue table, in the log."""


def record_noun(is_row: bool) -> str:
    """Return what a record is called. A queue table's row isn't one of `rowlock jobs`."""
    return "row" if is_row else "job"


def job_label(id: object, job: str | None, database: str | None, is_row: bool = False) -> str:
    """Return a job's label for log messages. It names a non-default database, because ids repeat across databases."""
    return f"{record_noun(is_row)} {id} ({job!r})" + ("" if database in (None, "default") else f" in {database}")


def job_fields(
    id: object, job: str | None, database: str | None, attempt_id: str | None, is_row: bool
) -> dict[str, object]:
    """Return the attributes that identify a job and its attempt in a log record."""
    fields = {"rowlock_job": job, "rowlock_job_id": id, "rowlock_database": database, "rowlock_attempt_id": attempt_id}
    return {**fields, "rowlock_is_row": True} if is_row else fields
