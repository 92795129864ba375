"""Sagas. Their own ledger says what was done and undone. The tables add only final states, lost leases and kills."""

import math
from collections import defaultdict
from collections.abc import Iterator

from chaos.history import History, Row, group, pid_of
from chaos.rules.base import Cases, Span, case, label, rule

SAGA_DEADLINE = 3.0
"""The seconds that a saga passes to `cancel_after`."""
ABANDONED_AFTER = 20.0
"""A worker gives up on a handler ten timeouts after its own. The shortest timeout of a saga is 2 seconds."""


class Saga:
    """A saga's job, and its part of the ledger. `events` has lists by kind, without the prefix, oldest first."""

    def __init__(self, h: History, job: Row, events: list[Row]) -> None:
        self.job, self.item, self.where = job, job.item, f"{label(job)}, {job.item}"
        self.events: defaultdict[str, list[Row]] = group(events, lambda each: each.event.removeprefix("saga_"))
        self.script = [action.split() for action in job.arguments["script"]]
        self.span: Span = h.span(job)
        self.undoing_since = self.first("undoing")

    def first(self, kind: str, name: str | None = None) -> float:
        """Return the time of the first such event, or infinity."""
        return next((each.at for each in self.events[kind] if name is None or each.name == name), math.inf)

    def names(self, kind: str) -> set[str]:
        return {each.name for each in self.events[kind]}

    @property
    def owed(self) -> list[str]:
        """The compensations that were certainly added and not dropped, oldest first."""
        return sorted(self.names("added") - self.names("dropping"))  # scripts name them in alphabetical order

    def is_within(self, other: Saga) -> bool:
        return self is other or self.item.startswith(f"{other.item}/")


def _ledger(h: History) -> dict[str, list[Row]]:
    kinds = (kind for kind in list(h.events) if kind.startswith("saga_") and kind != "saga_status")
    return group((each for kind in kinds for each in h.events[kind]), lambda each: each.item)


def _families(h: History) -> Iterator[tuple[Saga, list[Saga]]]:
    """Yield each saga, with all sagas that have the same root."""
    ledger = _ledger(h)
    jobs = (job for jobs in h.step_jobs_by_item.values() for job in jobs if job.job.startswith("steps.saga."))
    sagas = (Saga(h, job, ledger[job.item]) for job in jobs)
    for family in group(sagas, lambda each: each.item.partition("/")[0]).values():
        yield from ((saga, family) for saga in family)


def _had_lost_its_lease(h: History, event: Row) -> bool:
    """Return whether the job had been taken from the handler that wrote this event, or its worker had given it up."""
    for row in (each for each in h.step_attempts[event.job_id] if each.token == event.token):
        start, end = h.local(row.started_at), h.local(row.ended_at)
        is_abandoned = end - start > ABANDONED_AFTER or h.causes.was_shut_down(pid_of(row.worker), end + h.clock_error)
        if (row.outcome == "lost" or is_abandoned) and end - h.clock_error <= event.at:
            return True
    return False


@rule("sagas")
def saga_endings(h: History) -> Cases:
    """Each saga is complete, compensated, or reported by `status`"""
    sagas, reported = [saga for saga, _ in _families(h)], 0
    for item in _ledger(h).keys() - {saga.item for saga in sagas}:
        yield case(False, f"the saga {item} is gone")
    for saga in sagas:
        where, state = saga.where, saga.job.state
        if state == "succeeded":
            steps = {words[1] for words in saga.script if words[1:] and words[0] not in {"drop", "children"}}
            is_complete = saga.events["returned"] and steps <= saga.names("step")
            yield case(is_complete, f"{where} succeeded after only the steps {sorted(saga.names('step'))}", saga.span)
            yield case(not saga.events["undoing"], f"{where} succeeded, but has compensated")
            # A saga that dies just after a cancel waits for a person, who may replay it.
            too_late = min(saga.first("returned"), saga.first("passing"))
            was_cancelled = saga.first("cancelled") < too_late and not saga.events["replay"]
            yield case(not was_cancelled, f"{where} succeeded, although it was cancelled in time")
        elif saga.events["passed"]:
            reported += 1
            is_stopped = state == "dead" and not saga.events["undoing"]
            yield case(is_stopped, f"{where} is {state} or has compensated, after its point of no return", saga.span)
        else:
            left = [name for name in saga.owed if name not in saga.names("undone")]
            reported += state == "dead" and bool(left)
            has_ended = state == "dead" or (state == "cancelled" and not left)
            yield case(has_ended, f"{where} is {state}, and hasn't run the compensations {left}", saga.span)
        undone = sorted(saga.names("dropped") & saga.names("undoing"))
        yield case(not undone, f"{where} ran the dropped compensations {undone}")
    for status in h.events["saga_status"]:
        yield case(status.count >= reported, f"{reported} sagas are half done, but `status` reports {status.count}")


