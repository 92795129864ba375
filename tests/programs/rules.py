"""The promises of the docs, as rules over a history.

A rule yields a pair for each case that it applies to: whether the promise has held, and the evidence. It yields nothing
where the promise is empty, so the number of its cases says how well it is tested.
Change a rule only if the docs promise less.
"""

import itertools
import traceback
from collections.abc import Callable, Iterator
from datetime import timedelta

from programs import history as h
from programs import program as p
from programs.application import PlannedError
from programs.history import History
from rowlock import Dead, errors

Cases = Iterator[tuple[bool, object]]
Rule = Callable[[History], Cases]

RULES: list[Rule] = []

REFUSALS = (errors.InvalidState, errors.KeyTaken, errors.NotFound, errors.ArgumentError)
HANDLER_ERRORS = (PlannedError, Dead, errors.StepFailed, errors.StepError, errors.InvalidState, errors.ArgumentError)
"""The last three refuse a drawn combination, such as a child with another ordered lock."""
STALLS = {"stuck_wait", "stuck_batch", "outstanding_compensation", "paused_queue", "full_limit"}


def rule(function: Rule) -> Rule:
    RULES.append(function)
    return function


# --- when a job may start ---


@rule
def paused_queue_starts_nothing(history: History) -> Cases:
    return _held_back(history, lambda job: job.queue)


@rule
def limit_of_zero_starts_nothing(history: History) -> Cases:
    return _held_back(history, lambda job: job.call and history.options(job.call).get("limit"))


def _held_back(history: History, name_of: Callable[[h.Seen], object]) -> Cases:
    """Yield a violation for each start during a pause, and a good case for each job that a drain has left alone."""
    for start in history.of(h.Started):
        past = history.before(start)
        if name_of(past.jobs()[start.id]) in past.paused():
            yield False, start
    for drained in history.of(h.Drained):
        past = history.before(drained)
        paused = past.paused()
        for job in past.jobs().values():
            if job.state == "pending" and name_of(job) in paused:
                yield True, job


@rule
def rate_limit_holds(history: History) -> Cases:
    starts = [start for start in history.of(h.Started) if history.options(start.call).get("limit") == p.RATE_LIMIT]
    for earlier, start in zip(starts, starts[p.STARTS_PER_MINUTE :], strict=False):
        yield start.now - earlier.now >= timedelta(minutes=1), start


@rule
def expired_job_does_not_start(history: History) -> Cases:
    for start in history.of(h.Started):
        past = history.before(start)
        expires_at = past.jobs()[start.id].expires_at
        if expires_at and not past.of(h.ReachedStep, id=start.id):  # after its first step, a job no longer expires
            yield start.now <= expires_at, start


@rule
def ordered_jobs_keep_their_order(history: History) -> Cases:
    # Only the operator's jobs count, because descendants run in their workflow's turn.
    options = {job.id: history.options(job.call) for job in history.of(h.Enqueued, created=True)}
    locks = {id: each["lock"] for id, each in options.items() if "ordered" in each}
    for start in history.of(h.Started):
        older = [id for id, lock in locks.items() if id < start.id and lock == locks.get(start.id)]
        if older:
            jobs = history.before(start).jobs()
            yield all(jobs[id].state != "pending" for id in older), start


# --- nothing happens twice ---


@rule
def finished_job_does_not_start_again(history: History) -> Cases:
    for returned in history.of(h.Returned):
        later = history.after(returned)
        starts = later.of(h.Started, id=returned.id)
        yield not starts or _has_replay(later.before(starts[0])), returned


@rule
def step_runs_once(history: History) -> Cases:
    for step in history.of(h.StepRan):
        yield len(history.of(h.StepRan, id=step.id, run=step.run, name=step.name)) == 1, step


@rule
def write_commits_once(history: History) -> Cases:
    writes = {(each.id, each.run, each.name): each for each in [*history.of(h.Wrote), *history.of(h.Committed)]}
    for (id, run, name), write in writes.items():
        yield len(history.of(h.Committed, id=id, run=run, name=name)) == 1, write


# --- nothing is lost ---


@rule
def succeeded_job_has_done_its_work(history: History) -> Cases:
    for job in history.jobs().values():
        if job.state != "succeeded":
            continue
        returns = history.of(h.Returned, id=job.id, run=job.run)
        if returns and "transactional" in history.options(returns[0].call):
            yield bool(history.of(h.Committed, id=job.id, run=job.run)), job
        else:
            yield bool(returns), job


@rule
def only_finished_jobs_are_deleted(history: History) -> Cases:
    jobs = history.jobs()
    for deleted in history.of(h.Deleted):
        job = jobs[deleted.id]
        is_finished = job.state in {"succeeded", "cancelled"} or job.compensation == "done"
        yield is_finished or _was_changed(history, job.id, "purge"), job


@rule
def cancel_has_a_cause(history: History) -> Cases:
    for job in history.of(h.Seen, state="cancelled"):
        if history.of(h.Enqueued, id=job.id, created=True):  # it has no parent whose cancel could reach it
            is_late = job.error_category in {"expired", "missed_deadline"}
            yield is_late or _was_changed(history.before(job), job.id, "cancel"), job


