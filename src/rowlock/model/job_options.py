"""The options of a job: their names, their bounds and their defaults."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Literal, Required, TypedDict, cast, get_type_hints

from rowlock.errors import DeclarationError, DeclarationTypeError
from rowlock.model.backoff import Backoff
from rowlock.model.cron.cron import Cron
from rowlock.model.cron.schedule import Schedule, read_schedule
from rowlock.model.durations import MAX_DELAY, MILLISECOND, SPANS, parsed
from rowlock.model.limits import NAME_MAX, Template
from rowlock.model.locks import LEASE_MAX, LEASE_MIN
from rowlock.model.validation import (
    NAME_BYTES,
    PRIORITY_MAX,
    QUEUE_BYTES,
    Options,
    check_int,
    check_span,
    check_text,
    shown,
)

MAX_ATTEMPTS = 100
TIMEOUT_MAX = timedelta(seconds=3600)
DEDUPE_MAX = timedelta(days=3_650)
Earlier = Callable[..., Any] | tuple[Any, Callable[[Any], Any]]
"""An entry of `accepts`."""


class DeclareOptions(TypedDict, total=False):
    """The options of a job. `max_attempts` and `timeout` are required, since no default fits every job.

    Durations are a `timedelta` or seconds.
    """

    max_attempts: Required[int]
    """1..100. The first execution counts."""
    timeout: Required[timedelta | float]
    """1 ms..3,600 s, counted from the handler's start."""
    aliases: Sequence[str]
    """Earlier names of the job. Records that were stored under them still belong to it."""
    accepts: Sequence[Earlier]
    """Converters for waiting jobs of earlier signatures. Each is a function with the earlier parameters, or a pair of
    the only parameter's earlier type and a function. It returns the job's `prepare(…)`, or its first argument."""
    database: str
    """The configured database that keeps the records. If not given, the group's."""
    queue: str
    """1..128 bytes; "default" if not given."""
    priority: int
    """0..32,767, smaller runs first; 100 if not given."""
    backoff: Backoff | None
    """How long a record waits after a failed attempt. If not given, the settings decide."""
    lease: timedelta | float | None
    """100 ms..7,200 s. If not given, the settings decide."""
    overrun: timedelta | float | None
    """1 ms..7,200 s: how long to wait for a handler after its deadline. If not given, one lease."""
    dedupe_for: timedelta | float
    """How long after its creation a succeeded record still prevents duplicates: 0..3,650 d, 0 if not given."""
    transactional: bool
    """Run the handler in a transaction that commits together with the settlement, or not at all."""
    lock: str | None
    """Of all records with the same lock, one runs at a time: "customer:{customer}", filled from the arguments."""
    limit: str | None
    """The name of an `app.limit(…)`, which says how many records run at once or start in a window of time."""
    executor: Literal["thread", "process"] | None
    """Where a sync handler runs. "process" can kill it at its deadline, with all that it has started."""


class JobOptions(DeclareOptions, total=False):
    """The options of a job with a handler."""

    name: str | None
    """The job's stable name, 1..1,024 bytes. If not given, the module and the qualified name of the function."""
    schedule: str | Cron | None
    """Five cron fields in UTC, for example "0 9 * * 1-5", or `Cron("0 9 * * 1-5", zone="Europe/Berlin")`.

    Each matching minute makes a record. All parameters of the job need defaults.
    """
    catch_up: Literal["all", "latest", "none"] | None
    """Which minutes get a record late if no worker ran at the time: all (if not given), the latest or none."""
    catch_up_max: timedelta | float | None
    """How far catch_up="all" looks back, 1 minute..366 days; 7 days if not given."""
    overlap: Literal["allow", "skip"] | None
    """With "skip", no record is made while the previous one is pending or running. "allow" if not given."""
    keep_result: timedelta | float | str | None
    """How long to keep what the handler returns, 1 s to ten years: a timedelta, seconds, or a text such as "1h"."""


_OPTIONS = frozenset(get_type_hints(JobOptions)) - {"name"}


@dataclass(frozen=True, slots=True)
class Policy:
    """The checked options of a job. `backoff`, `lease` and `overrun` are None where the settings decide."""

    max_attempts: int
    timeout: timedelta
    aliases: tuple[str, ...]
    accepts: tuple[Earlier, ...]
    database: str
    queue: str
    priority: int
    backoff: Backoff | None
    lease: timedelta | None
    overrun: timedelta | None
    transactional: bool
    in_process: bool
    schedule: Schedule | None
    dedupe_for: timedelta
    keep_result: timedelta | None
    lock: Template | None
    limit: str | None


