"""A schedule's times, with its catch-up and overlap options."""

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from hashlib import sha256
from heapq import merge
from typing import Any, Literal, TypedDict

from rowlock.errors import ArgumentError, DeclarationError
from rowlock.model.helpers.durations import MILLISECOND, Duration
from rowlock.model.helpers.validation import check_span, short_repr
from rowlock.model.payload.parameters import Parameters
lazy from rowlock.features.schedules.cron import MINUTE, Cron
lazy from rowlock.features.schedules.every import EPOCH, Every

CATCH_UP_MAX = timedelta(days=7)
MAX_TRIGGERS = 100
_LONGEST = timedelta(days=366)
_BOUNDS = ("start_at", "end_at")
_LAST = datetime(9999, 1, 1, tzinfo=UTC)
_CHOICES = {"catch_up": ("all", "latest", "none"), "overlap": ("allow", "skip")}
OPTIONS = ("catch_up", "catch_up_max", "overlap", *_BOUNDS)

type Trigger = Cron | Every
type When = str | Cron | Every | timedelta | Sequence[str | Cron | Every | timedelta]


class ScheduleOptions(TypedDict, total=False):
    """When a schedule starts and ends, and how it handles missed and overlapping runs."""

    start_at: datetime | None
    """No run is scheduled before this aware time. Intervals count from it. Times that have passed don't run."""
    end_at: datetime | None
    """No run is scheduled after this aware time."""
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
    start_at: datetime | None = None
    end_at: datetime | None = None

    def __str__(self) -> str:
        return "; ".join(map(str, self.triggers)) + self._bounds_text()

    @property
    def fingerprint(self) -> str:
        """A digest of the times. Their order and spelling, and the options, don't affect it."""
        times = "\n".join(sorted({each._fingerprint for each in self.triggers})) + self._bounds_text()
        return sha256(times.encode()).hexdigest()

    def describe(self) -> str:
        """Return an English description of the times."""
        return ", and ".join(each.describe() for each in self.triggers) + self._bounds_text()

    def _bounds_text(self) -> str:
        bounds = {"from": self.start_at, "until": self.end_at}
        return "".join(f", {word} {at.replace(tzinfo=None)} UTC" for word, at in bounds.items() if at)

    def with_default_zone(self, timezone: str) -> Schedule:
        """Return the schedule with `timezone` in each cron expression that names no time zone."""
        triggers = (each._with_default_zone(timezone) if isinstance(each, Cron) else each for each in self.triggers)
        return replace(self, triggers=tuple(triggers))

    def narrow(self, after: datetime, until: datetime) -> tuple[datetime, datetime]:
        """Return the part of a period that lies between the start and the end. As in `between`, `after` is excluded."""
        if self.start_at:
            after = max(after, self.start_at - timedelta.resolution)
        return after, min(until, self.end_at or until)

    def catch_up_of(self, trigger: Trigger) -> str:
        """Return the catch-up policy of one of the triggers."""
        return self.catch_up or ("latest" if isinstance(trigger, Every) else "all")

    def without_catch_up_max(self) -> Schedule:
        """Return the schedule as a strict application plans it. There, catch_up="all" looks back without a bound."""
        return replace(self, catch_up_max=timedelta.max)

    def next(self, after: datetime) -> datetime | None:
        """Return the first scheduled time after `after`, or None if the schedule has ended."""
        after, _ = self.narrow(after, after)
        return next(merge(*(each.between(after, self.end_at) for each in self.triggers)), None)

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
            "start_at": self.start_at and self.start_at.isoformat(),
            "end_at": self.end_at and self.end_at.isoformat(),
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
        bounds = {name: datetime.fromisoformat(stored[name]) for name in _BOUNDS if name in stored}
        return schedule_of(triggers, stored | bounds, where="stored schedule")
    except ValueError, TypeError, LookupError, AttributeError, RecursionError, DeclarationError:
        return None


