"""Batches."""

import math
from collections import Counter

from chaos.history import History
from chaos.rules.base import Cases, case, rule


@rule("batches")
def batches(h: History) -> Cases:
    """Batch callbacks happened exactly once, after all members"""
    for request in (each for each in h.requests if each.kind == "batch" and each.committed):
        callback, *items = request.items
        callbacks, members = h.jobs_by_item[callback.id], [job for item in items for job in h.jobs_by_item[item.id]]
        if len(callbacks) != 1:
            yield case(False, f"batch {request.id} has {len(callbacks)} callbacks")
            continue
        enqueued = callbacks[0].created_at
        late = [job.id for job in members if (job.finished_at or math.inf) > enqueued]
        message = f"the callback of batch {request.id} was enqueued before the jobs {late} had ended"
        yield case(not late, message, (request.at, h.local(enqueued)))
        started = min((each.start for each in h.executions_by_item[callback.id]), default=math.inf)
        running = [job.id for job in members if (run := h.successful_execution(job)) and run.end > started]
        yield case(not running, f"the callback of batch {request.id} started before the jobs {running} had returned")
        actual = Counter(job.state for job in members)
        wrong = [each.counts for each in h.executions_by_item[callback.id] if Counter(each.counts) != actual]
        yield case(not wrong, f"the callback of batch {request.id} got {wrong} instead of {dict(actual)}")


RULES = (batches,)
