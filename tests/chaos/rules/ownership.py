"""Rules about the owner of a job, and the causes of repeated runs."""

import math
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from itertools import pairwise
from statistics import median
from typing import NamedTuple

from chaos.causes import LOST_CLAIM
from chaos.history import Execution, History, Row, group, pid_of
from chaos.rules.base import Cases, Span, case, label, rule, span_of
from chaos.rules.timeouts import timeout_of

FINAL = {"succeeded", "dead", "cancelled"}
RESCUED_WITHIN = 4
"""The limit for the median delay of a rescue, in seconds. Each worker looks for expired leases every 0.75 s."""
MIN_RESCUES = 5
"""With fewer rescues, one or two locked rows could decide the median."""
LAST_LEASE = 30
"""The lease of a job whose handler has outlasted a shutdown (M6)."""


@rule("jobs and rows that went on after a lost lease", minimum=3)
def fencing(h: History) -> Cases:
    """No result came from a lost lease"""
    pauses = group(h.events["pause"], lambda pause: pause.worker)
    for job in h.jobs.values():
        where, lost = label(job), [each for each in h.failed_attempts[job.id] if each.outcome == "lost"]
        stored = [effect.execution for effect in h.effects_by_item[job.item]]
        if job.id in h.results or (job.job.startswith("result.") and job.state == "succeeded"):
            stored.append(h.results.get(job.id))
        last = h.last_execution(job)
        if job.state != "succeeded":
            yield case(
                not stored or (last and last.outcome == "dead" and stored == [last.id]),
                f"{where} is {job.state}, but has a result",
            )
        elif not (last and last.returned):
            yield case(
                False, f"{where} succeeded, but the handler of its last claim, attempt {job.attempt}, never returned"
            )
        else:
            yield case(
                all(id == last.id for id in stored),
                f"{where} has the result of {stored}, but execution {last.id} held the lease",
            )
            if not h.requeues[job.item]:  # that resets the attempts
                later = any(each.attempt > job.attempt for each in h.executions_by_job[job.id])
                yield case(not later, f"{where} succeeded at attempt {job.attempt}, but a later attempt ran")
                own = all(each.attempt != job.attempt for each in lost)
                yield case(
                    own,
                    f"{where} succeeded at attempt {job.attempt}, which had lost its lease",
                    h.span(job) if lost else None,
                )
            expired = _expired_in_pause(last, pauses[last.worker], h.declared(job.job)["lease"])
            yield case(not expired, f"{where} succeeded, although its lease expired while its worker was stopped")
    for name in (name for name, table in h.setup.queue_tables.items() if table["form"] == "lease"):
        for row in h.tables[name]:
            if row.processed_at is not None and (runs := h.executions_by_item[row.item]):
                last = max(runs, key=lambda each: (each.attempt, each.start))
                own = last.returned and all(effect.execution == last.id for effect in h.effects_by_item[row.item])
                span = (runs[0].start, last.start) if any(each.outcome != "fail" for each in runs[:-1]) else None
                yield case(own, f"row {row.item} of {name} wasn't finished by its last attempt, {last.attempt}", span)


def _expired_in_pause(execution: Execution, pauses: Iterable[Row], lease: float) -> bool:
    # A renewal that was already sent can arrive up to one lease later, and add another.
    return any(execution.start < each.start < min(each.at, execution.end) - 2 * lease for each in pauses)


