"""The rules that a run must keep. The checker imports nothing of Rowlock, only the standard library.

`PYTHONPATH=tests python -m chaos.checker FOLDER` checks a finished run again.

A rule yields one value for each thing that it examines: None, or a sentence about the violation.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

from chaos.history import Execution, History, Row, group

Findings = Iterator[str | None]
Interval = tuple[float, float, str]
"""A start, an end, and a name for messages."""


class Verdict(NamedTuple):
    rule: str
    title: str
    checks: int
    violations: list[str]


def require(condition: object, violation: str) -> str | None:
    return None if condition else violation


def completion(h: History) -> Findings:
    """Every committed job and row ended"""
    for item in h.committed_items:
        if item.name in h.setup.queue_tables:
            done = [row.processed_at is not None for row in h.rows_by_item[item.id]]
            ran = any(each.returned for each in h.executions_by_item[item.id])
            yield require(done == [True] and ran, f"row {item.id} of {item.name}: done {done}, handler returned: {ran}")
        elif (count := len(h.jobs_by_item[item.id])) != 1 and (count or not item.key):
            yield f"{item.id} ({item.name}) was committed once, and has {count} jobs"
    for job in h.jobs.values():
        if job.job in h.setup.schedules and job.created_at > h.drain.database_time:
            continue  # schedules go on until the workers stop
        expected = "dead" if job.job == "rejected" else "succeeded"
        exhausted = job.state == "dead" and len(h.failed_attempts[job.id]) >= job.max_attempts
        ended = (job.state == expected or exhausted) and job.attempt <= job.max_attempts
        yield require(ended, f"job {job.id} ({job.job}) is {job.state} at attempt {job.attempt} of {job.max_attempts}")


def delivery(h: History) -> Findings:
    """Each job ran as it was enqueued"""
    requested = {item.id: (request, item) for request in h.requests for item in request.items}
    for job in (job for job in h.jobs.values() if job.job not in h.setup.schedules):
        where = f"job {job.id} ({job.job})"
        if job.item not in requested:
            yield f"{where} has {job.item}, which nobody enqueued"
            continue
        request, item = requested[job.item]
        last = h.successful_execution(job)
        # Debounce can replace the arguments after an interrupted attempt.
        for each in filter(None, [last] if job.job == "debounced" else h.executions_by_job[job.id]):
            ran, wanted = (each.name, each.item, each.schema), (item.name, item.id, request.schema)
            yield require(ran == wanted, f"{where} ran as {ran}, but was enqueued as {wanted}")
        if last and item.delay and job.claimed_at < job.run_at:
            yield f"{where} was claimed {job.run_at - job.claimed_at:.6f} s before it was due"


def rollback(h: History) -> Findings:
    """No rolled-back job ran"""
    for item in (item for request in h.requests if not request.committed for item in request.items):
        traces = h.executions_by_item[item.id] or h.jobs_by_item[item.id] or h.rows_by_item[item.id]
        yield require(not traces, f"{item.id} ({item.name}) was rolled back, but left {traces[:1]}")


def transactional_effects(h: History) -> Findings:
    """Transactional effects happened exactly once"""
    for item in h.committed_items:
        if item.name.startswith("transactional."):
            done = any(job.state == "succeeded" for job in h.jobs_by_item[item.id])
        elif h.setup.queue_tables.get(item.name, {}).get("transactional"):
            done = any(row.processed_at is not None for row in h.rows_by_item[item.id])
        else:
            continue
        effects = h.effects_by_item[item.id]
        if len(effects) != done:
            yield f"{item.id} ({item.name}) has {len(effects)} effects instead of {done:d}"
        else:
            returned = all(h.executions[effect.execution].returned for effect in effects)
            yield require(returned, f"{item.id} ({item.name}) has the effect of a handler that failed")


def fencing(h: History) -> Findings:
    """No result came from a lost lease"""
    pauses = group(h.events["pause"], lambda pause: pause.worker)
    for job in h.jobs.values():
        where = f"job {job.id} ({job.job})"
        stored = [effect.execution for effect in h.effects_by_item[job.item]]
        if job.id in h.results or (job.job.startswith("result.") and job.state == "succeeded"):
            stored.append(h.results.get(job.id))
        lease = h.setup.transaction_lease if job.job.startswith("transactional.") else h.setup.lease
        if job.state != "succeeded":
            yield require(not stored, f"{where} is {job.state}, but has a result")
        elif (last := h.successful_execution(job)) is None:
            yield f"{where} succeeded, but the handler of its last claim, attempt {job.attempt}, never returned"
        elif any(id != last.id for id in stored):
            yield f"{where} has the result of {stored}, but execution {last.id} held the lease"
        elif any(each.attempt > job.attempt for each in h.executions_by_job[job.id]):
            yield f"{where} succeeded at attempt {job.attempt}, but a later attempt ran"
        elif any(each.outcome == "lost" and each.attempt == job.attempt for each in h.failed_attempts[job.id]):
            yield f"{where} succeeded at attempt {job.attempt}, which had lost its lease"
        else:
            expired = _expired_in_pause(last, pauses[last.worker], lease)
            yield require(not expired, f"{where} succeeded, although its lease expired while its worker was stopped")
    for name in (name for name, table in h.setup.queue_tables.items() if table["form"] == "lease"):
        for row in h.tables[name]:
            if row.processed_at is not None and (executions := h.executions_by_item[row.item]):
                last = max(executions, key=lambda each: (each.attempt, each.start))
                own = last.returned and all(effect.execution == last.id for effect in h.effects_by_item[row.item])
                yield require(own, f"row {row.item} of {name} wasn't finished by its last attempt, {last.attempt}")


def _expired_in_pause(execution: Execution, pauses: Iterable[Row], lease: float) -> bool:
    # A renewal that was already sent can arrive up to one lease later, and add another.
    return any(execution.start < each.start < min(each.at, execution.end) - 2 * lease for each in pauses)


def leases(h: History) -> Findings:
    """No job was taken from a live worker with a valid lease"""
    # A handler process can outlive its worker for a moment, so it doesn't prove that the worker was alive.
    for job in (job for job in h.jobs.values() if job.job != "result.process"):
        for lost in (each for each in h.failed_attempts[job.id] if each.outcome == "lost"):
            first, last = h.execution_of(job, lost.attempt, lost.worker), h.successful_execution(job)
            # The end of the first handler proves that its worker was alive when the job ran again.
            if first and first.end and last and last.start < first.end:
                after = job.claimed_at - lost.started_at
                yield require(after >= h.setup.lease, f"job {job.id} was claimed again after only {after:.3f} s")
    # A shutdown doesn't count the attempt, and neither does an outage in a handler's transaction.
    stopping = group(h.events["sigterm"], lambda each: each.worker)
    for job in (job for job in h.jobs.values() if not job.job.startswith("transactional.")):
        for attempt, runs in group(h.executions_by_job[job.id], lambda each: each.attempt).items():
            counted = [each for each in runs if not any(stop.at < runs[-1].start for stop in stopping[each.worker])]
            yield require(len(counted) <= 1, f"job {job.id} ({job.job}) ran attempt {attempt} {len(runs)} times")


def locks(h: History) -> Findings:
    """Locks held among attempts with a valid lease"""
    locked = (item for item in h.committed_items if item.name.startswith("lock."))
    for account, items in group(locked, lambda item: item.account).items():
        yield from _concurrency(h, _jobs_of(h, items), 1, f"the lock of account {account}")
    rows = (item for item in h.committed_items if item.name == "chaos_advisory_lock")
    for account, items in group(rows, lambda item: item.account).items():
        held = (h.executions[effect.execution] for item in items for effect in h.effects_by_item[item.id])
        yield from _overlaps(_intervals(held), 1, f"the advisory lock of account {account}")


def limits(h: History) -> Findings:
    """Concurrency and rate limits held"""
    for name, limit in h.setup.limits.items():
        limited = [item for item in h.committed_items if item.name == f"limit.{name}"]
        for items in group(limited, lambda item: item.account).values() if "per" in limit else [limited]:
            jobs = _jobs_of(h, items)
            if "concurrency" in limit:
                yield from _concurrency(h, jobs, limit["concurrency"], f"the limit {name!r}")
            if "rate" in limit:
                windows = [(start, start + limit["every"], who) for start, _, who in _claims(h, jobs)]
                yield from _overlaps(windows, limit["rate"], f"one window of the limit {name!r}")


def _jobs_of(h: History, items: Iterable[Row]) -> list[Row]:
    return [job for item in items for job in h.jobs_by_item[item.id]]


def _concurrency(h: History, jobs: list[Row], allowed: int, what: str) -> Findings:
    """Check twice: by the claims in the tables, and by the handlers' own log."""
    yield from _overlaps(_claims(h, jobs), allowed, what)
    # An attempt whose outcome was accepted held its lease from the handler's start to its end.
    held = [h.successful_execution(job) for job in jobs]
    for job in jobs:
        failed = (each for each in h.failed_attempts[job.id] if each.outcome == "failed")
        held += [h.execution_of(job, each.attempt, each.worker) for each in failed]
    yield from _overlaps(_intervals(held), allowed, what)


