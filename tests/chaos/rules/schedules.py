"""Schedules, from the code and from `put`."""

import math
from collections import Counter
from itertools import pairwise
from typing import Any

from chaos.causes import SHORT_STALL
from chaos.history import History, Row, group
from chaos.rules.base import Cases, case, label, rule


def _occurrence(h: History, job: Row) -> float:
    # A retry moves run_at forward, so the earliest value is the occurrence.
    return min([job.run_at, *(each.run_at for each in h.executions_by_job[job.id])])


def _once_each(h: History, name: str, period: int, jobs: list[Row]) -> Cases:
    counts = Counter(_occurrence(h, job) for job in jobs)
    for job in jobs:
        at = _occurrence(h, job)
        yield case(
            at % period == 0 and at <= job.created_at,
            f"job {job.id} of {name} is for {at}, which wasn't a due occurrence",
        )
        yield case(
            counts[at] == 1,
            f"{name} has {counts[at]} jobs for the occurrence {at:.0f}",
            (h.local(at), h.local(job.created_at)),
        )


@rule("occurrences")
def schedules(h: History) -> Cases:
    """Schedule occurrences happened once, by their catch-up and overlap"""
    for name, schedule in h.setup.schedules.items():
        yield from _declared(h, name, schedule)


def _declared(h: History, name: str, schedule: dict[str, Any]) -> Cases:
    period, jobs = schedule["period"], h.jobs_by_name[name]
    yield from _once_each(h, name, period, jobs)
    times = {job.id: _occurrence(h, job) for job in jobs}
    due = range(int(h.setup.database_time // period + 1) * period, int(h.drain.database_time) + 1, period)
    if due:
        yield case(max(times.values(), default=0) >= due[-1], f"{name} stopped before the occurrence {due[-1]}")
    if (schedule["catch_up"], schedule["overlap"]) == ("all", "allow"):
        yield from (case(False, f"{name} has no job for the occurrence {at}") for at in set(due) - set(times.values()))
    for earlier, later in pairwise(sorted(jobs, key=lambda job: times[job.id])):
        if schedule["catch_up"] != "all":
            yield case(
                times[later.id] + period > earlier.created_at,
                f"{name} caught up on {times[later.id]:.0f}, although a newer occurrence was due",
            )
        if schedule["overlap"] == "skip":
            yield case(
                (earlier.finished_at or math.inf) <= later.created_at,
                f"{name} enqueued job {later.id} while job {earlier.id} was active",
            )


@rule("occurrences")
def run_time_schedules(h: History) -> Cases:
    """A schedule from `put` followed its replacement, its pause and its deletion"""
    by_schedule = group(h.jobs_by_name["run_time"], lambda job: job.arguments["schedule"])
    for each in h.events["schedule"]:
        name, jobs, error = f"the schedule {each.name}", by_schedule[each.name], h.clock_error
        yield from _once_each(h, name, 1, jobs)
        for job in jobs:
            at, created, where = h.local(_occurrence(h, job)), h.local(job.created_at), f"{label(job)} of {name}"
            yield case(at > each.put["sent"] - error, f"{where} is for a time before the schedule existed")
            yield case(created < each.delete["answered"] + error, f"{where} was enqueued after the deletion")
            yield case(
                not each.pause["answered"] + error < at < each.resume["sent"] - error,
                f"{where} is for a time in its pause",
            )
            yield case(
                job.arguments["version"] == 2 or created < each.replace["answered"] + error,
                f"{where} has the replaced arguments",
            )
        # A pause drops the runs that are overdue. So only those before a later run from before the pause must exist.
        times = sorted(
            {_occurrence(h, job) for job in jobs if h.local(_occurrence(h, job)) < each.pause["sent"] - error}
        )
        yield from (case(b - a == 1, f"{name} has no job for the occurrence {a + 1:.0f}") for a, b in pairwise(times))
        if not h.causes.of_anybody(each.put["sent"], each.pause["sent"], SHORT_STALL):
            started = times and h.local(times[0]) < each.put["answered"] + 1 + error
            yield case(started, f"{name} has no job for its first occurrence")


RULES = (schedules, run_time_schedules)