@rule("leases that a live worker lost", minimum=3)
def leases(h: History) -> Cases:
    """No job was taken from a live worker before its renewed lease had ended"""
    for seen in h.events["renewals"]:
        for job, claimed, until in ((h.jobs[id], *times) for id, *times in seen.leases if id in h.jobs):
            left, lease = h.local(until) - seen.at, h.declared(job.job)["lease"]
            is_allowed = left <= lease + h.clock_error or _is_last_lease(h, job, claimed, until)
            yield case(is_allowed, f"{label(job)} had a lease of {left:.3f} s instead of {lease}")
            if left > h.clock_error:  # a dead worker's lease may be ended early
                message = f"{label(job)} had a lease until {until - claimed:.3f} s after its claim, instead of {lease}"
                yield case(until - claimed > lease - 0.1, message)
    for job in h.jobs.values():
        for lost in (each for each in h.failed_attempts[job.id] if each.outcome == "lost"):
            span = h.local(lost.started_at), h.local(lost.ended_at)
            # A fail-over can undo a renewal that we have seen.
            if h.causes.was_working(pid_of(lost.worker), span[1] + h.clock_error) and not h.causes.hit_the_database(
                *span
            ):
                left = h.lease_end(job, lost) - lost.ended_at
                yield case(
                    left < 0.1, f"{label(job)} was taken from {lost.worker} with {left:.3f} s of its lease left", span
                )


def _is_last_lease(h: History, job: Row, claimed: float, until: float) -> bool:
    """Return whether a worker wrote this lease at the end of its shutdown, when it handed the attempt back."""
    for row in h.failed_attempts[job.id]:
        if row.started_at == claimed and row.outcome != "lost":
            was_shut_down = h.causes.was_shut_down(pid_of(row.worker), h.local(row.ended_at))
            written_by = min(h.local(row.ended_at), h.exits.get(pid_of(row.worker), math.inf))
            return was_shut_down and h.local(until) <= written_by + LAST_LEASE + h.clock_error
    return False


@rule("rescues that took a worker's expired leases", minimum=MIN_RESCUES)
def rescues(h: History) -> Cases:
    """Most jobs were rescued soon after their lease had ended"""
    # Only a second with a claim counts. It shows that a worker was alive, and that the database took writes.
    seconds = sorted({int(each.at) for job in h.jobs.values() for each in h.claims(job)})
    # A rescue of many jobs is one case, because a single session can keep all their rows locked.
    spans = {
        (lost.worker, int(lost.ended_at)): (h.local(h.lease_end(job, lost)), h.local(lost.ended_at))
        for job in h.jobs.values()
        for lost in h.failed_attempts[job.id]
        if lost.outcome == "lost"
        and h.lease_end(job, lost) <= lost.ended_at
        and not h.causes.was_abandoned(pid_of(lost.worker), h.local(lost.started_at), h.local(lost.ended_at))
    }
    delays = [bisect_left(seconds, int(end)) - bisect_left(seconds, int(start)) for start, end in spans.values()]
    yield from (case(True, "", span) for span in spans.values())
    if len(delays) >= MIN_RESCUES:
        late = median(delays)
        message = f"{len(delays)} rescues came a median of {late:g} s after the lease's end, while workers claimed jobs"
        yield case(late <= RESCUED_WITHIN, message)


@rule("jobs that a worker reported as ended", minimum=100)
def settlements(h: History) -> Cases:
    """An outcome that a worker reported as stored was final"""
    for job in (job for job in h.jobs.values() if not h.requeues[job.item]):
        for end in (each for each in h.settlements[job.id] if each.state in FINAL):
            message = f"{label(job)} was reported as {end.state} at attempt {end.attempt}, but went on to {job.state}"
            kept = job.state == end.state and (job.state == "cancelled" or job.attempt == end.attempt)
            yield case(kept, message, (h.span(job)[0], end.at))
    # A shutdown doesn't count the attempt, and neither does a snooze, or an outage in a handler's transaction.
    stopping = {each.worker: each.at for each in h.events["sigterm"]}
    for job in (
        job for job in h.jobs.values() if not job.job.startswith("transactional.") and not h.requeues[job.item]
    ):
        for attempt, runs in group(h.executions_by_job[job.id], lambda each: each.attempt).items():
            counted = [
                each
                for each in runs
                if stopping.get(each.worker, math.inf) >= runs[-1].start and each.outcome != "snooze"
            ]
            yield case(len(counted) <= 1, f"{label(job)} ran attempt {attempt} {len(runs)} times")


