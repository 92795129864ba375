"""Jobs with steps. Their attempts count for each step, so the other rules don't judge them."""

from __future__ import annotations

from collections import Counter

from chaos.history import History, group
from chaos.rules.base import Cases, case, label, rule

FAMILY = {"steps.order": 1, "steps.part": 3, "steps.sender": 2}


@rule("jobs with steps")
def steps(h: History) -> Cases:
    """Saved steps never ran again, and every wait ended with the right value"""
    calls, results, sleeps, awakenings = (
        group(h.events[f"step_{name}"], lambda each: each.item) for name in ("call", "result", "sleep", "awake")
    )
    for sent in h.events["order"]:
        item, jobs = sent.item, h.step_jobs_by_item[sent.item]
        if sent.error and not jobs:
            continue
        if Counter(job.job for job in jobs) != FAMILY or any(job.state != "succeeded" for job in jobs):
            yield case(False, f"{item} has the jobs {[(job.job, job.state) for job in jobs]}")
            continue
        order, first = jobs[0], results[item][0]
        where, effects = label(order), len(h.effects_by_item[item])
        result, wanted = h.results.get(order.id), [first.value, "0", "1", "2", "early", "late"]
        yield case(result == wanted, f"{where} returned {result} instead of {wanted}", h.span(order))
        yield case(all(each.value == first.value for each in results[item]), f"a step of {where} changed its value")
        yield case(all(each.attempt_start < first.at for each in calls[item]), f"{where} repeated a saved step")
        yield case(effects == 1, f"the transaction of {where} has {effects} effects")
        slept = awakenings[item][0].at - sleeps[item][0].at
        yield case(slept >= h.setup.wait - h.clock_error, f"{where} slept for {slept:.3f} s instead of {h.setup.wait}")


RULES = (steps,)
