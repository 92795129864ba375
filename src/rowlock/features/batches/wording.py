"""Say what a batch is for. A workflow keeps its children and compensations in batches that have no callback."""

from rowlock.features.batches.sql import BatchStatus, Summary


def purpose_of(batch: BatchStatus | Summary) -> str:
    """Return the words that follow a batch's id, such as "then summary"."""
    if batch.parent_id is None:
        return f"then {batch.job}"
    parent = f"job {batch.parent_id} ({batch.job})"
    return f"started by {parent}" if batch.compensation is None else f"compensation {batch.compensation!r} of {parent}"
