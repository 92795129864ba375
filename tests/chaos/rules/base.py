"""The parts that all rules share."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

from chaos.history import Execution, History, Row

Span = tuple[float, float]
"""A start and an end on the log's clock."""
Interval = tuple[float, float, str]
"""A start, an end, and a name for messages."""


class Case(NamedTuple):
    violation: str | None
    span: Span | None


Cases = Iterator[Case]


class Rule(NamedTuple):
    name: str
    title: str
    cases: str
    minimum: int
    under_fault: int
    check: Callable[[History], Cases]


def rule(cases: str, *, minimum: int = 5, under_fault: int = 3) -> Callable[[Callable[[History], Cases]], Rule]:
    """Declare a rule, whose docstring is its title. `cases` says what counts as a case.

    It is "not tested" with fewer than `minimum` cases, or if fewer than `under_fault` of them overlapped a fault.
    """
    return lambda check: Rule(check.__name__, str(check.__doc__), cases, minimum, under_fault, check)


def case(holds: object, violation: str, span: Span | None = None) -> Case:
    """Return a finding. Give it a `span` only if it really put the rule to the test. Only then does it count."""
    return Case(None if holds else violation, span)


def label(job: Row) -> str:
    return f"job {job.id} ({job.job})"


def span_of(execution: Execution) -> Span:
    return execution.start, execution.end or execution.start


def intervals(executions: Iterable[Execution | None]) -> list[Interval]:
    return [(each.start, each.end, f"{each.item} attempt {each.attempt}") for each in executions if each and each.end]


def at_most(allowed: int, held: Iterable[Interval], what: str, waiting: Sequence[Span] = ()) -> Cases:
    """Check that no more than `allowed` intervals overlap.

    One counts if it fills the last place soon after another, or while a job that is `waiting` wants that place, too.
    """
    recent: list[tuple[float, str]] = []
    for start, end, who in sorted(held):
        # Keep those that have just ended, because one claim can refill several places.
        recent = [(until, other) for until, other in recent if until > start - 1]
        contended = len(recent) >= allowed or any(due < start < claimed for due, claimed in waiting)
        active = [*(other for until, other in recent if until > start), who]
        recent.append((end, who))
        message = f"{what} allows {allowed}, but had {active}"
        yield case(len(active) <= allowed, message, (start, end) if contended and len(active) == allowed else None)


def claims(h: History, jobs: Iterable[Row]) -> Iterator[Interval]:
    """Yield when each attempt held its job, by the tables. A rescued one counts until its last known lease ends."""
    for job in jobs:
        for each in h.failed_attempts[job.id]:
            if each.started_at is not None:
                end = min(each.ended_at, h.lease_end(job, each)) if h.was_rescued(each) else each.ended_at
                yield h.local(each.started_at), h.local(end), f"job {job.id} attempt {each.attempt}"
        if job.state == "succeeded":
            yield h.local(job.claimed_at), h.local(job.finished_at), f"job {job.id} attempt {job.attempt}"


def waits(h: History, jobs: Iterable[Row]) -> list[Span]:
    """Return from when each job was certainly due, and when it was first claimed."""
    known = ((h.items[job.item], h.claims(job)) for job in jobs if job.item in h.items)
    return [(item.request.end + (item.delay or 0), claims[0].at) for item, claims in known if claims]


def concurrency(h: History, jobs: list[Row], allowed: int, what: str) -> Cases:
    """Check twice: by the claims in the tables, and by the handlers' own log."""
    yield from at_most(allowed, claims(h, jobs), what, waits(h, jobs))
    # An attempt whose outcome was accepted held its lease from the handler's start to its end.
    held = [h.successful_execution(job) for job in jobs]
    for job in jobs:
        failed = (each for each in h.failed_attempts[job.id] if each.outcome == "failed")
        held += [h.execution_of(job, each.attempt, each.worker) for each in failed]
    yield from (each._replace(span=None) for each in at_most(allowed, intervals(held), what))