def _claims(h: History, jobs: Iterable[Row]) -> Iterator[Interval]:
    """Yield when each attempt held its job. Renewals leave no trace, so a lost attempt counts for its first lease."""
    for job in jobs:
        for each in h.failed_attempts[job.id]:
            end = min(each.ended_at, each.started_at + h.setup.lease) if each.outcome == "lost" else each.ended_at
            yield each.started_at, end, f"job {job.id} attempt {each.attempt}"
        if job.state == "succeeded":
            yield job.claimed_at, job.finished_at, f"job {job.id} attempt {job.attempt}"


def _intervals(executions: Iterable[Execution | None]) -> list[Interval]:
    return [(each.start, each.end, f"{each.item} attempt {each.attempt}") for each in executions if each and each.end]


def _overlaps(intervals: Iterable[Interval], allowed: int, what: str) -> Findings:
    active: list[tuple[float, str]] = []
    for start, end, who in sorted(intervals):
        active = [*((until, other) for until, other in active if until > start), (end, who)]
        yield require(len(active) <= allowed, f"{what} allows {allowed}, but had {[who for _, who in active]}")


def keys(h: History) -> Findings:
    """A key had one active job at a time"""
    active: dict[str, list[Interval]] = {}
    for request in h.requests:
        if not request.ack or request.items[0].name != "keyed":
            continue
        for item, id in zip(request.items, request.ack.job_ids, strict=True):
            job = h.jobs.get(id)
            yield require(job and job.key == item.key, f"{item.id} was given job {id}, which lacks the key {item.key}")
            # A job is certainly active from its acknowledged commit until its last handler returns.
            if job and job.item == item.id and (last := h.successful_execution(job)):
                active.setdefault(item.key, []).append((min(request.ack.at, last.start), last.end, f"job {id}"))
    for key, intervals in active.items():
        yield from _overlaps(intervals, 1, f"the key {key}")


