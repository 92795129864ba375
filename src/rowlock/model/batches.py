"""The batch handle, and the summary that a batch's callback gets."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

HEADER = "rowlock-batch"
"""The header of a job that was enqueued with a batch: the batch's id."""


@dataclass(frozen=True, slots=True)
class Batch:
    """The handle of a batch. Pass it to `using`: `thumbnail.using(batch=batch).enqueue(7)`."""

    id: int
    database: str = "default"
    """The name of its database. All jobs of a batch are in one."""
    member: int | None = field(default=None, compare=False, repr=False)
    """In `ctx.batch`: the id of the running job. Every batch that it belongs to waits for the jobs that it adds."""


@dataclass(frozen=True)
class BatchEnded:
    """The argument of a batch's callback: how many of the batch's jobs ended in which way.

    `purged` ones were dead or blocked, and somebody has deleted them.
    """

    id: int
    succeeded: int
    dead: int
    cancelled: int
    purged: int


def batch_id(headers: Mapping[str, str]) -> int | None:
    """Return the id of the batch that a job with these headers was enqueued with. None without a batch."""
    id = headers.get(HEADER, "")
    return int(id) if id.isdecimal() else None