class Mishap(NamedTuple):
    """Something that must not happen without a cause."""

    what: str
    worker: int
    span: Span


def _mishaps(h: History) -> Iterator[Mishap]:
    for job in h.jobs.values():
        claims = {}
        for each in h.failed_attempts[job.id]:
            if each.outcome == "lost":
                claims[each.attempt] = h.local(each.started_at)
                # A worker counts the lease from when it sent the statement, which may have arrived late.
                span = h.local(each.started_at) - h.setup.lease, h.local(each.ended_at)
                yield Mishap(f"{label(job)} lost the lease of attempt {each.attempt}", pid_of(each.worker), span)
        if not h.requeues[job.item]:
            yield from _repeats(h, label(job), h.executions_by_job[job.id], h.items.get(job.item), claims)
    for item in (item for item in h.committed_items if item.request.kind == "rows"):
        yield from _repeats(h, f"row {item.id} of {item.name}", h.executions_by_item[item.id], item, {})


def _repeats(
    h: History, where: str, runs: list[Execution], item: Row | None, claims: dict[int, float]
) -> Iterator[Mishap]:
    """Yield each run that the one before didn't ask for, by failing or by hanging. A deadlock is a failure, too.

    `claims` says when each lost attempt was claimed. A slow claim uses up the lease before its handler starts.
    """
    for first, second in pairwise(runs):
        span = min(first.start, claims.get(first.attempt, first.start)) - h.setup.lease, second.start
        hung = item is not None and "hang" in item.script and first.attempt == 1
        if first.end and second.start < first.end:
            yield Mishap(
                f"{where} started attempt {second.attempt} beside attempt {first.attempt}",
                first.worker,
                span,
            )
        elif not hung and first.outcome not in {"fail", "retry", "snooze", "error"}:
            # A transaction can get a pooled connection that a fault broke long ago.
            span = (h.setup.at, span[1]) if _is_transactional(h, first) and h.faults_begin < span[1] else span
            yield Mishap(
                f"{where} ran again after attempt {first.attempt} ended with {first.outcome}",
                first.worker,
                span,
            )


def _is_transactional(h: History, run: Execution) -> bool:
    return bool(h.setup.queue_tables.get(run.name, h.declared(run.name)).get("transactional"))


@rule("lost leases and repeated runs")
def causes(h: History) -> Cases:
    """Every lost lease and every repeated run had a cause"""
    for what, worker, span in _mishaps(h):
        if span[1] >= h.faults_begin:
            yield case(h.causes.of(worker, *span), f"{what}, without a fault or a stall of worker {worker}", span)


@rule("jobs that ran before the faults, on a worker that didn't stall", minimum=100, under_fault=0)
def quiet(h: History) -> Cases:
    """Without faults, no lease was lost and no job ran twice"""
    for what, worker, span in _mishaps(h):
        if span[1] < h.faults_begin:
            yield case(h.causes.of(worker, *span), f"{what}, before the first fault")
    for each in h.executions.values():
        span = each.start - h.setup.lease, (each.end or math.inf) + h.setup.lease
        if span[1] < h.faults_begin and not h.causes.of(each.worker, *span):
            yield case(True, "", span)


