"""When a job may start: delays, retries and expiry. These rules compare stored times, so a backlog hides nothing."""

from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Iterator
from itertools import pairwise

from chaos.causes import SHORT_STALL
from chaos.history import Claim, Execution, History, Row, group, pid_of
from chaos.rules.base import Cases, case, label, rule

ROUNDING = 0.002
"""Two times of the database can differ by this much, although they mean the same."""
JITTER = 0.1
REQUEUE_DELAY = 1.0
"""For how many seconds a worker requeues a job that it can't start yet, such as after a failed orphan check (U11)."""


@rule("delayed jobs and rows whose enqueue was quick")
def delays(h: History) -> Cases:
    """A job was due when its enqueue asked, and no job was claimed before it was due"""
    for item in (each for each in h.committed_items if (each.delay or each.run_at) and not h.requeues[each.id]):
        request, where = item.request, f"{item.id} ({item.name})"
        earliest = request.at + item.delay if item.delay else h.local(item.run_at)
        latest = request.end + item.delay if item.delay else max(earliest, request.end)
        for each in (each for each in h.executions_by_item[item.id][:1] if each.attempt == 1):
            due, span = h.local(each.run_at), (request.at, each.start)
            is_decisive = request.kind != "rows" and latest - earliest < (earliest - request.at) / 4
            message = f"{where} was due {due - earliest:+.3f} s from what was asked"
            yield case(
                earliest - h.clock_error <= due <= latest + h.clock_error, message, span if is_decisive else None
            )
            # A queue table doesn't store the time of a claim.
            yield case(each.start >= earliest - h.clock_error, f"{where} started {earliest - each.start:.3f} s early")
    for job in (job for job in h.jobs.values() if not h.requeues[job.item]):
        runs = h.executions_by_job[job.id]
        for claim in h.claims(job):
            # Claims after a snooze or a shutdown have the same number. The first of them was due first.
            times = [h.local(each.run_at) for each in runs if each.belongs_to(claim.attempt, claim.worker)]
            early = min(times, default=claim.at) - claim.at
            yield case(early <= ROUNDING, f"{label(job)} was claimed {early:.3f} s before it was due")


@rule("failed attempts that were stored quickly", under_fault=1)
def retries(h: History) -> Cases:
    """Failures were counted, and their retries were due after the right wait"""
    for item, job in ((item, job) for item, job in h.committed_jobs() if not h.requeues[item.id]):
        if job.state == "succeeded" and h.failed_attempts[job.id]:
            yield from _attempt_count(h, job)
        yield from _due_after_failures(h, job)
        if item.name.startswith("retry.") and not h.was_interrupted(job):
            yield from _sequence(h, job)


def _attempt_count(h: History, job: Row) -> Cases:
    outcomes = Counter(each.outcome for each in h.failed_attempts[job.id])
    free = min(outcomes["interrupted"], 9)  # after that, a shutdown uses up an attempt, too
    expected = outcomes.total() - free + 1
    yield case(job.attempt == expected, f"{label(job)} succeeded at attempt {job.attempt}, after {dict(outcomes)}")


def _due_after_failures(h: History, job: Row) -> Cases:
    """A wait begins between the end of the handler and the time at which its failure is stored."""
    base, cap = h.declared(job.job).get("backoff", h.setup.backoff)
    for row in (each for each in h.failed_attempts[job.id] if each.outcome in {"failed", "timed_out", "retry"}):
        failed = h.execution_of(job, row.attempt, row.worker)
        runs = [each for each in h.executions_by_job[job.id] if each.attempt == row.attempt + 1]
        if not (failed and runs):
            continue
        longest = h.setup.wait if row.outcome == "retry" else min(cap, base * 2 ** (row.attempt - 1))
        shortest = longest if row.outcome == "retry" else longest * (1 - JITTER)
        stored = h.local(row.ended_at)
        began = max(failed.start, failed.end if failed.end and failed.end <= stored else 0)
        due = h.local(min(each.run_at for each in runs))
        # A requeue with a delay overwrites the time at which the retry was due.
        postponed = [at + REQUEUE_DELAY + h.clock_error for at in _postponements(h, runs[0])]
        latest = max([stored + longest + ROUNDING, *postponed])
        holds = began + shortest - h.clock_error <= due <= latest
        is_decisive = not postponed and stored - began + h.clock_error < longest / 2
        message = f"{label(job)} was due {due - stored:.3f} s after attempt {row.attempt} was stored, not {longest}"
        yield case(holds, message, (failed.start, due) if is_decisive else None)


