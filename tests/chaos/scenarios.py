"""Sequences of calls whose timing matters, such as an operator's. Each runs again and again on a thread of its own.

A scenario logs one event for each round, with what it asked for, when, and what the answer was.
"""

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any

import sqlalchemy as sa

from chaos import chat, tables
from chaos.config import LEASE, PROMPT
from chaos.producer import ERRORS, Producer
from rowlock import Every
from rowlock.errors import InvalidState, JobFailed, NotFound
from rowlock.store import schema


def repeat(
    scenario: Callable[[Producer], None], p: Producer, pause: Callable[[], float], stop: threading.Event
) -> None:
    seconds = 0.3
    while not stop.wait(seconds):
        p.pace.wait()
        with suppress(*ERRORS):
            scenario(p)
        seconds = pause()


def _call(function: Callable[..., Any], *arguments: Any, **options: Any) -> dict[str, Any]:
    """Return when the call was sent and answered, and its answer. After an error, its effect is unknown."""
    sent, answer, error = time.monotonic(), None, None
    try:
        answer = function(*arguments, **options)
    except ERRORS as raised:
        error = type(raised).__name__
    plain = answer if isinstance(answer, str | int) else None
    return {"sent": sent, "answered": time.monotonic(), "answer": plain, "error": error}


def insist(function: Callable[..., Any], *arguments: Any) -> dict[str, Any]:
    """Repeat a call until it is answered. `sent` is the time of the first try."""
    sent = time.monotonic()
    while (call := _call(function, *arguments))["error"] not in (None, NotFound.__name__, InvalidState.__name__):
        time.sleep(0.5)
    return call | {"sent": sent}


def _wait_for_end(p: Producer, name: str, id: int, timeout: float = 5) -> None:
    with suppress(JobFailed):
        p.app.declared_jobs[name].wait_result(id, timeout=timeout)


def cancel(p: Producer) -> None:
    """Cancel a waiting job and a running one. Restore some of the waiting ones."""
    waiting = p.item("simple", {"queue": PROMPT, "delay": 2})
    running = p.item("simple", {"queue": PROMPT}, seconds=10, script=["retry"])
    if ids := p.send([waiting, running]):
        time.sleep(1)
        p.log.write("cancel", item=running.id, **_call(p.app.jobs.cancel, ids[1]))
        p.log.write("cancel", item=waiting.id, **(call := _call(p.app.jobs.cancel, ids[0])))
        if call["answer"] == "cancelled" and p.random.random() < 0.4:
            p.log.write("requeue", item=waiting.id, **_call(lambda: p.app.jobs.replay(ids[0]).count))


def replay(p: Producer) -> None:
    item = p.item("retry.async", script=["fail", "dead-once"])
    for id in p.send([item]):
        _wait_for_end(p, item.name, id, timeout=20)  # two attempts and a backoff, on a busy machine
        p.log.write("requeue", item=item.id, **_call(lambda dead: p.app.jobs.replay(dead).count, id))


def _gate(p: Producer, name: str, close: Callable[[], Any], open: Callable[[], Any], items: list[Any]) -> None:
    """Enqueue `items` behind a closed gate. If a job without a gate starts meanwhile, they could have, too."""
    closed, free = _call(close), p.item("simple", {"queue": PROMPT})
    try:
        time.sleep(0.6)  # for claims that are under way
        p.send([*items, free])
        time.sleep(1.2)
    finally:
        opened = insist(open)
    if not closed["error"]:
        ids = [item.id for item in items]
        p.log.write("gate", name=name, items=ids, free=free.id, start=closed["answered"], end=opened["sent"])


def pause(p: Producer) -> None:
    """Pause a queue, or set a limit to 0, and enqueue meanwhile."""
    queues, limits = p.app.queues, p.app.limits
    items = [p.item(name, {"queue": "paused"}, account=-1) for name in ("simple", "lock.async")]
    _gate(p, "its queue was paused", partial(queues.pause, "paused"), partial(queues.resume, "paused"), items)
    close = partial(limits.set, "gate", concurrency=0)
    _gate(p, "its limit was 0", close, partial(limits.reset, "gate"), [p.item("limit.gate")])


