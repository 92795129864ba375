"""A schedule's times, with its catch-up and overlap options."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from functools import lru_cache
from hashlib import sha256
from heapq import merge
from itertools import groupby
from typing import Any, Literal, TypeAlias, TypedDict

from rowlock.errors import CronError, DeclarationError, EnqueueValueError
from rowlock.features.schedules.cron import MINUTE, Cron
from rowlock.features.schedules.every import Every
from rowlock.model.durations import Duration
from rowlock.model.payload.parameters import Parameters
from rowlock.model.validation import check_span, shown

CATCH_UP_MAX = timedelta(days=7)
MAX_TRIGGERS = 100
_LONGEST = timedelta(days=366)
_CHOICES = {"catch_up": ("all", "latest", "none"), "overlap": ("allow", "skip")}
OPTIONS = ("catch_up", "catch_up_max", "overlap")

Trigger: TypeAlias = Cron | Every
When: TypeAlias = str | Cron | Every | timedelta | Sequence[str | Cron | Every | timedelta]


class ScheduleOptions(TypedDict, total=False):
    """How a schedule handles missed and overlapping runs."""

    catch_up: Literal["all", "latest", "none"] | None
    """Which missed runs to enqueue after downtime. The default is "all" for cron, and "latest" for an interval."""
    catch_up_max: Duration | None
    """How far catch_up="all" looks back, 1 minute..366 days; 7 days if not given. The newest missed run stays."""
    overlap: Literal["allow", "skip"] | None
    """With "skip", a run is skipped while the previous one is pending or running. "allow" if not given."""


@dataclass(frozen=True, slots=True)
class Schedule:
    """A schedule's cron expressions, intervals and validated options. Triggers that fire together cause one run."""

    triggers: tuple[Trigger, ...]
    catch_up: str | None = None
    catch_up_max: timedelta = CATCH_UP_MAX
    overlap: str = "allow"

    def __str__(self) -> str:
        return "; ".join(map(str, self.triggers))

    @property
    def fingerprint(self) -> str:
        """A digest of the times. Their order and spelling, and the options, don't affect it."""
        return sha256("\n".join(sorted({each.fingerprint for each in self.triggers})).encode()).hexdigest()

    def describe(self) -> str:
        """Return an English description of the times."""
        return ", and ".join(each.describe() for each in self.triggers)

    def catch_up_of(self, trigger: Trigger) -> str:
        """Return the catch-up policy of one of the triggers."""
        return self.catch_up or ("latest" if isinstance(trigger, Every) else "all")

    def without_catch_up_max(self) -> Schedule:
        """Return the schedule as a strict application plans it. There, catch_up="all" looks back without a bound."""
        return replace(self, catch_up_max=timedelta.max)

    def times(self, after: datetime) -> Iterator[datetime]:
        """Yield the scheduled times after `after`, in order."""
        return (time for time, _ in groupby(merge(*(each.between(after) for each in self.triggers))))

    def next(self, after: datetime) -> datetime | None:
        """Return the first scheduled time after `after`, or None at the end of the calendar."""
        return next(self.times(after), None)

    def encode(self) -> str:
        """Return the schedule as ASCII JSON."""
        triggers = [
            {"cron": each.text, "timezone": each.timezone}
            if isinstance(each, Cron)
            else {"every": each.interval.total_seconds()}
            for each in self.triggers
        ]
        options = {
            "catch_up": self.catch_up,
            "catch_up_max": None if self.catch_up_max == CATCH_UP_MAX else self.catch_up_max.total_seconds(),
            "overlap": None if self.overlap == "allow" else self.overlap,
        }
        return json.dumps({"triggers": triggers} | {name: value for name, value in options.items() if value})


@lru_cache(256)
def decode_schedule(text: str) -> Schedule | None:
    """Return a stored schedule. Return None if it is corrupt, or this machine doesn't know its time zone."""
    try:
        stored = json.loads(text)
        triggers = [
            Every(each["every"]) if "every" in each else Cron(each["cron"], each["timezone"])
            for each in stored.pop("triggers")
        ]
        return schedule_of(triggers, stored, where="stored schedule")
    except (ValueError, TypeError, LookupError, AttributeError, RecursionError, DeclarationError):
        return None