def schedule_of(when: Any, options: Mapping[str, Any], *, where: str) -> Schedule:
    """Check a schedule's times and options. `where` is the message prefix. Raises `DeclarationError`."""
    if unknown := options.keys() - OPTIONS:
        raise DeclarationError(f"{where}: there is no option {min(unknown)!r}. {_option_hint(min(unknown))}.")
    given = {option: value for option, value in options.items() if value is not None}
    for option, choices in _CHOICES.items():
        if (value := given.get(option, choices[0])) not in choices:
            raise DeclarationError(
                f"{where}: `{option}` is {short_repr(value)}, but must be one of {', '.join(choices)}."
            )
    items: Sequence[object] = when if issubclass(when.__class__, list | tuple) else [when]
    if not 1 <= len(items) <= MAX_TRIGGERS:
        raise DeclarationError(
            f"{where}: the schedule is a list of {len(items)} items, but it must have 1 to {MAX_TRIGGERS}."
        )
    start_at, end_at = (_bound(given.get(name), what=f"{where}: {name}") for name in _BOUNDS)
    if start_at and end_at and end_at < start_at:
        raise DeclarationError(f"{where}: end_at ({end_at}) is before start_at ({start_at}). Set a later end_at.")
    triggers = (_trigger(each, where) for each in items)
    schedule = Schedule(
        tuple(each._counted_from(start_at or EPOCH) if isinstance(each, Every) else each for each in triggers),
        given.get("catch_up"),
        check_span(given.get("catch_up_max", CATCH_UP_MAX), what=f"{where}: catch_up_max", low=MINUTE, high=_LONGEST),
        given.get("overlap", "allow"),
        start_at,
        end_at,
    )
    if "catch_up_max" in given and "all" not in map(schedule.catch_up_of, schedule.triggers):
        raise DeclarationError(
            f'{where}: catch_up_max works only with catch_up="all", but catch_up is '
            f"{schedule.catch_up or 'latest'!r}. Remove catch_up_max."
        )
    return schedule


def read_schedule(options: Mapping[str, object], *, job: str) -> Schedule | None:
    """Return the schedule in a job's options, or None. `job` is the message prefix. Raises `DeclarationError`."""
    given = {option: value for option in OPTIONS if (value := options.get(option)) is not None}
    if options.get("schedule") is not None:
        return schedule_of(options["schedule"], given, where=job)
    if first := next(iter(given), None):
        raise DeclarationError(
            f"{job}: `{first}` is {short_repr(given[first])}, but the job has no schedule. Add one, for example "
            f'schedule="0 9 * * 1-5", or remove `{first}`.'
        )
    return None


def check_day_fields(schedule: Schedule, *, where: str, strict: bool) -> None:
    """Raise `DeclarationError` for an expression that a crontab reads differently. Stored ones aren't checked."""
    if strict:  # the first design has only one reading
        return
    for each in schedule.triggers:
        if isinstance(each, Cron) and each._has_two_readings:
            raise DeclarationError(
                f"{where}: {each.text!r} has two readings. In a crontab both day fields must match, because one begins "
                "with *. In Rowlock one match is enough. If you mean either, replace that * with 1-31 for the day of "
                "the month, or 0-6 for the weekday. If you mean both, keep one field, and let the handler check "
                "ctx.run_at for the other."
            )


def _option_hint(option: str) -> str:
    if option == "timezone":
        return "Pass it to Cron(…, timezone=…)"
    if option in ("expires", "headers", "key", "lock", "priority", "queue", "timeout"):
        return f"Pass it to the call: job.using({option}=…).prepare(…)"
    return f"The options are {', '.join(OPTIONS)}"


def _bound(value: object, *, what: str) -> datetime | None:
    """Return a start or an end in UTC, cut to the milliseconds that intervals count in."""
    if value is None:
        return None
    if not isinstance(value, datetime) or value.utcoffset() is None or not EPOCH <= value < _LAST:
        raise DeclarationError(
            f"{what} is {short_repr(value)}. Pass a datetime with a time zone, in the years 1970 to 9998."
        )
    return EPOCH + (value - EPOCH) // MILLISECOND * MILLISECOND


def _trigger(value: object, where: str) -> Trigger:
    if isinstance(value, Cron | Every):
        return value
    if not isinstance(value, str | timedelta):
        raise DeclarationError(
            f'{where}: the schedule is {short_repr(value)}. Pass a cron expression such as "0 9 * * MON-FRI", an '
            'interval such as Every("10s"), or a list of these.'
        )
    try:
        return Cron(value) if isinstance(value, str) else Every(value)
    except (ArgumentError, DeclarationError) as error:
        raise DeclarationError(f"{where}: schedule: {error}") from None


def check_schedulable(
    schedule: Schedule, where: str, parameters: Parameters, handler: Callable[..., Any] | None
) -> None:
    """Raise `DeclarationError` unless this program can call the job without arguments."""
    try:
        parameters.bind((), {})
    except ArgumentError as error:
        raise DeclarationError(
            f"{where}: schedule={str(schedule)!r} calls the job without arguments, so {error} Add a default, or pass "
            "arguments with app.schedule(name, job.prepare(…), when)."
        ) from None
    if handler is None:
        raise DeclarationError(
            f"{where}: schedule={str(schedule)!r} can't be set on a job whose handler is in another program. Declare "
            "the schedule there."
        )
