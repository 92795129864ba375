"""Retention. Jobs and rows are kept for 7 days, and the run makes some of them 6 or 8 days old."""

from collections import Counter

from chaos.history import History
from chaos.rules.base import Cases, case, rule

DAYS = 7
SWEPT_WITHIN = 12.0
"""In a run, workers sweep every 3 seconds. A sweep pauses between its tables."""


@rule("old jobs and rows")
def retention(h: History) -> Cases:
    """Only what was old and finished was deleted, and archived rows exist once"""
    yield from _jobs(h)
    yield from _rows(h)


def _was_due(h: History, since: float) -> bool:
    """Return whether a sweep has certainly run after this time. A killed worker could keep the sweep's lease."""
    return h.causes.working_time(since, h.faults_begin) > SWEPT_WITHIN


def _jobs(h: History) -> Cases:
    aged = {each.item: each for each in h.events["aged"]}
    attempts = {row.job_id for row in h.tables["rowlock_attempt"]}
    yield case(
        attempts <= h.jobs.keys(), f"the deleted jobs {sorted(attempts - h.jobs.keys())} left their failed attempts"
    )
    for item in (each for each in h.committed_items if each.name == "retained"):
        call, exists = aged.get(item.id), bool(h.jobs_by_item[item.id])
        ended = [each.end for each in h.executions_by_item[item.id] if each.returned]
        span = (call.sent, call.sent + SWEPT_WITHIN) if call else None
        # A job that finishes during the run stays for an hour, however old it is.
        if not (call and call.days > DAYS and call.finished and ended):
            yield case(exists, f"{item.id} was deleted, although it was young, dead or not finished for long", span)
        elif not call.error and _was_due(h, max(call.answered, *ended)):
            yield case(not exists, f"{item.id} succeeded and is {call.days} days old, but wasn't deleted", span)


def _rows(h: History) -> Cases:
    kept = {row.item for name in ("chaos_message", "chaos_receipt") for row in h.tables[name]}
    archived = Counter(row.item for row in h.tables["chaos_old_receipt"])
    for row in (each for each in h.events["old_row"] if not each.error):
        where, span = (
            f"row {row.item} of {row.table} ({row.status}, {row.days} days old)",
            (row.sent, row.sent + SWEPT_WITHIN),
        )
        is_old = row.days > DAYS and (row.status == "sent" or row.table == "chaos_receipt")
        yield case(is_old or row.item in kept, f"{where} was deleted", span)
        yield case(not (is_old and row.item in kept and _was_due(h, row.answered)), f"{where} wasn't deleted")
        if row.table == "chaos_receipt":
            copies = (row.item in kept) + archived[row.item]
            yield case(copies == 1, f"{where} exists {copies} times in the table and its archive")


RULES = (retention,)