def schedule_of(when: Any, options: Mapping[str, Any], *, where: str) -> Schedule:
    """Check a schedule's times and options. `where` is the message prefix. Raises `DeclarationError`."""
    if unknown := options.keys() - OPTIONS:
        raise DeclarationError(f"{where}: there is no option {min(unknown)}; {_option_hint(min(unknown))}")
    given = {option: value for option, value in options.items() if value is not None}
    for option, choices in _CHOICES.items():
        if (value := given.get(option, choices[0])) not in choices:
            raise DeclarationError(f"{where}: {option} is {shown(value)}; it must be one of {', '.join(choices)}")
    items: Sequence[object] = when if issubclass(when.__class__, list | tuple) else [when]
    if not 1 <= len(items) <= MAX_TRIGGERS:
        raise DeclarationError(f"{where}: schedule is a list of {len(items)} items; give 1 to {MAX_TRIGGERS}")
    schedule = Schedule(
        tuple(_trigger(each, where) for each in items),
        given.get("catch_up"),
        check_span(given.get("catch_up_max", CATCH_UP_MAX), what=f"{where}: catch_up_max", low=MINUTE, high=_LONGEST),
        given.get("overlap", "allow"),
    )
    if "catch_up_max" in given and "all" not in map(schedule.catch_up_of, schedule.triggers):
        raise DeclarationError(
            f'{where}: catch_up_max is given, but only catch_up="all" looks back, and catch_up is '
            f"{schedule.catch_up or 'latest'!r}; leave catch_up_max out"
        )
    return schedule


def read_schedule(options: Mapping[str, object], *, job: str) -> Schedule | None:
    """Return the schedule in a job's options, or None. `job` is the message prefix. Raises `DeclarationError`."""
    given = {option: value for option in OPTIONS if (value := options.get(option)) is not None}
    if options.get("schedule") is not None:
        return schedule_of(options["schedule"], given, where=job)
    if first := next(iter(given), None):
        raise DeclarationError(
            f"{job}: {first} is {shown(given[first])}, but the job has no schedule; give one, for example "
            f'schedule="0 9 * * 1-5", or leave {first} out'
        )
    return None


def _option_hint(option: str) -> str:
    if option == "timezone":
        return "give it to Cron(…, timezone=…)"
    if option in ("expires", "headers", "key", "lock", "priority", "queue", "timeout"):
        return f"give it to the call: job.using({option}=…).prepare(…)"
    return f"there are {', '.join(OPTIONS)}"


def _trigger(value: object, where: str) -> Trigger:
    if isinstance(value, Cron | Every):
        return value
    if not isinstance(value, str | timedelta):
        raise DeclarationError(
            f'{where}: schedule is {shown(value)}; give a cron expression such as "0 9 * * MON-FRI", an interval '
            f'such as Every("10s"), or a list of these'
        )
    try:
        return Cron(value) if isinstance(value, str) else Every(value)
    except (CronError, DeclarationError) as error:
        raise DeclarationError(f"{where}: schedule: {error}") from None


def check_schedulable(
    schedule: Schedule, where: str, parameters: Parameters, handler: Callable[..., Any] | None
) -> None:
    """Raise `DeclarationError` unless this program can call the job without arguments."""
    try:
        parameters.bind((), {})
    except EnqueueValueError as error:
        raise DeclarationError(
            f"{where}: schedule={str(schedule)!r} calls the job without arguments, so {error}; give it a default, or "
            f"pass arguments with app.schedule(name, job.prepare(…), when)"
        ) from None
    if handler is None:
        raise DeclarationError(
            f"{where}: schedule={str(schedule)!r} can't be given to a job whose handler lives in another "
            f"program; declare the schedule there"
        )
