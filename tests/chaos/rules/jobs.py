"""From the enqueue to the end of a job."""

from __future__ import annotations

from collections import Counter
from itertools import pairwise

from chaos.history import History, Row, group
from chaos.rules.base import Cases, at_most, case, intervals, label, rule, span_of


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
        # A job is dead if its timed-out thread still runs after ten timeouts.
        hung = job.job == "timeout.thread" and h.causes.of_anybody(*h.span(job))
        return exhausted or hung or (last is not None and last.outcome in {"dead", "bug"})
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


@rule("delayed jobs and rows")
def delays(h: History) -> Cases:
    """A delayed job waited for as long as its enqueue asked"""
    for item in (each for each in h.committed_items if each.delay or each.run_at):
        request, runs = item.request, h.executions_by_item[item.id]
        earliest = request.at + item.delay if item.delay else h.local(item.run_at)
        for each in runs[:1]:
            early = earliest - each.start
            yield case(
                early <= h.clock_error, f"{item.id} ({item.name}) started {early:.3f} s early", (request.at, each.start)
            )
            if each.attempt == 1 and not h.requeues[item.id] and not h.causes.of_anybody(request.at, each.start):
                late = h.local(each.run_at) - max(earliest, request.end + (item.delay or 0))
                yield case(late <= h.clock_error, f"{item.id} ({item.name}) was due {late:.3f} s late")


@rule("sets of jobs that waited together, while nothing was disturbed", minimum=2, under_fault=0)
def priorities(h: History) -> Cases:
    """Jobs with a smaller priority started first"""
    for request in (each for each in h.requests if each.committed and each.items[0].name == "ordered"):
        runs = [
            run
            for item in sorted(request.items, key=lambda item: item.priority)
            for run in h.executions_by_item[item.id]
        ]
        if runs and not h.causes.of_anybody(request.at, max(run.start for run in runs)):
            ordered = all(first.start < second.start for first, second in pairwise(runs))
            yield case(
                ordered, f"the jobs of {request.id} didn't start in the order of their priorities", span_of(runs[0])
            )


@rule("starts that took a queue's last slot")
def slots(h: History) -> Cases:
    """No worker ran more jobs of a queue than it has slots"""
    for (worker, queue), runs in group(h.executions.values(), lambda each: (each.worker, each.queue)).items():
        if queue in h.setup.queues:
            yield from at_most(h.setup.queues[queue], intervals(runs), f"the queue {queue!r} of worker {worker}")


@rule("failed attempts")
def retries(h: History) -> Cases:
    """Failures were counted, and retried after the right wait"""
    for item, job in h.committed_jobs():
        if job.state == "succeeded" and not h.requeues[item.id] and h.failed_attempts[job.id]:
            yield from _attempt_count(h, job)
        if not item.name.startswith("retry.") or h.requeues[item.id]:
            continue
        yield from _due_after_backoff(h, job)
        if h.was_interrupted(job):
            continue
        for first, second in pairwise(h.executions_by_job[job.id]):
            where = f"{label(job)}, after {first.outcome} in attempt {first.attempt},"
            if first.outcome not in {"fail", "retry", "snooze"}:
                yield case(False, f"{where} ran again")
                continue
            counted = second.attempt == first.attempt + (first.outcome != "snooze")
            yield case(counted, f"{where} ran attempt {second.attempt}")
            wait = _backoff(h, job, first.attempt) if first.outcome == "fail" else h.setup.wait
            shortest = wait * (0.9 if first.outcome == "fail" else 1) - 0.02  # jitter
            waited, span = second.start - first.end, (first.start, second.start)
            yield case(waited >= shortest, f"{where} waited {waited:.3f} s instead of {wait}", span)
            if not h.causes.of_anybody(*span):
                for row in (each for each in h.failed_attempts[job.id] if each.attempt == first.attempt):
                    stored = second.run_at - row.ended_at
                    yield case(
                        first.outcome == "snooze" or stored <= wait + 0.1, f"{where} was due after {stored:.3f} s"
                    )


def _backoff(h: History, job: Row, attempt: int) -> float:
    base, cap = h.declared(job.job)["backoff"]
    return min(cap, base * 2 ** (attempt - 1))


