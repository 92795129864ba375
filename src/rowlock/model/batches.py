"""The batch handle, and the header that stores it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

HEADER = "rowlock-batch"
"""The name of the header that stores a job's batch id."""


@dataclass(frozen=True, slots=True)
class Batch:
    """The handle of a batch. Pass it to `using`: `thumbnail.using(batch=batch).enqueue(7)`."""

    id: int
    database: str = "default"
    """The name of the database that stores all jobs of the batch."""
    _member: int | None = field(default=None, compare=False, repr=False)
    """The id of the running job, if this handle comes from `ctx.batch`.

    Every batch that contains the running job also waits for the jobs that are enqueued with this handle.
    """


def batch_id(headers: Mapping[str, str]) -> int | None:
    """Return the id of the batch that a job with these headers was enqueued with. None without a batch."""
    id = headers.get(HEADER, "")
    return int(id) if id.isdecimal() else None