def debounce(h: History) -> Findings:
    """The newest debounced arguments ran last"""
    jobs = group(h.jobs_by_name["debounced"], lambda job: job.key)
    debounced = (request for request in h.requests if request.committed and request.items[0].name == "debounced")
    for key, requests in group(debounced, lambda request: request.items[0].key).items():
        # Each key has one producer. A commit without a reply may have arrived after that producer's next one.
        newest = [each.items[0].id for each in requests if each.ack][-1:]
        newest += [each.items[0].id for each in requests if not each.ack]
        ran = sorted(filter(None, map(h.successful_execution, jobs[key])), key=lambda each: each.start)
        last = ran[-1].item if ran else None
        yield require(last in newest, f"the key {key} last ran with {last}, but the newest arguments were {newest}")
        yield from _concurrency(h, jobs[key], 1, f"the key {key}")


def batches(h: History) -> Findings:
    """Batch callbacks happened exactly once, after all members"""
    for request in (each for each in h.requests if each.kind == "batch" and each.committed):
        callback, *items = request.items
        callbacks, members = h.jobs_by_item[callback.id], _jobs_of(h, items)
        if len(callbacks) != 1:
            yield f"batch {request.id} has {len(callbacks)} callbacks"
        elif late := [
            job.id for job in members if job.finished_at is None or job.finished_at > callbacks[0].created_at
        ]:
            yield f"the callback of batch {request.id} was enqueued before the jobs {late} had ended"
        else:
            actual = Counter(job.state for job in members)
            wrong = [each.counts for each in h.executions_by_item[callback.id] if Counter(each.counts) != actual]
            yield require(not wrong, f"the callback of batch {request.id} got {wrong} instead of {dict(actual)}")


