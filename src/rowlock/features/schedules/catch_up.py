"""Decide which scheduled runs to enqueue, and which missed ones to skip."""

from collections.abc import Sequence
from datetime import datetime, timedelta
from itertools import chain, islice
from typing import NamedTuple

from rowlock.features.schedules.cron import MINUTE
from rowlock.features.schedules.schedule import Schedule, Trigger
from rowlock.model.jobs.enqueue_options import EnqueueRequest

MAX_RUNS = 256
"""The maximum number of runs of one schedule in one transaction."""


class Plan(NamedTuple):
    """The result of planning: the times to enqueue, the new cursor, the next run's time, and the missed run count."""

    times: Sequence[datetime]
    cursor: datetime
    next_at: datetime | None
    missed: int


def plan_runs(schedule: Schedule, cursor: datetime, now: datetime, limit: int = MAX_RUNS) -> Plan:
    """Plan at most `limit` runs after `cursor` and up to `now`. The cursor never moves back."""
    after, until = schedule.narrow(cursor, now)
    if until <= after:
        return Plan([], max(cursor, now), schedule.next(cursor), 0)
    due = [_due(schedule, trigger, after, until, now, limit + 1) for trigger in schedule.triggers]
    times = sorted(set(chain(*due)))
    end = times[limit - 1] if len(times) > limit else now
    scheduled = sum(each.count(after, min(end, until)) for each in schedule.triggers)
    missed = scheduled - sum(time <= end for time in chain(*due))
    return Plan(times[:limit], end, schedule.next(end), missed)


def with_backlog(schedule: Schedule, backlog: Sequence[datetime], planned: Plan) -> Plan:
    """Add the runs that were due when the schedule was edited, as far as its catch-up policy allows."""
    times = [*backlog, *planned.times]
    if "all" in map(schedule.catch_up_of, schedule.triggers):
        kept = [time for time in backlog if planned.cursor - time < schedule.catch_up_max] + list(planned.times)
        kept = kept or times[-1:]
    else:
        kept = [time for time in times[-1:] if schedule.catch_up != "none" or planned.cursor - time < MINUTE]
    return planned._replace(times=kept, missed=planned.missed + len(times) - len(kept))


def without_expired(planned: Plan, request: EnqueueRequest, now: datetime) -> Plan:
    """Skip expired runs, for a schedule with one job at a time. Such a run would take the place of a later one.

    The newest due run always stays, so that it is cancelled and counted like any expired job.
    """
    newest = planned.times[-1:] if planned.next_at is None or planned.next_at > now else ()
    kept = [time for time in planned.times if time in newest or (end := request.expires_at(time)) is None or end > now]
    return planned._replace(times=kept, missed=planned.missed + len(planned.times) - len(kept))


def _due(
    schedule: Schedule, trigger: Trigger, after: datetime, until: datetime, now: datetime, limit: int
) -> list[datetime]:
    policy = schedule.catch_up_of(trigger)
    since = now - min(now - after, schedule.catch_up_max)
    if policy == "all" and ((times := list(islice(trigger.between(since, until), limit))) or since == after):
        return times
    # The newest missed run stays, however old it is. `catch_up_max` is only meant to prevent a flood.
    latest = trigger.previous(until + timedelta.resolution)
    return [latest] if latest > after and (policy != "none" or now - latest < MINUTE) else []