def read_policy(options: Mapping[str, object], *, job: str, name: str, database: str) -> Policy:
    """Check `options`. `job` begins each message, and `database` is the group's.

    Raises `DeclarationError`, `DeclarationTypeError` for a value of a wrong type.
    """
    given = Options(options, _OPTIONS, where=job)
    for required, example in ("max_attempts", 5), ("timeout", 30):
        if required not in options:
            raise DeclarationTypeError(f"{job}: {required} is missing, and has no default; write {required}={example}")
    return Policy(
        max_attempts=given.read("max_attempts", check_int, 0, low=1, high=MAX_ATTEMPTS),
        timeout=given.read("timeout", check_span, TIMEOUT_MAX, low=MILLISECOND, high=TIMEOUT_MAX),
        aliases=_aliases(options.get("aliases", ()), job=job, name=name),
        accepts=_accepts(options.get("accepts", ()), job=job),
        database=database_name(options.get("database", database), who=job),
        queue=given.read("queue", check_text, "default", high=QUEUE_BYTES),
        priority=given.read("priority", check_int, 100, low=0, high=PRIORITY_MAX),
        backoff=backoff_of(given),
        lease=given.read("lease", check_span, None, low=LEASE_MIN, high=LEASE_MAX),
        overrun=given.read("overrun", check_span, None, low=MILLISECOND, high=LEASE_MAX),
        transactional=given.flag("transactional"),
        in_process=_in_process(given.get("executor"), job),
        schedule=read_schedule(options, job=job),
        dedupe_for=given.read("dedupe_for", check_span, timedelta(0), low=timedelta(0), high=DEDUPE_MAX),
        keep_result=given.read("keep_result", _check_kept, None),
        lock=given.read("lock", Template, None),
        limit=given.read("limit", check_text, None, high=NAME_MAX),
    )


def backoff_of(options: Options) -> Backoff | None:
    """Return the option `backoff`, None if it isn't given."""
    backoff = options.get("backoff")
    if backoff is not None and not isinstance(backoff, Backoff):
        raise DeclarationTypeError(f"{options.where}: backoff is {shown(backoff)}; give Backoff(base=…, cap=…)")
    return backoff


def database_name(value: object, *, who: str) -> str:
    """Check the name of a configured database."""
    return check_text(value, what=f"{who}: database", high=128)


def job_name(value: object, *, what: str) -> str:
    """Check the name or an alias of a job."""
    return check_text(value, what=what, high=NAME_BYTES)


def _check_kept(value: object, *, what: str) -> timedelta:
    span = parsed(value) if isinstance(value, str) else value
    if span is None:
        raise DeclarationError(f"{what} is {shown(value)}; write {SPANS}")
    return check_span(span, what=what, low=timedelta(seconds=1), high=MAX_DELAY)


def _in_process(executor: object, job: str) -> bool:
    if executor not in (None, "thread", "process"):
        raise DeclarationError(f'{job}: executor is {shown(executor)}; it must be "thread" or "process"')
    return executor == "process"


def _aliases(value: object, *, job: str, name: str) -> tuple[str, ...]:
    if isinstance(value, str) or not isinstance(value, Sequence):
        raise DeclarationTypeError(
            f'{job}: aliases is {shown(value)}; give a tuple of names, for example ("old.name",)'
        )
    aliases: list[str] = []
    for alias in cast("Sequence[object]", value):
        text = job_name(alias, what=f"{job}: an alias")
        if text == name or text in aliases:
            raise DeclarationError(f"{job}: the alias {shown(text)} repeats the job's name or another alias; remove it")
        aliases.append(text)
    return tuple(aliases)


def _accepts(value: object, *, job: str) -> tuple[Earlier, ...]:
    usage = "give functions with the earlier parameters, or pairs of a type and a function: ((Old, upgrade),)"
    if isinstance(value, str) or not isinstance(value, Sequence):
        raise DeclarationTypeError(f"{job}: accepts is {shown(value)}; {usage}")
    pairs: list[Earlier] = []
    for pair in cast("Sequence[object]", value):
        if callable(pair) and not isinstance(pair, type):
            pairs.append(pair)
            continue
        if not isinstance(pair, tuple) or len(cast("tuple[object, ...]", pair)) != 2:
            raise DeclarationTypeError(f"{job}: accepts has {shown(cast('object', pair))} in it; {usage}")
        old, upgrade = cast("tuple[Any, object]", pair)
        if not callable(upgrade):
            raise DeclarationTypeError(f"{job}: accepts has {shown(upgrade)} as an upgrade; {usage}")
        pairs.append((old, upgrade))
    return tuple(pairs)