@rule
def last_debounced_call_becomes_a_job(history: History) -> Cases:
    if not history.of(h.SweptAll):
        return
    last = {}
    for event in history.events:
        if isinstance(event, h.Enqueued | h.HandlerEnqueued):
            call = history.calls[event.call]
            if "debounce" in call.options:
                last[call.declaration.name, call.options["key"]] = event
    for event in last.values():
        # A handler's call may have been rolled back.
        if isinstance(event, h.Enqueued) and not _was_changed(history, event.id, "cancel", "damage"):
            yield bool(history.of(h.Seen, call=event.call)), event


# --- batches ---


@rule
def batch_gets_its_callback(history: History) -> Cases:
    if history.of(h.SweptAll):
        for batch in history.of(h.OpenedBatch):
            yield bool(history.of(h.Seen, call=batch.callback)), batch


@rule
def batch_has_only_one_callback(history: History) -> Cases:
    for batch in {callback.batch for callback in history.of(h.CalledBack)}:
        ids = {callback.id for callback in history.of(h.CalledBack, batch=batch)}
        originals = [id for id in ids if not history.of(h.Copied, id=id)]
        yield len(originals) == 1, originals


@rule
def callback_counts_every_member(history: History) -> Cases:
    for callback, members in _callbacks(history):
        ended = callback.ended
        yield ended.succeeded + ended.dead + ended.cancelled + ended.purged >= len(members), callback


@rule
def callback_waits_for_every_member(history: History) -> Cases:
    for callback, members in _callbacks(history):
        past = history.before(callback)
        if not _has_replay(past):  # a member can be replayed after its batch has ended
            jobs = past.jobs()
            yield all(jobs[id].state != "pending" for id in members), callback


@rule
def callback_counts_every_success(history: History) -> Cases:
    for callback, members in _callbacks(history):
        past = history.before(callback)
        successes = [id for id in members if past.of(h.Returned, id=id) and not _was_changed(past, id, "cancel")]
        if successes and not _has_replay(past):
            yield callback.ended.succeeded >= len(successes), callback


def _callbacks(history: History) -> Iterator[tuple[h.CalledBack, set[int]]]:
    """Yield the first start of the callback, and the members' ids, for each of the operator's batches that has both."""
    for batch in history.of(h.OpenedBatch):
        starts = history.of(h.CalledBack, batch=batch.batch)
        if starts and batch.members:
            yield starts[0], batch.members


# --- children ---


@rule
def parent_waits_for_its_child(history: History) -> Cases:
    for result in history.of(h.GotResult, failed=False):
        call = history.calls[result.call]
        if "key" not in call.options:  # a key can find the job of another call
            yield bool(history.before(result).of(h.Returned, call=call.chain()[-1])), result


@rule
def parent_gets_the_result_of_its_child(history: History) -> Cases:
    for result in history.of(h.GotResult, failed=False):
        call = history.calls[result.call]
        if "keep_result" in call.declaration.options:
            returns = history.before(result).of(h.Returned, id=result.value)
            yield any("key" in call.options or each.call in call.chain() for each in returns), result


@rule
def result_is_the_same_in_every_attempt(history: History) -> Cases:
    for result in history.of(h.GotResult):
        past = history.before(result)
        if earlier := past.of(h.GotResult, id=result.id, run=result.run, call=result.call):
            previous = earlier[-1]
            yield (result.failed, result.value) == (previous.failed, previous.value), result


# --- compensations ---


@rule
def undone_saga_has_run_every_compensation(history: History) -> Cases:
    judged = set()
    for saga in history.of(h.Seen):
        if saga.state != "cancelled" and saga.compensation != "done":
            continue
        past = history.before(saga)
        if past.of(h.Changed, id=saga.id, verb="cancel", force=True):
            continue
        for added in _compensations(past, saga.id):
            if added not in judged:
                judged.add(added)
                yield _is_dealt_with(past, added), added


@rule
def compensations_run_newest_first(history: History) -> Cases:
    for start, added in _compensation_starts(history):
        past = history.before(start)
        for newer in _compensations(past.after(added), added.id):
            yield _is_dealt_with(past, newer), start


@rule
def compensation_has_only_one_job(history: History) -> Cases:
    for start, added in _compensation_starts(history):
        since_added = history.before(start).after(added)
        yield not since_added.of(h.Returned, saga=added.id, call=history.calls[added.call].chain()[-1]), start


@rule
def dropped_compensation_does_not_run(history: History) -> Cases:
    successes = [job for job in history.jobs().values() if job.state == "succeeded"]
    started = [added for _, added in _compensation_starts(history)]
    for event in [*successes, *history.of(h.PassedPoint)]:
        for added in _compensations(history.before(event), event.id):
            yield added not in started, added


@rule
def compensating_saga_does_not_go_on(history: History) -> Cases:
    for start, added in _compensation_starts(history):
        later = history.after(start)
        starts = later.of(h.Started, id=added.id)
        yield not starts or _was_changed(later.before(starts[0]), added.id, "restart"), start


