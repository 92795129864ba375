"""Timeouts, and threads that outlive them."""

from chaos.history import History, Row
from chaos.rules.base import Cases, case, label, rule

MAX_TIMEOUTS = 10
"""For how many more timeouts a retry waits for a thread. Then the job is dead."""
OVERRUN = 60
"""The default of `overrun`."""


def timeout_of(h: History, job: Row) -> float:
    return h.option(h.items[job.item], "timeout") if job.item in h.items else h.declared(job.job)["timeout"]


def _allowed_delay(h: History, job: Row) -> float:
    """Return for how long after its timeout a handler can still succeed. Those that hang never get `Stopped`."""
    declared = h.declared(job.job)
    return declared.get("overrun", OVERRUN) if declared.get("on_thread") and not declared.get("transactional") else 0


def was_abandoned(h: History, job: Row) -> bool:
    """Return whether the last attempt's thread ran for so long that the job may be dead."""
    rows = (each for each in h.failed_attempts[job.id] if (each.outcome, each.attempt) == ("timed_out", job.attempt))
    return any(each.ended_at - each.started_at > (1 + MAX_TIMEOUTS) * timeout_of(h, job) for each in rows)


@rule("attempts that ran into their timeout")
def timeouts(h: History) -> Cases:
    """An attempt was stopped at its timeout, and only a thread that returned within its overrun succeeded after it"""
    for item, job in h.committed_jobs():
        timeout, delay, where = timeout_of(h, job), _allowed_delay(h, job), label(job)
        for row in (each for each in h.failed_attempts[job.id] if each.outcome == "timed_out"):
            held, span = row.ended_at - row.started_at, (h.local(row.started_at), h.local(row.ended_at))
            yield case(held > timeout - 0.02, f"{where} timed out {held:.3f} s after its claim, not {timeout}", span)
            if delay and (run := h.execution_of(job, row.attempt, row.worker)) and run.returned:
                early = h.causes.working_time(run.end, run.start + timeout + delay, run.worker)
                yield case(early < 2, f"{where} timed out, but returned {early:.3f} s before the end of its overrun")
        if run := h.successful_execution(job):
            ran = run.end - run.start
            yield case(ran < timeout + delay, f"{where} succeeded after {ran:.3f} s, with a timeout of {timeout} s")
        if "hang" in item.script and not h.declared(job.job).get("on_thread"):
            for run in (each for each in h.executions_by_job[job.id] if each.attempt == 1 and each.end):
                late = h.causes.working_time(run.start + timeout, run.end, run.worker)
                yield case(late < 2, f"{where} still ran {late:.3f} s after its timeout")


@rule("threads that outlived their timeout and their overrun", minimum=3, under_fault=0)
def overruns(h: History) -> Cases:
    """No retry was due while a timed-out thread still ran, and a thread that didn't end left its job dead"""
    for _, job in h.committed_jobs():
        if not (overrun := h.declared(job.job).get("overrun")):
            continue
        timeout, where = timeout_of(h, job), label(job)
        for row in (each for each in h.failed_attempts[job.id] if each.outcome == "timed_out"):
            run, stored = h.execution_of(job, row.attempt, row.worker), h.local(row.ended_at)
            if not (run and run.end and run.end - run.start > timeout + overrun):
                continue
            if job.state == "dead" and job.attempt == row.attempt:
                yield case(True, "", (run.start, stored))  # `completion` checks that the worker has waited
            elif not h.causes.was_shut_down(run.worker, stored):  # the end of a shutdown ends the wait
                early, limit = run.end - stored, run.start + (1 + MAX_TIMEOUTS) * timeout + overrun
                message = f"{where} was given up for a retry {early:.3f} s before its thread ended"
                yield case(early <= h.clock_error, message, (run.start, run.end))
                late = h.causes.working_time(limit, run.end, run.worker)
                yield case(late < 2, f"{where} still waited for its thread {late:.3f} s after {MAX_TIMEOUTS} timeouts")


RULES = (timeouts, overruns)
