"""From the enqueue to the end of a job."""

from itertools import pairwise

from chaos.history import History, Row, group
from chaos.rules.base import Cases, at_most, case, intervals, label, rule, span_of
from chaos.rules.timeouts import was_abandoned


@rule("committed jobs", minimum=100)
def completion(h: History) -> Cases:
    """Every committed job ended as its handler decided"""
    for item in h.committed_items:
        # The rules for keys and retention judge the jobs that may be missing.
        if item.request.kind != "rows" and item.name != "retained":
            count = len(h.jobs_by_item[item.id])
            yield case(
                count == 1 or (item.key and not count),
                f"{item.id} ({item.name}) was committed once, and has {count} jobs",
            )
    for job in h.jobs.values():
        if job.job in h.setup.schedules and job.created_at > h.drain.database_time:
            continue  # schedules go on until the workers stop
        message = f"{label(job)} is {job.state} at attempt {job.attempt} of {h.declared(job.job)['max_attempts']}"
        yield case(_has_ended(h, job), message, h.span(job))


def _has_ended(h: History, job: Row) -> bool:
    max_attempts, item = h.declared(job.job)["max_attempts"], h.items.get(job.item)
    if job.attempt > max_attempts:
        return False
    if job.state == "cancelled":
        return item is not None and (item.id in h.cancels or h.option(item, "expires") is not None)
    if job.state == "dead":
        last = h.last_execution(job)
        exhausted = job.attempt == max_attempts and len(h.failed_attempts[job.id]) >= max_attempts
        return exhausted or was_abandoned(h, job) or (last is not None and last.outcome in {"dead", "bug"})
    return job.state == "succeeded"


@rule("handler calls", minimum=100)
def delivery(h: History) -> Cases:
    """Each job ran as it was enqueued"""
    for job in (job for job in h.jobs.values() if job.job not in {*h.setup.schedules, "run_time"}):
        if (item := h.items.get(job.item)) is None:
            yield case(False, f"{label(job)} has {job.item}, which nobody enqueued")
            continue
        priority = h.option(item, "priority")
        yield case(job.priority == priority, f"{label(job)} has the priority {job.priority} instead of {priority}")
        wanted = (item.name, item.id, item.request.schema, h.option(item, "queue"), item.key, item.headers and item.id)
        # Debounce can replace the arguments after an interrupted attempt.
        runs = [h.successful_execution(job)] if job.job == "debounced" else h.executions_by_job[job.id]
        for each in filter(None, runs):
            ran = (each.name, each.item, each.schema, each.queue, each.key, each.header)
            yield case(ran == wanted, f"{label(job)} ran as {ran}, but was enqueued as {wanted}", span_of(each))


@rule("succeeded jobs", minimum=100)
def timestamps(h: History) -> Cases:
    """The stored times, which other rules rely on, agree with the log"""
    for item, job in h.committed_jobs():
        # The run backdates retained jobs. A debounced job has the time of its first call.
        if item.name not in {"retained", "debounced"} and (run := h.successful_execution(job)):
            created, claimed, finished = map(h.local, (job.created_at, job.claimed_at, job.finished_at))
            times = {"requested": item.request.at, "created": created, "claimed": claimed}
            times |= {"started": run.start, "returned": run.end, "finished": finished}
            wrong = [f"{b} before it was {a}" for a, b in pairwise(times) if times[b] < times[a] - h.clock_error]
            yield case(not wrong, f"{label(job)} was {' and '.join(wrong)}", span_of(run))


@rule("rolled-back requests")
def rollback(h: History) -> Cases:
    """No rolled-back job ran"""
    for request in (each for each in h.requests if not each.committed):
        for item in request.items:
            traces = h.executions_by_item[item.id] or h.jobs_by_item[item.id] or h.rows_by_item[item.id]
            span = (request.at, request.at) if item is request.items[0] else None
            yield case(not traces, f"{item.id} ({item.name}) was rolled back, but left {traces[:1]}", span)


@rule("sets of jobs that waited together, without a fault", minimum=2, under_fault=0)
def priorities(h: History) -> Cases:
    """Jobs with a smaller priority were claimed first"""
    for request in (each for each in h.requests if each.committed and each.items[0].name == "ordered"):
        jobs = [
            job for item in sorted(request.items, key=lambda item: item.priority) for job in h.jobs_by_item[item.id]
        ]
        times = [claim.at for job in jobs for claim in h.claims(job)]
        if (
            times
            and not any(h.failed_attempts[job.id] for job in jobs)
            and not h.causes.any_fault(request.at, max(times))
        ):
            message = f"the jobs of {request.id} weren't claimed in the order of their priorities"
            yield case(times == sorted(times), message, (min(times), max(times)))


@rule("starts that took a queue's last slot")
def slots(h: History) -> Cases:
    """No worker ran more jobs of a queue than it has slots"""
    for (worker, queue), runs in group(h.executions.values(), lambda each: (each.worker, each.queue)).items():
        if queue in h.setup.queues:
            yield from at_most(h.setup.queues[queue], intervals(runs), f"the queue {queue!r} of worker {worker}")


@rule("committed rows and jobs that write in their transaction", minimum=20)
def transactional_effects(h: History) -> Cases:
    """Transactional effects happened exactly once"""
    for item in h.committed_items:
        if item.name.startswith("transactional."):
            done = any(job.state == "succeeded" for job in h.jobs_by_item[item.id])  # a raised `Dead` rolls back
        elif h.setup.queue_tables.get(item.name, {}).get("transactional"):
            done = any(row.processed_at is not None for row in h.rows_by_item[item.id])
        else:
            continue
        effects = h.effects_by_item[item.id]
        yield case(len(effects) == done, f"{item.id} ({item.name}) has {len(effects)} effects instead of {done:d}")
        for each in (h.executions[effect.execution] for effect in effects[:1]):
            message = f"{item.id} ({item.name}) has the effect of a handler that ended with {each.outcome}"
            yield case(
                each.outcome == "returned",
                message,
                (h.executions_by_item[item.id][0].start, each.end or each.start),
            )


@rule("runs", minimum=1, under_fault=0)
def liveness(h: History) -> Cases:
    """No worker exited or hung by itself, and work went on"""
    yield from (case(False, failure.detail) for failure in h.events["failure"])
    has_jobs = h.committed_items or h.events["saga_enqueued"]
    yield case(has_jobs, "no job was committed, so the run proves nothing", (h.setup.at, h.drain.at))


RULES = (
    completion,
    delivery,
    timestamps,
    rollback,
    priorities,
    slots,
    transactional_effects,
)