def _compensations(history: History, saga: int) -> list[h.AddedCompensation]:
    """Return the compensations that a saga has added since its last restart or point of no return."""
    found = []
    for event in history.events:
        match event:
            case h.AddedCompensation(id=id) if id == saga:
                found.append(event)
            case h.PassedPoint(id=id) | h.Changed(id=id, verb="restart") if id == saga:
                found.clear()
    return found


def _compensation_starts(history: History) -> Iterator[tuple[h.Started, h.AddedCompensation]]:
    """Yield the first start of each job that a saga has created for a compensation, and that compensation."""
    for id in history.jobs():
        starts = history.of(h.Started, id=id)
        if starts and starts[0].saga and not history.of(h.Copied, id=id):
            start = starts[0]
            before_creation = history.before(history.of(h.Seen, id=id)[0])
            yield start, before_creation.of(h.AddedCompensation, id=start.saga, call=start.call)[-1]


def _is_dealt_with(history: History, added: h.AddedCompensation) -> bool:
    """Return whether a compensation has run to its end, or an operator has dropped it with `force`."""
    later = history.after(added)
    if later.of(h.Returned, saga=added.id, call=history.calls[added.call].chain()[-1]):
        return True
    dropped = {change.id for change in later.of(h.Changed, force=True) if change.verb in {"cancel", "purge"}}
    return any(job.id in dropped for job in later.of(h.Seen, call=added.call))


# --- everything ends ---


@rule
def drain_runs_all_that_can_start(history: History) -> Cases:
    for drained in history.of(h.Drained):
        yield not drained.startable, drained


@rule
def due_job_is_claimed(history: History) -> Cases:
    for drained in history.of(h.Drained):
        yield not drained.after_second_drain, drained


@rule
def program_comes_to_rest(history: History) -> Cases:
    for waited in history.of(h.Waited):
        yield waited.came_to_rest or _only_polls_for_keys(history.before(waited)), waited


@rule
def status_reports_a_stall(history: History) -> Cases:
    for found in history.of(h.Inspected, is_repaired=False):
        if found.unfinished and not _is_ordered_deadlock(history, found):
            yield bool(found.problems & STALLS), found


@rule
def repairs_end_every_job(history: History) -> Cases:
    for found in history.of(h.Inspected, is_repaired=True):
        if not _is_ordered_deadlock(history, found):
            # Keys can make jobs wait for each other. No replay ends that, but `status` must report it.
            yield not found.unfinished or found.has_cycle, found


def _only_polls_for_keys(history: History) -> bool:
    """Return whether the last drain has started only parents whose child's key belongs to a compensating saga.

    Such a parent "waits until the key is free" (workflow-rules.md) by trying again. The saga may wait for a person.
    """
    last_drain = history.of(h.Acted, action=p.Drain())[-1]
    parents = [history.calls[start.call] for start in history.after(last_drain).of(h.Started)]
    sagas = [job.id for job in history.jobs().values() if job.compensation == "running"]
    holders = [call for id in sagas for call in history.calls_of(id)]
    return bool(parents) and all(_has_child_with_key_of(parent, holders) for parent in parents)


def _is_ordered_deadlock(history: History, found: h.Inspected) -> bool:
    """Return whether jobs wait for their turn because a child's key has found a job with ordered descendants.

    lock-rules.md forbids that. `status` reports it as `out_of_turn` only while a worker runs, and the kit has none.
    """
    if not any("waits for its turn" in sentence for sentence in found.unfinished.values()):
        return False
    calls = [call for id in found.unfinished for call in history.calls_of(id)]
    holders = [call for call in calls if any("ordered" in each.declaration.options for each in call.descendants())]
    return any(_has_child_with_key_of(call, holders) for call in calls)


def _has_child_with_key_of(parent: p.Call, holders: list[p.Call]) -> bool:
    pairs = itertools.product(parent.children(), holders)
    return any(child is not holder and child.shares_key_with(holder) for child, holder in pairs)


@rule
def retention_leaves_no_row(history: History) -> Cases:
    for swept in history.of(h.SweptAll):
        yield not swept.rows_left, swept


@rule
def no_internal_error(history: History) -> Cases:
    for crashed in history.of(h.Crashed):
        yield False, _traceback(crashed.error)
    for raised in history.of(h.Raised):
        if isinstance(raised.error, HANDLER_ERRORS if raised.is_logged else REFUSALS):
            yield True, raised
        else:
            yield False, _traceback(raised.error)


def _traceback(error: BaseException) -> str:
    return "".join(traceback.format_exception(error, limit=-4))


def _was_changed(history: History, id: int, *verbs: str) -> bool:
    return any(change.verb in verbs for change in history.of(h.Changed, id=id))


def _has_replay(history: History) -> bool:
    """Return whether any job was replayed. A replay also reaches the job's children."""
    return any(change.verb in {"replay", "restart"} for change in history.of(h.Changed))