@rule("lost replies to a claim, without another fault or a stall", minimum=1, under_fault=1)
def lost_claims(h: History) -> Cases:
    """A claim whose reply was lost cost no attempt, if its worker could connect again"""
    # A broken connection is no excuse. A stall or another fault within a lease of the claim is.
    lease = h.setup.lease
    for job in h.jobs.values():
        for each in h.failed_attempts[job.id]:
            if each.outcome == "lost" and not h.execution_of(job, each.attempt, each.worker):
                span = h.local(each.started_at) - lease, h.local(h.lease_end(job, each))
                message = f"{label(job)} spent attempt {each.attempt} on {each.worker}, which never started it"
                yield case(not h.causes.could_reconnect(*span, pid_of(each.worker)), message)
    # A queue table stores neither when a row was claimed, nor by which worker.
    for item in h.committed_items:
        table, runs = h.setup.queue_tables.get(item.name, {}), h.executions_by_item[item.id]
        if table.get("form") == "lease" and runs and runs[0].attempt > 1:
            message = f"row {item.id} of {item.name} first started at attempt {runs[0].attempt}"
            yield case(not h.causes.could_reconnect(item.request.at - lease, runs[0].start), message)
    for fault in (each for each in h.events["fault"] if each.kind == LOST_CLAIM):
        for worker in h.causes.workers_on(fault.detail, fault.at):
            if h.causes.could_reconnect(fault.at - lease, fault.at + lease, worker):
                yield case(True, "", (fault.start, fault.at))


@rule("attempts that a shutdown stopped", minimum=2, under_fault=0)
def shutdowns(h: History) -> Cases:
    """A shutdown gave handlers their time"""
    sigterms = {each.worker: each.at for each in h.events["sigterm"]}
    for job in h.jobs.values():
        runs = h.executions_by_job[job.id]
        for row in (each for each in h.failed_attempts[job.id] if each.outcome == "interrupted"):
            for run in (
                each for each in runs if each.belongs_to(row.attempt, row.worker) and each.outcome == "stopped"
            ):
                if run.end > h.local(row.started_at) + timeout_of(h, job) - 0.02:
                    continue  # a timeout is stored as an interruption if its worker is killed before storing it (M6)
                cancel = h.cancels.get(run.item)
                if cancel and cancel.answer != "cancelled" and cancel.sent < run.end:
                    continue  # so is the cancel of a running job, which stops its handler within a poll (O4)
                # An outage interrupts a transactional handler, too.
                if run.worker in sigterms and run.end > sigterms[run.worker] and not _is_transactional(h, run):
                    given = run.end - sigterms[run.worker]
                    message = f"{label(job)} was stopped {given:.3f} s after SIGTERM"
                    yield case(given > h.setup.shutdown - 0.02, message, (run.start, run.end))


@rule("jobs with one attempt that were interrupted", minimum=1, under_fault=0)
def one_attempt(h: History) -> Cases:
    """The handler of a job with one attempt started at most once"""
    for job in (each for each in h.jobs.values() if each.job == "never_twice"):
        runs = h.executions_by_job[job.id]
        span = span_of(runs[0]) if runs and job.state == "dead" else None
        yield case(len(runs) <= 1, f"{label(job)} started {len(runs)} times", span)


@rule("attempts that a shutdown marked", minimum=1, under_fault=0)
def marks(h: History) -> Cases:
    """Only running jobs had the mark of a shutdown, and none of them counted as crashed"""
    for job in (each for each in h.tables["rowlock_job"] if each.in_shutdown is not None):
        yield case(job.state == "running", f"{label(job)} is {job.state}, but marked")
    attempts = (*h.tables["rowlock_attempt"], *(each for rows in h.step_attempts.values() for each in rows))
    lost = {each.token: h.local(each.ended_at) for each in attempts if each.outcome == "lost"}
    first_seen = {tuple(job): seen.at for seen in reversed(h.events["marks"]) for job in seen.jobs}
    for (id, state, token, worker), at in first_seen.items():
        yield case(state == "running", f"job {id} was {state}, but marked", (at, at))
        yield case(h.causes.was_shut_down(pid_of(worker), at), f"job {id} was marked, but {worker} got no SIGTERM")
        if token in lost:  # a fail-over can undo a mark that we have seen
            yield case(h.causes.hit_the_database(at, lost[token]), f"job {id} was marked, but counted as crashed")


RULES = (fencing, leases, rescues, settlements, causes, quiet, lost_claims, shutdowns, one_attempt, marks)