def debounce(p: Producer) -> None:
    """Send a burst of calls, a stream that only `debounce_max` ends, or calls that meet the running job."""
    calls, gap, seconds = p.random.choice([(4, 0, 1), (8, 0.4, 1), (3, 0.7, 0.3), (3, 0.7, 0.3)])
    options = {"key": next(p.ids), "debounce": seconds, "debounce_max": 1.5}
    for _ in range(calls):
        mode = p.random.choice(["commit", "commit", "commit", "autocommit", "autocommit", "rollback"])
        p.send([p.item("debounced", options, seconds=1.2)], mode=mode)
        time.sleep(gap)


def steps(p: Producer) -> None:
    """Start a job with steps. It enqueues its children, and the jobs that signal it."""
    item = next(p.ids)
    p.log.write("order", item=item, **_call(p.app.declared_jobs["steps.order"].enqueue, item))
    time.sleep(0.7)


def cancel_parent(p: Producer) -> None:
    """Cancel a job while its descendants become due."""
    item = next(p.ids)
    id = p.app.declared_jobs["steps.shipment"].enqueue(item).id
    time.sleep(p.random.uniform(0.8, 1.6))
    p.log.write("parent_cancel", item=item, **_call(p.app.jobs.cancel, id))


def run_time_schedule(p: Producer) -> None:
    """Create a schedule that is due every second. Replace it, pause it, resume it and delete it."""
    name, schedules, job = next(p.ids), p.app.schedules, p.app.declared_jobs["run_time"]
    calls = {}
    for step, function in {
        "put": lambda: schedules.put(name, job.prepare(name, 1), Every(1), catch_up="all"),
        "replace": lambda: schedules.put(name, job.prepare(name, 2), Every(1), catch_up="all"),
        "pause": partial(schedules.pause, name),
        "resume": partial(schedules.resume, name),
        "delete": partial(schedules.delete, name),
    }.items():
        calls[step] = insist(function)
        time.sleep({"put": 3.5, "delete": 0}.get(step, 2))
    p.log.write("schedule", name=name, **calls)


def results(p: Producer) -> None:
    """Wait for a result that is kept for 2 seconds, and ask again after 3."""
    item = p.item("brief_result", seconds=0.3, script=p.random.choice([[], [], ["fail"], ["dead"]]))
    job = p.app.declared_jobs[item.name]
    for id in p.send([item]):
        p.log.write("result", item=item.id, **(first := _call(job.wait_result, id, timeout=5)))
        if first["answer"]:
            time.sleep(3)
            p.log.write("result", item=item.id, **_call(job.result, id))


def retention(p: Producer) -> None:
    """Make jobs and rows 6 or 8 days old. They are kept for 7."""
    ages = {days: datetime.now(UTC) - timedelta(days=days) for days in (6, 8)}
    young, old, dead = p.item("retained"), p.item("retained"), p.item("retained", script=["dead"])
    waiting, running = p.item("retained", {"delay": 7}), p.item("retained", seconds=6)
    items = [young, old, dead, waiting, running]
    if not (ids := p.send(items)):
        return
    for id in ids[:3]:
        _wait_for_end(p, "retained", id)
    jobs = schema.job.to_metadata(sa.MetaData(), schema=p.config.settings.get("schema"))

    def execute(statement: sa.Executable) -> None:
        with p.engine.begin() as connection:
            connection.execute(statement)

    for item, id in zip(items, ids, strict=True):
        days, finished = 6 if item is young else 8, item not in (waiting, running)
        times = {"created_at": ages[days]} | ({"finished_at": ages[days]} if finished else {})
        call = _call(execute, jobs.update().where(jobs.c.id == id).values(times))
        p.log.write("aged", item=item.id, days=days, finished=finished, **call)
    for table in (tables.messages, tables.receipts):
        for days, status in ((6, "sent"), (8, "sent"), (8, "draft")):
            item = next(p.ids)
            call = _call(execute, table.insert().values(item=item, status=status, created_at=ages[days]))
            p.log.write("old_row", table=table.name, item=item, days=days, status=status, **call)
    time.sleep(3)


def one_attempt(p: Producer) -> None:
    """Keep long jobs with one attempt running, so that a shutdown meets some."""
    for _ in range(2):
        p.send([p.item("never_twice", {"queue": PROMPT}, seconds=1.6 * LEASE)])
        time.sleep(0.3)


OF_THE_OPERATOR = (cancel, cancel_parent, replay, pause, run_time_schedule, results)
"""These bypass the network's faults. A delayed call could otherwise arrive after the one that undoes it."""
FROM_THE_START = (retention,)
"""These of the operator also run in the warm-up, because they need much time without faults."""
OF_PRODUCERS = (debounce, steps, chat.talk, one_attempt)
