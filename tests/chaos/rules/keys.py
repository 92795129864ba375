"""Keys and debounce."""

import math
from itertools import pairwise

from chaos.causes import SHORT_STALL
from chaos.history import History, Request, Row, group
from chaos.rules.base import Cases, Interval, at_most, case, concurrency, label, rule


@rule("enqueues that were answered with an existing job")
def keys(h: History) -> Cases:
    """A key had one active job, and dropped only real duplicates"""
    for request in (each for each in h.requests if each.ack and each.items[0].name.startswith("keyed.")):
        for item, id, created in zip(request.items, request.ack.job_ids, request.ack.created, strict=True):
            job = h.jobs.get(id)
            if not job or (job.job, job.key) != (item.name, item.key):
                yield case(False, f"{item.id} was given job {id}, which isn't a {item.name} with the key {item.key!r}")
            elif created and job.item != item.id:
                yield case(
                    False,
                    f"{item.id} was told that it had created a job, but {label(job)} has the arguments of {job.item}",
                )
            elif job.item != item.id:
                message = f"{item.id} was dropped as a duplicate of {label(job)}, which had ended before"
                yield case(_still_had_its_key(h, job, request), message, (h.span(job)[0], request.end))
    for (name, key), pairs in group(h.committed_jobs("keyed."), lambda each: (each[0].name, each[0].key)).items():
        active: list[Interval] = []
        for item, job in pairs:
            # A job is certainly active from its acknowledged commit until its last handler returns.
            if last := h.successful_execution(job):
                active.append((min(item.request.end, last.start), last.end, label(job)))
        yield from (each._replace(span=None) for each in at_most(1, active, f"the key {key!r}"))
        window = h.declared(name).get("dedupe_for", 0)
        for first, second in pairwise(item.request for item, job in pairs if job.state == "succeeded"):
            apart = max(first.end, second.end) - min(first.at, second.at)
            yield case(apart >= window - 0.02, f"the key {key!r} of {name} got two jobs within {apart:.3f} s")


def _still_had_its_key(h: History, job: Row, request: Request) -> bool:
    if not any(each.state in {"succeeded", "dead"} and each.at < request.at for each in h.settlements[job.id]):
        return True
    window = h.declared(job.job).get("dedupe_for", 0)
    return job.state == "succeeded" and window > 0 and request.at < h.items[job.item].request.end + window + 0.02


@rule("keys with several calls, of which the one that ran was quick", minimum=3, under_fault=2)
def debounce(h: History) -> Cases:
    """Debounced calls waited and were merged, and the newest arguments ran last"""
    jobs = group(h.jobs_by_name["debounced"], lambda job: job.key)
    sent, unanswered = group(h.items.values(), lambda each: each.key), {each.id for each in h.events["error"]}
    for key, calls in group(
        (each for each in h.committed_items if each.name == "debounced"), lambda each: each.key
    ).items():
        # Each key has one producer. A commit without a reply may have arrived after that producer's next one.
        newest = [each.id for each in calls if each.request.ack][-1:] + [
            each.id for each in calls if not each.request.ack
        ]
        ran = sorted(filter(None, map(h.successful_execution, jobs[key])), key=lambda each: each.start)
        last, first = ran[-1].item if ran else None, calls[0]
        span = first.request.at, ran[-1].end if ran else math.inf
        yield case(last in newest, f"the key {key} last ran with {last}, but the newest arguments were {newest}")
        yield from (each._replace(span=None) for each in concurrency(h, jobs[key], 1, f"the key {key}"))
        items = [each.item for each in ran]
        yield case(len(items) == len(set(items)), f"the key {key} ran a call twice: {items}")
        # A call without a reply leaves no trace once it is merged, but `debounce_max` counts from it.
        began = min(each.request.at for each in sent[key] if each.request.committed or each.request.id in unanswered)
        for each in ran:
            request = h.items[each.item].request
            early = min(request.at + first.debounce, began + first.debounce_max) - h.local(each.run_at)
            # After a slow request, even a job that didn't wait at all would be due late enough.
            counts = calls[1:] and each is ran[0] and request.end - request.at < first.debounce / 2
            message = f"the key {key} was due with {each.item} {early:.3f} s early"
            yield case(early <= h.clock_error, message, span if counts else None)
        if ran and not h.causes.of_anybody(*span, SHORT_STALL):
            late = h.local(ran[0].run_at) - first.request.end - first.debounce_max
            yield case(late < 1.5, f"the key {key} was due {late:.3f} s after its debounce_max")
            # A worker may apply a call only after the job has started. It then becomes the successor.
            burst = max(each.request.end for each in calls) < first.request.at + first.debounce
            yield case(
                not burst or len(ran) <= 2, f"a burst of {len(calls)} calls with the key {key} ran {len(ran)} times"
            )


RULES = (keys, debounce)
