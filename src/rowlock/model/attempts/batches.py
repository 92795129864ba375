"""The batch handle."""

from dataclasses import dataclass, field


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
    _is_uncommitted: bool = field(default=False, compare=False, repr=False)
    """Whether the handle is only used in the transaction that inserts the batch, so that nobody else can end it."""