def _postponements(h: History, first: Execution) -> Iterator[float]:
    """Yield when workers may have requeued an attempt with a delay, before its first execution."""
    is_in_batch = h.items[first.item].request.kind == "batch"
    for each in h.settlements[first.job_id]:
        is_unstarted = each.attempt == first.attempt and each.state == "pending" and each.at < first.start
        # A shutdown's requeue has no delay. But the orphan check of a batch's member can fail during a shutdown, too.
        if is_unstarted and (is_in_batch or not h.causes.was_shut_down(each.worker, each.at)):
            yield each.at


def _sequence(h: History, job: Row) -> Cases:
    for first, second in pairwise(h.executions_by_job[job.id]):
        where = f"{label(job)}, after {first.outcome} in attempt {first.attempt},"
        yield case(first.outcome in {"fail", "retry", "snooze"}, f"{where} ran again")
        counted = second.attempt == first.attempt + (first.outcome != "snooze")
        yield case(counted, f"{where} ran attempt {second.attempt}")
        if first.outcome == "snooze":
            due = h.local(second.run_at) - first.end
            yield case(due >= h.setup.wait - h.clock_error, f"{where} was due after {due:.3f} s, not {h.setup.wait}")


@rule("expired jobs that a claim passed over", minimum=3, under_fault=1)
def expiry(h: History) -> Cases:
    """No job was claimed after it had expired, and no job expired early"""
    by_queue = group(h.jobs.values(), lambda job: job.queue)
    times = {queue: sorted(each.at for job in jobs for each in h.claims(job)) for queue, jobs in by_queue.items()}
    for item, job in h.committed_jobs():
        if (expires := h.option(item, "expires")) is None:
            continue
        request, runs, where = item.request, h.executions_by_job[job.id], label(job)
        at = job.expires_at and h.local(job.expires_at)
        if not at or not request.at + expires - h.clock_error <= at <= request.end + expires + h.clock_error:
            yield case(False, f"{where} has the expiry {at and round(at - request.at, 3)} instead of {expires} s")
            continue
        for each in (each for each in h.claims(job) if each.at > at + ROUNDING):
            # On MySQL and MariaDB, a claim chooses its jobs with one statement, and stores the time with the next.
            was_slow = h.setup.database.startswith(("MySQL", "MariaDB")) and _may_have_begun(h, each, at)
            yield case(was_slow, f"{where} was claimed {each.at - at:.3f} s after it had expired")
        if item.script and not h.was_interrupted(job):  # the wait for the retry is longer than `expires`
            yield case(len(runs) <= 1, f"{where} was retried, although it expired before the retry was due")
        if job.state == "cancelled":
            since, ended = max(at, h.local(job.run_at), request.end), h.local(job.finished_at)
            is_passed_over = bisect_left(times[job.queue], since) < bisect_right(times[job.queue], ended)
            span = h.span(job) if is_passed_over else None
            yield case(ended >= at - ROUNDING, f"{where} expired {at - ended:.3f} s early", span)
            cut_short = runs and runs[-1].outcome not in {"fail", "retry"} and not h.was_interrupted(job)
            yield case(not cut_short, f"{where} expired during an attempt")


def _may_have_begun(h: History, claim: Claim, before: float) -> bool:
    return claim.at - before < 1 or bool(h.causes.of(pid_of(claim.worker), before, claim.at, SHORT_STALL))


RULES = (delays, retries, expiry)
