"""Decide which scheduled runs to enqueue, and which missed ones to skip."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import NamedTuple

from rowlock.features.schedules.cron import MINUTE
from rowlock.features.schedules.schedule import Schedule, floor_minute

WINDOW = 256
"""The maximum number of minutes that one scheduler pass covers."""
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


class Plan(NamedTuple):
    """One scheduler pass: the times to enqueue, the new cursor position, and the number of skipped runs."""

    minutes: list[datetime]
    cursor: datetime
    left_out: int


def plan(schedule: Schedule, last: datetime, now: datetime) -> Plan | None:
    """Plan the runs between the schedule's stored position `last` and `now`. Return None if no run is due.

    The position only advances when a run is due, which avoids one write per schedule per minute.
    """
    current = floor_minute(now)
    if next(schedule.cron.between(last, current), None) is None:
        return None
    if schedule.catch_up == "all":
        return _all(schedule, last, current)
    newest = schedule.cron.previous(current + MINUTE)
    missed = schedule.catch_up == "none" and newest < current
    made = [] if missed else [newest]
    return Plan(made, current, schedule.cron.count(last, current) - len(made))


def _all(schedule: Schedule, last: datetime, current: datetime) -> Plan:
    """Plan the first 256-minute window after the cursor that has a scheduled run."""
    cron = schedule.cron
    back = EPOCH if current - EPOCH < schedule.catch_up_max else floor_minute(current - schedule.catch_up_max)
    start = max(last, back)
    left_out = cron.count(last, start) if start > last else 0
    first = next(cron.between(start, current), None)
    if first is None:
        return Plan([], current, left_out)
    empty = (first - start - MINUTE) // (WINDOW * MINUTE)
    end = min(start + (empty + 1) * WINDOW * MINUTE, current)
    more = next(cron.between(end, current), None) is not None
    return Plan(list(cron.between(start, end)), end if more else current, left_out)
