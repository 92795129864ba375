"""Locks and limits."""

from chaos.history import History, Row, group
from chaos.rules.base import Cases, at_most, case, claims, concurrency, intervals, label, rule, waits


@rule("claims that competed for a lock")
def locks(h: History) -> Cases:
    """Locks held among attempts with a valid lease"""
    locked = [(lock.format(**vars(item)), job) for item, job in h.committed_jobs() if (lock := h.option(item, "lock"))]
    for lock, jobs in group(locked, lambda each: each[0]).items():
        yield from concurrency(h, [job for _, job in jobs], 1, f"the lock {lock!r}")
    rows = (item for item in h.committed_items if item.name == "chaos_advisory_lock")
    for account, items in group(rows, lambda item: item.account).items():
        held = (h.executions[effect.execution] for item in items for effect in h.effects_by_item[item.id])
        yield from at_most(1, intervals(held), f"the advisory lock of account {account}")


@rule("ordered jobs that had to wait for an older one", minimum=3, under_fault=1)
def ordered_locks(h: History) -> Cases:
    """No ordered job was claimed before the older ones with its lock had ended"""
    # A job is older if it came earlier in the same enqueue, or had committed before that enqueue began.
    # A replayed job has ended more than once, and the tables have only its last end.
    ordered = [each for each in h.committed_jobs() if h.option(each[0], "ordered") and not h.requeues[each[0].id]]
    for line in group(ordered, lambda each: h.option(each[0], "lock").format(**vars(each[0]))).values():
        for item, job in line:
            older = [other for its_item, other in line if _is_certainly_older(its_item, item)]
            claimed = h.claims(job)
            if not older or not claimed:
                continue
            last = max(older, key=lambda other: h.span(other)[1])
            created, free = h.span(job)[0], h.span(last)[1]
            violation = f"{label(job)} was claimed before {label(last)} had ended"
            yield case(claimed[0].at >= free, violation, (created, claimed[0].at) if free > created else None)


def _is_certainly_older(one: Row, other: Row) -> bool:
    """Return whether each claim that sees `other` also sees `one`, with a lower id. A late commit may be overtaken."""
    if one.request is not other.request:
        return one.request.end < other.request.at
    ids = [item.id for item in one.request.items]
    return ids.index(one.id) < ids.index(other.id)


@rule("claims that competed for the last place of a limit")
def limits(h: History) -> Cases:
    """Concurrency and rate limits held"""
    for name, limit in h.setup.limits.items():
        limited = list(h.committed_jobs(f"limit.{name}"))
        for pairs in group(limited, lambda each: each[0].account).values() if "per" in limit else [limited]:
            jobs = [job for _, job in pairs]
            if "concurrency" in limit:
                yield from concurrency(h, jobs, limit["concurrency"], f"the limit {name!r}")
            if "rate" in limit:
                windows = [(start, start + limit["every"] - 1e-6, who) for start, _, who in claims(h, jobs)]
                yield from at_most(limit["rate"], windows, f"one window of the limit {name!r}", waits(h, jobs))


RULES = (locks, ordered_locks, limits)
