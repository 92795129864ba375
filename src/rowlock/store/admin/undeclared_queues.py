"""The advice for jobs in a queue that the program doesn't declare. `status` and `explain` share it."""

from collections.abc import Collection
from difflib import get_close_matches

from rowlock.store.admin.counts import MAX_ROWS


def how_to_serve(queue: str, known_queues: Collection[str]) -> str:
    """Return sentences that name a possible typo, and say how to run the queue's jobs."""
    # Among hundreds of names, the search is slow, and a similar one means nothing.
    similar = get_close_matches(queue, known_queues, n=1) if len(known_queues) <= MAX_ROWS else ()
    typo = "".join(f"Is the name a typo for {name!r}? " for name in similar)
    return f"{typo}To run these jobs, add `app.queue({queue!r})` and restart a worker. Or cancel them."
