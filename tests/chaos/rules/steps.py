"""Jobs with steps. Their attempts count for each step, so the other rules don't judge them."""

from collections.abc import Iterator
from typing import Any, NamedTuple

from chaos.history import History, Row, group
from chaos.rules.base import Cases, Span, case, label, rule

CASES = "jobs with steps that ended"


class Order(NamedTuple):
    """A job with steps. `span` and `result` are None unless it has succeeded."""

    job: Row
    family: list[Row]
    span: Span | None
    result: Any

    def count(self, name: str) -> int:
        return sum(each.job == f"steps.{name}" for each in self.family)

    def has_once(self, found: int, wanted: int) -> bool:
        """Return whether the effect of a step is there once, or isn't there yet."""
        return found == wanted or (found == 0 and self.span is None)


def _orders(h: History) -> Iterator[Order]:
    for family in h.step_jobs_by_item.values():
        for job in family:
            if job.job == "steps.order":
                yield Order(job, family, h.span(job) if job.state == "succeeded" else None, h.results.get(job.id))


def _events(h: History, name: str) -> Any:
    return group(h.events[f"step_{name}"], lambda each: each.item)


@rule(CASES)
def saved_steps(h: History) -> Cases:
    """A saved step never ran again, and always gave the same value"""
    calls, results = _events(h, "call"), _events(h, "result")
    for order in _orders(h):
        where, item = label(order.job), order.job.item
        values = {each.value for each in results[item]} | set((order.result or [])[:1])
        yield case(len(values) <= 1, f"a step of {where} changed its value", order.span)
        for first in results[item][:1]:
            yield case(all(each.attempt_start < first.at for each in calls[item]), f"{where} repeated a saved step")


@rule(CASES)
def step_transactions(h: History) -> Cases:
    """The row and the enqueues of a transactional step exist exactly once"""
    for order in _orders(h):
        rows, jobs = len(h.effects_by_item[order.job.item]), order.count("sender")
        message = f"the transaction of {label(order.job)} wrote {rows} rows and {jobs} jobs instead of 1 and 2"
        yield case(order.has_once(rows, 1) and jobs == 2 * rows, message, order.span)


@rule(CASES)
def children(h: History) -> Cases:
    """Each child was enqueued once, and its parent got its result"""
    for order in _orders(h):
        where, count = label(order.job), order.count("part")
        yield case(order.has_once(count, 3), f"{where} has {count} children instead of 3", order.span)
        if order.span:
            got = (order.result or [])[1:4]
            yield case(got == ["0", "1", "2"], f"{where} got {got} from its children")


@rule(CASES)
def signals(h: History) -> Cases:
    """Each signal was taken once, although it was sent twice"""
    for order in _orders(h):
        if order.span:
            got = (order.result or [])[4:]
            yield case(got == ["early", "late"], f"{label(order.job)} took the signals {got}", order.span)


@rule(CASES)
def wake_ups(h: History) -> Cases:
    """No job was left asleep, and no sleep was short"""
    for sent in h.events["order"]:
        yield case(sent.error or h.step_jobs_by_item[sent.item], f"the job for {sent.item} doesn't exist")
    sleeps, awakenings = _events(h, "sleep"), _events(h, "awake")
    stored = {row.job_id: row for row in h.tables["rowlock_step"] if row.name == "rest" and row.until}
    for order in _orders(h):
        where, item = label(order.job), order.job.item
        left = [f"{label(each)} is {each.state}" for each in order.family if each.state != "succeeded"]
        yield case(not left, f"{where} never ended: {', '.join(left)}", order.span)
        if order.span:
            until = h.local(stored[order.job.id].until)
            asked, early = until - sleeps[item][0].at, until - awakenings[item][0].at
            yield case(asked >= h.setup.wait - h.clock_error, f"{where} was to sleep {asked:.3f} s, not {h.setup.wait}")
            yield case(early <= h.clock_error, f"{where} woke up {early:.3f} s early")


@rule("cancelled descendants that were due at most a second after the cancel")
def orphans(h: History) -> Cases:
    """No child or grandchild was claimed and run after its parent's cancel had committed"""
    for call in (each for each in h.events["parent_cancel"] if each.answer):
        committed = call.answered + h.clock_error
        for job in (each for each in h.step_jobs_by_item[call.item] if each.job == "steps.parcel"):
            # Its handler can't fail. So it has succeeded if it has run, and its last claim is the one that ran it.
            has_run_late = job.state == "succeeded" and h.local(job.claimed_at) > committed
            was_at_risk = job.state == "cancelled" and h.local(job.run_at) < committed + 1
            span = (call.sent, h.span(job)[1]) if has_run_late or was_at_risk else None
            yield case(not has_run_late, f"{label(job)} was claimed and run after its parent was cancelled", span)


RULES = (saved_steps, step_transactions, children, orphans, signals, wake_ups)