def _due_after_backoff(h: History, job: Row) -> Cases:
    """Judge the `run_at` that a retry saw. On a busy machine, a retry that is due too early still starts late."""
    for row in (each for each in h.failed_attempts[job.id] if each.outcome == "failed"):
        failed = h.execution_of(job, row.attempt, row.worker)
        retry = next((each for each in h.executions_by_job[job.id] if each.attempt > row.attempt), None)
        if failed and failed.outcome == "fail" and retry:
            wait, due = _backoff(h, job, row.attempt), h.local(retry.run_at) - failed.end
            message = f"{label(job)} was due {due:.3f} s after attempt {row.attempt} had failed, instead of {wait}"
            yield case(due >= 0.9 * wait - h.clock_error, message)


def _attempt_count(h: History, job: Row) -> Cases:
    outcomes = Counter(each.outcome for each in h.failed_attempts[job.id])
    free = min(outcomes["interrupted"], 9)  # after that, a shutdown uses up an attempt, too
    expected = outcomes.total() - free + 1
    yield case(job.attempt == expected, f"{label(job)} succeeded at attempt {job.attempt}, after {dict(outcomes)}")


@rule("attempts that ran into their timeout")
def timeouts(h: History) -> Cases:
    """An attempt was stopped at its timeout, and didn't succeed after it"""
    for item, job in ((item, job) for item, job in h.committed_jobs() if "hang" in item.script):
        timeout = h.option(item, "timeout")
        for each in (each for each in h.executions_by_job[job.id] if each.attempt == 1):
            succeeded = job.state == "succeeded" and job.attempt == 1
            yield case(
                not succeeded,
                f"{label(job)} succeeded after its timeout of {timeout} s",
                (each.start, each.start + timeout),
            )
            if (
                each.end
                and item.name != "timeout.thread"
                and not h.causes.of(each.worker, each.start - timeout, each.end)
            ):
                ran = each.end - each.start
                yield case(
                    timeout - 0.7 < ran < timeout + 2,
                    f"{label(job)} ran for {ran:.3f} s, with a timeout of {timeout} s",
                )


@rule("jobs that expired", minimum=3)
def expiry(h: History) -> Cases:
    """No attempt started after its job had expired, and no job expired early"""
    for item, job in h.committed_jobs():
        if (expires := h.option(item, "expires")) is None:
            continue
        request, runs = item.request, h.executions_by_job[job.id]
        if item.script and not h.was_interrupted(job):  # the wait for the retry is longer than `expires`
            yield case(len(runs) <= 1, f"{label(job)} was retried, although it expired before the retry was due")
        for each in runs:
            late = each.start - request.end - expires
            in_time = late < 1 or h.causes.of(each.worker, request.end + expires, each.start)
            yield case(in_time, f"{label(job)} started attempt {each.attempt} {late:.3f} s after it had expired")
        if job.state == "cancelled":
            early = request.at + expires - h.local(job.finished_at)
            yield case(early <= h.clock_error, f"{label(job)} expired {early:.3f} s early", h.span(job))
            cut_short = runs and runs[-1].outcome not in {"fail", "retry"} and not h.was_interrupted(job)
            yield case(not cut_short, f"{label(job)} expired during an attempt")


@rule("committed rows and jobs that write in their transaction", minimum=20)
def transactional_effects(h: History) -> Cases:
    """Transactional effects happened exactly once"""
    for item in h.committed_items:
        if item.name.startswith("transactional."):
            done = any(job.state in {"succeeded", "dead"} for job in h.jobs_by_item[item.id])
        elif h.setup.queue_tables.get(item.name, {}).get("transactional"):
            done = any(row.processed_at is not None for row in h.rows_by_item[item.id])
        else:
            continue
        effects = h.effects_by_item[item.id]
        yield case(len(effects) == done, f"{item.id} ({item.name}) has {len(effects)} effects instead of {done:d}")
        for each in (h.executions[effect.execution] for effect in effects[:1]):
            message = f"{item.id} ({item.name}) has the effect of a handler that ended with {each.outcome}"
            yield case(
                each.outcome in {"returned", "dead"},
                message,
                (h.executions_by_item[item.id][0].start, each.end or each.start),
            )


@rule("runs", minimum=1, under_fault=0)
def liveness(h: History) -> Cases:
    """No worker exited or hung by itself, and work went on"""
    yield from (case(False, failure.detail) for failure in h.events["failure"])
    yield case(h.committed_items, "no job was committed, so the run proves nothing", (h.setup.at, h.drain.at))


RULES = (
    completion,
    delivery,
    timestamps,
    rollback,
    delays,
    priorities,
    slots,
    retries,
    timeouts,
    expiry,
    transactional_effects,
)
