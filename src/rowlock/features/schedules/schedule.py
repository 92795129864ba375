"""A job's schedule, with its catch-up and overlap options."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

from rowlock.errors import CronError, DeclarationError, EnqueueValueError
from rowlock.features.schedules.cron import MINUTE, Cron
from rowlock.model.payload.parameters import Parameters
from rowlock.model.validation import check_span, shown

CATCH_UP_MAX = timedelta(days=7)
_LONGEST = timedelta(days=366)
_CHOICES = {"catch_up": ("all", "latest", "none"), "overlap": ("allow", "skip")}
OPTIONS = ("schedule", "catch_up", "catch_up_max", "overlap")


@dataclass(frozen=True, slots=True)
class Schedule:
    """A job's cron expression, and how missed and overlapping runs are handled."""

    cron: Cron
    catch_up: str
    """Which missed runs to enqueue: "all", "latest" or "none"."""
    catch_up_max: timedelta
    """The maximum age of the missed runs that `catch_up="all"` enqueues."""
    overlap: str
    """Whether to "allow" or "skip" a run while the previous run is pending or running."""


def read_schedule(options: Mapping[str, object], *, job: str) -> Schedule | None:
    """Check a job's schedule and related options, and return None if it has none.

    `job` is the message prefix. Raises `DeclarationError`.
    """
    given = {option: value for option in OPTIONS if (value := options.get(option)) is not None}
    if not given:
        return None
    if "schedule" not in given:
        first = next(iter(given))
        raise DeclarationError(
            f"{job}: {first} is {shown(given[first])}, but the job has no schedule; give one, for example "
            f'schedule="0 9 * * 1-5", or leave {first} out'
        )
    for option, choices in _CHOICES.items():
        if (value := given.get(option, choices[0])) not in choices:
            raise DeclarationError(f"{job}: {option} is {shown(value)}; it must be one of {', '.join(choices)}")
    catch_up = str(given.get("catch_up", "all"))
    if "catch_up_max" in given and catch_up != "all":
        raise DeclarationError(
            f'{job}: catch_up_max is given, but only catch_up="all" looks back, and catch_up is {catch_up!r}; leave '
            f"catch_up_max out"
        )
    back = given.get("catch_up_max", CATCH_UP_MAX)
    return Schedule(
        cron=_cron(given["schedule"], job),
        catch_up=catch_up,
        catch_up_max=check_span(back, what=f"{job}: catch_up_max", low=MINUTE, high=_LONGEST),
        overlap=str(given.get("overlap", "allow")),
    )


def _cron(value: object, job: str) -> Cron:
    if isinstance(value, Cron):
        return value
    try:
        return Cron(value)  # pyright: ignore[reportArgumentType]  # Cron checks the type
    except CronError as error:
        raise DeclarationError(f"{job}: schedule: {error}") from None


def floor_minute(moment: datetime) -> datetime:
    """Return the beginning of the instant's minute, in UTC."""
    return moment.astimezone(UTC).replace(second=0, microsecond=0)


def due_at(schedule: Schedule, last: datetime) -> datetime | None:
    """Return the first scheduled time after `last`, or None if there is no later time."""
    return next(schedule.cron.between(last), None)


def check_schedulable(
    schedule: Schedule, where: str, parameters: Parameters, handler: Callable[..., Any] | None
) -> None:
    """Raise `DeclarationError` unless this program can call the job without arguments."""
    try:
        parameters.bind((), {})
    except EnqueueValueError as error:
        raise DeclarationError(
            f"{where}: schedule={schedule.cron.text!r} calls the job without arguments, so {error}; give it a default"
        ) from None
    if handler is None:
        raise DeclarationError(
            f"{where}: schedule={schedule.cron.text!r} can't be given to a job whose handler lives in another "
            f"program; declare the schedule there"
        )
