"""The values of `wait_key`, and the fragments of SQL about a job's row that several statements share."""

from rowlock.model.attempts.settlement import Hold

READY = ""
"""The `wait_key` of a job without a lock or a limit."""
LIMITED = "limited"
"""The `wait_key` of a job that has a lock or a limit, and isn't on a wait list."""
ON_HOLD = "held"
"""The `wait_key` that no claim reads. The column `hold` says why a job has it."""
OUT_OF_TURN = "out_of_turn"
"""The `wait_key` of an ordered job that waits for an older one. No claim reads it. See `jobs/ordering.py`."""
IS_ORDERED = "ordered = 1 AND lock_name IS NOT NULL AND finished_at IS NULL"
"""The condition for an unfinished job with an ordered lock, and of the partial index `rowlock_job_ordered`."""
HOLD_IS_KNOWN = f"(hold IS NULL OR hold IN ({', '.join(repr(each.value) for each in Hold)}))"
"""The condition that no newer Rowlock holds a job."""
UNPARK = (
    f"hold = NULL, wait_key = CASE WHEN coalesce(lock_name, limit_name) IS NULL THEN '{READY}' ELSE '{LIMITED}' END"
)
"""The SET clause that ends a hold, and takes a job off its wait list. A retry could be stuck on a deleted list."""
IS_SAGA = "compensation IN ('outstanding', 'past_point', 'running')"
"""The condition for a saga, and of the partial index `rowlock_job_saga`. A saga is never succeeded or cancelled."""
HOLDS_KEY = f"(state IN ('pending', 'running') OR {IS_SAGA})"
"""The condition for an active job, whose key no other job can have. A dead or blocked saga is one, too."""
HAS_KEY = "length(key) IS NOT NULL"
"""The condition of the partial index `rowlock_job_key`. No planner infers it, so a query must repeat it.

With `key IS NOT NULL`, an enqueue could use that index too, and read its key's whole history to find the active job.
"""
IS_CANCELLED = "((SELECT k.job_id FROM rowlock_cancel k WHERE k.job_id = t.id) IS NOT NULL)"
"""SQL that is true if the job `t` has a cancel request. It is a primary key lookup.

It doesn't use EXISTS, because a planner may then read all requests.
"""
RUNNING_TOKEN = "CASE WHEN state = 'running' THEN token END"  # noqa: S105
"""SQL for the token of a job's running attempt. It is NULL if the last attempt has been settled."""