def schedules(h: History) -> Findings:
    """Schedule occurrences happened once, by their catch-up and overlap"""
    for name, schedule in h.setup.schedules.items():
        yield from _schedule(h, name, schedule)


def _schedule(h: History, name: str, schedule: dict[str, Any]) -> Findings:
    period, jobs = schedule["period"], h.jobs_by_name[name]
    # A retry moves run_at forward, so the earliest value is the occurrence.
    times = {job.id: min([job.run_at, *(each.run_at for each in h.executions_by_job[job.id])]) for job in jobs}
    counts = Counter(times.values())
    for job in jobs:
        at = times[job.id]
        if at % period or at > job.created_at:
            yield f"job {job.id} of {name} is for {at}, which wasn't a due occurrence"
        else:
            yield require(counts[at] == 1, f"{name} has {counts[at]} jobs for the occurrence {at:.0f}")
    due = range(int(h.setup.database_time // period + 1) * period, int(h.drain.database_time) + 1, period)
    if due and max(counts, default=0) < due[-1]:
        yield f"{name} stopped before the occurrence {due[-1]}"
    if (schedule["catch_up"], schedule["overlap"]) == ("all", "allow"):
        yield from (f"{name} has no job for the occurrence {at}" for at in due if at not in counts)
    for earlier, later in pairwise(sorted(jobs, key=lambda job: times[job.id])):
        if schedule["catch_up"] != "all" and times[later.id] + period <= earlier.created_at:
            yield f"{name} caught up on {times[later.id]:.0f}, although a newer occurrence was due"
        if schedule["overlap"] == "skip" and (earlier.finished_at is None or earlier.finished_at > later.created_at):
            yield f"{name} enqueued job {later.id} while job {earlier.id} was active"


def liveness(h: History) -> Findings:
    """No worker exited or hung by itself, and work went on"""
    yield from (failure.detail for failure in h.events["failure"])
    yield require(h.committed_items, "no job was committed, so the run proves nothing")


RULES: tuple[Callable[[History], Findings], ...] = (
    completion,
    delivery,
    rollback,
    transactional_effects,
    fencing,
    leases,
    locks,
    limits,
    keys,
    debounce,
    batches,
    schedules,
    liveness,
)


def check(history: History) -> list[Verdict]:
    verdicts = []
    for rule in RULES:
        findings = list(rule(history))
        verdicts.append(Verdict(rule.__name__, str(rule.__doc__), len(findings), list(filter(None, findings))))
    return verdicts


def summary(history: History, verdicts: list[Verdict]) -> str:
    lines = []
    for verdict in verdicts:
        status = "FAILED" if verdict.violations else "ok" if verdict.checks else "unused"
        lines.append(f"{status:<6} {verdict.checks:>8,}  {verdict.rule}: {verdict.title}")
        lines += [f"{'':17}- {violation}" for violation in verdict.violations[:5]]
    setup, violations = history.setup, sum(len(verdict.violations) for verdict in verdicts)
    counts = f"{len(history.jobs):,} jobs, {len(history.events['fault']):,} faults, {violations:,} violations"
    return "\n".join([*lines, "", f"{setup.database}, seed {setup.seed}: {counts}"])


if __name__ == "__main__":
    if len(sys.argv) != 2 or not Path(sys.argv[1], "tables.json").exists():
        sys.exit("Name the folder of a finished run: python -m chaos.checker chaos-out/RUN")
    loaded = History.load(Path(sys.argv[1]))
    found = check(loaded)
    print(summary(loaded, found))
    sys.exit(any(verdict.violations for verdict in found))