@rule("sagas that compensated or waited for a person")
def saga_reasons(h: History) -> Cases:
    """A saga compensated only after a cancel, a deadline or `Dead`, and only other failures waited for a person"""
    for saga, family in _families(h):
        if saga.events["undoing"]:
            asked = min(each.first(kind) for each in family for kind in ("cancel", "gave_up"))
            asked = min(asked, *(each.first("deadline") + SAGA_DEADLINE - h.clock_error for each in family))
            yield case(asked < saga.undoing_since, f"{saga.where} compensated for no reason", saga.span)
        for halt in saga.events["halted"]:
            message = f"{saga.where} waited for a person after {halt.error or halt.category}"
            yield case(_may_halt(saga, halt), message, saga.span)


def _may_halt(saga: Saga, halt: Row) -> bool:
    if halt.has_begun:
        return any(action == "dying" for action, *_ in saga.script)
    if halt.error == "StepError":
        return len({each.code for each in saga.events["attempt"]}) > 1 and ["signal"] in saga.script
    return halt.category not in {"rejected", "cancelled", "missed_deadline"}


@rule("compensations that had to wait for a newer one")
def compensation_order(h: History) -> Cases:
    """Compensations ran newest first, and each only after the one before had succeeded"""
    for saga, _ in _families(h):
        for name in saga.names("undoing"):
            began = saga.first("undoing", name)
            for newer in (each for each in saga.owed if each > name):
                message = f"{saga.where} began compensation {name} before {newer} had succeeded"
                yield case(saga.first("undone", newer) < began, message, (saga.undoing_since, began))
                late = (each for each in saga.events["undoing"] if each.name == newer and each.at > began)
                message = f"{saga.where} ran compensation {newer} again after {name} had begun"
                yield case(all(_had_lost_its_lease(h, each) for each in late), message)


@rule("sagas and their descendants, for each saga that compensated")
def late_steps(h: History) -> Cases:
    """Once a saga compensated, neither it nor a descendant went on, unless that worker had lost the lease"""
    for saga, family in _families(h):
        for member in (each for each in family if saga.events["undoing"] and each.is_within(saga)):
            kinds = ("attempt", "step") if member is saga else ("attempt", "step", "undoing", "undone")
            late = [
                each.event
                for kind in kinds
                for each in member.events[kind]
                if each.at > saga.undoing_since and not _had_lost_its_lease(h, each)
            ]
            message = f"{member.where} wrote {late[:3]} after {saga.item} had begun to compensate"
            yield case(not late, message, (saga.span[0], saga.undoing_since))


@rule("waiting sagas that woke up with a renamed step", minimum=2, under_fault=1)
def renamed_steps(h: History) -> Cases:
    """A step before a saga's last wait didn't run again after it was renamed"""
    for saga, _ in _families(h):
        if (waits := saga.first("waits")) < math.inf:
            attempts = saga.events["attempt"]
            before, after = ({each.code for each in attempts if (each.at < waits) is side} for side in (True, False))
            renamed = [words[1] for words in saga.script if words[0] == "renamed"]
            again = [each for each in saga.events["step"] if each.name in renamed and each.attempt_start > waits]
            yield case(not again, f"{saga.where} repeated a renamed step", saga.span if after - before else None)


@rule("sagas with a deadline", minimum=2, under_fault=1)
def saga_deadlines(h: History) -> Cases:
    """A deadline ended no saga early or while it waited for a person, and no step began after it"""
    # A saga that has waited for a person gets its full time again, counted from its replay.
    for saga, _ in _families(h):
        if saga.job.error_category == "missed_deadline":
            since = saga.first("replay" if saga.events["halted"] else "deadline")
            is_due = since + SAGA_DEADLINE - h.clock_error <= saga.undoing_since
            yield case(is_due, f"{saga.where} compensated before its deadline", saga.span)
        if ["overrun"] in saga.script and not saga.events["replay"]:
            following = saga.script[saga.script.index(["overrun"]) + 1 :]
            late = sorted(saga.names("step") & {words[-1] for words in following})
            yield case(not late, f"{saga.where} took the steps {late} after its deadline", saga.span)


RULES = (saga_endings, saga_reasons, compensation_order, late_steps, renamed_steps, saga_deadlines)
