"""Signals for a job that continues as new. Its result has all signals that its runs have taken."""

import json
from collections import Counter

from chaos.history import History
from chaos.rules.base import Cases, case, label, rule


@rule("signals that were accepted")
def accepted_signals(h: History) -> Cases:
    """Each accepted signal was taken once or reported, also across a continuation"""
    chats = {job.id: job for jobs in h.step_jobs_by_item.values() for job in jobs if job.job == "steps.chat"}
    taken = Counter((id, value) for id in chats for value in h.results.get(id, ()))
    rows = (row for row in h.tables["rowlock_signal"] if row.status == "reported")
    reported = Counter((row.job_id, json.loads(row.value)) for row in rows)
    for (id, value), count in taken.items():  # also those whose sender never got an answer
        yield case(count == 1, f"{label(chats[id])} took the signal {value} {count} times")
    for said in h.events["said"]:
        job, signal = chats.get(said.job_id), (said.job_id, said.value)
        if job is None or job.state != "succeeded":
            yield case(False, f"job {said.job_id} accepted the signal {said.value}, and is {job and job.state}")
            continue
        message = (
            f"the signal {said.value} for {label(job)} was taken {taken[signal]} and reported {reported[signal]} times"
        )
        yield case(taken[signal] + reported[signal] == 1, message, h.span(job))


RULES = (accepted_signals,)
