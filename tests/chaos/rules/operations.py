"""What an operator or a caller asks for after the enqueue."""

import math

from chaos.causes import SHORT_STALL
from chaos.history import Claim, History, pid_of
from chaos.rules.base import Cases, case, label, rule


@rule("cancel requests that were accepted")
def cancel(h: History) -> Cases:
    """A cancelled job stopped, and didn't start again"""
    for call in (each for each in h.cancels.values() if each.answer and not h.requeues[each.item]):
        for job in h.jobs_by_item[call.item]:
            runs, span = h.executions_by_job[job.id], (call.sent, h.span(job)[1])
            # A handler may complete its work before the request reaches it.
            allowed = {"cancelled"} if call.answer == "cancelled" else {"cancelled", "succeeded"}
            yield case(job.state in allowed, f"{label(job)} is {job.state} after it was cancelled", span)
            # No stall excuses this: the request was stored before the handler asked for a retry.
            if any(each.outcome == "retry" and each.end > call.answered for each in runs) and not h.was_interrupted(
                job
            ):
                yield case(len(runs) == 1, f"{label(job)} was retried after it was cancelled")
            for each in runs:
                late = h.causes.working_time(max(call.answered, each.start), each.end or each.start, each.worker)
                yield case(late < 4, f"{label(job)} still ran {late:.3f} s after it was cancelled")
            if call.answer == "cancelled":
                later = [each for each in h.claims(job) if each.at > call.answered + h.clock_error]
                yield case(not later, f"{label(job)} was claimed after it was cancelled")
            started = [each for each in runs if each.start > call.answered]
            under_way = (call.answer == "running") + sum(each.outcome == "lost" for each in h.failed_attempts[job.id])
            yield case(len(started) <= under_way, f"{label(job)} started {len(started)} times after it was cancelled")


@rule("replayed jobs that had used an attempt", minimum=3, under_fault=1)
def requeue(h: History) -> Cases:
    """A replayed job ran again, from its first attempt"""
    for call in (each for each in h.events["requeue"] if each.answer):
        for job in h.jobs_by_item[call.item]:
            if not h.was_interrupted(job):
                runs = h.executions_by_job[job.id]
                first = next((each for each in runs if each.start > call.sent), None)
                message = f"{label(job)} was requeued, ran as attempt {first and first.attempt}, and is {job.state}"
                span = (call.sent, h.span(job)[1]) if any(each.start < call.sent for each in runs) else None
                yield case(first and first.attempt == 1 and job.state == "succeeded", message, span)


@rule("jobs that waited while one without a gate was claimed", minimum=3, under_fault=0)
def pause(h: History) -> Cases:
    """No job was claimed while its queue was paused or its limit was 0"""

    def claims_before(end: float, item: str) -> list[Claim]:
        return [each for job in h.jobs_by_item[item] for each in h.claims(job) if each.at < end - h.clock_error]

    for gate in h.events["gate"]:
        for item in (h.items[id] for id in gate.items):
            early = claims_before(gate.end, item.id)
            # A claim that was frozen halfway may not know of the pause. It has then tested nothing.
            wrong = any(
                not h.causes.of(pid_of(each.worker), gate.start, item.request.end, SHORT_STALL) for each in early
            )
            span = (gate.start, gate.end) if wrong or (not early and claims_before(gate.end, gate.free)) else None
            yield case(not wrong, f"{item.id} ({item.name}) was claimed while {gate.name}", span)


@rule("answers", minimum=3, under_fault=1)
def results(h: History) -> Cases:
    """A caller got the job's result or failure, for as long as it is kept"""
    expiries = {row.job_id: h.local(row.expires_at) for row in h.tables["rowlock_result"]}
    for call in h.events["result"]:
        for job in h.jobs_by_item[call.item]:
            last, span = h.successful_execution(job), (h.span(job)[0], call.answered)
            kept_until = h.span(job)[1] + h.declared(job.job)["keep_result"]
            where = f"the result of {label(job)}, which is {job.state},"
            if call.error is None:
                yield case(last and call.answer == last.id, f"{where} was {call.answer!r}", span)
                late = call.sent - expiries.get(job.id, math.inf)
                yield case(late < h.clock_error, f"{where} was still given {late:.3f} s after it had expired")
            elif call.error == "ResultExpired":
                yield case(last and call.answered > kept_until - h.clock_error, f"{where} expired early", span)
            elif call.error in {"JobFailed", "NotFound"}:
                yield case(call.error == "JobFailed" and job.state == "dead", f"{where} was {call.error}", span)
    for row in h.tables["rowlock_result"]:
        if (job := h.jobs.get(row.job_id)) and job.finished_at:
            kept, wanted = row.expires_at - job.finished_at, h.declared(job.job).get("keep_result", 0)
            yield case(
                wanted - 0.1 < kept < wanted + 300,
                f"the result of {label(job)} is kept for {kept:.0f} s instead of {wanted}",
            )


RULES = (cancel, requeue, pause, results)
