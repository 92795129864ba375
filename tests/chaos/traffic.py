"""What the producers enqueue. Each function yields one round of a feature's requests."""

import time
from collections.abc import Iterator
from typing import Any

from chaos import workload
from chaos.config import LEASE, LIMITS, LONG_LEASE, PLAIN_JOBS, PROMPT
from chaos.producer import Item, Producer, Request

Requests = Iterator[Request]


def _timed(p: Producer, names: list[str], each: int, max_seconds: float, **arguments: Any) -> list[Item]:
    """Return jobs that take some time. A few fail their first attempt."""
    items = []
    for name in sorted(names * each):
        script = ["fail"] if p.random.random() < 0.1 else []
        items.append(p.item(name, seconds=round(p.random.uniform(0, max_seconds), 3), script=script, **arguments))
    return items


def _across_queues(p: Producer, items: list[Item]) -> list[Item]:
    for item in items:
        item.options |= {"queue": p.random.choice(["limited", "limited_too"])}
    return [*items, p.item("simple", {"queue": "limited"})]


def plain(p: Producer) -> Requests:
    names = [f"plain.{p.random.randrange(PLAIN_JOBS)}" for _ in range(4)]
    yield "jobs", [p.item(name) for name in names for _ in range(50)]


def light(p: Producer) -> Requests:
    """Yield little enough that no worker stalls. Only then does `quiet` have cases."""
    for _ in range(2):
        yield "jobs", [p.item(f"plain.{p.random.randrange(PLAIN_JOBS)}") for _ in range(15)]
    yield from options(p)
    yield from long_jobs(p)


def results(p: Producer) -> Requests:
    yield "jobs", _timed(p, ["result.thread", "result.async"], 3, 1)
    yield "jobs", _timed(p, ["result.process"], 1, 0.2)


def long_jobs(p: Producer) -> Requests:
    """Yield jobs that outlast their leases. The order is random, so that either length can come first in a renewal."""
    items = [p.item(name, seconds=1.6 * LEASE) for name in ("result.thread", "single_attempt")]
    items.append(p.item("result.long_lease", seconds=1.2 * LONG_LEASE))
    yield "jobs", p.random.sample(items, len(items))


def transactions(p: Producer) -> Requests:
    for _ in range(2):
        items = _timed(p, ["transactional.thread", "transactional.async"], 2, p.config.transaction_seconds)
        p.random.choice(items).arguments["script"] = (p.random.choice(["fail", "retry", "snooze", "dead"]),)
        yield "jobs", items
    if not p.config.is_sqlite:  # there, it would keep everybody else from writing
        yield "jobs", [p.item("transactional.async", {"timeout": 1}, script=["hang"], seconds=1.3)]


def retries(p: Producer) -> Requests:
    scripts = (["fail", "retry"], ["retry"] * 4, ["snooze"], ["fail", "snooze"], ["bug"], ["dead"])
    names = ("retry.thread", "retry.async")
    yield (
        "jobs",
        [p.item(p.random.choice(names), script=script) for script in (["fail"] * 4, *p.random.sample(scripts, 3))],
    )


def timeouts(p: Producer) -> Requests:
    for name, seconds in (("timeout.async", 5), ("timeout.thread", 2.5)):
        yield "jobs", [p.item(name, script=["hang"], seconds=each) for each in (1.2, seconds)]
    yield "jobs", [p.item(name, script=["hang"], seconds=5) for name in ("timeout.overrun", "timeout.abandoned")]
    yield "jobs", [p.item("simple", {"timeout": 1}, script=["hang"], seconds=5)]
    if p.random.random() < 0.15:  # its process is killed, and a new one takes much CPU
        yield "jobs", [p.item("timeout.process", script=["hang"], seconds=6)]


def delays(p: Producer) -> Requests:
    yield "jobs", [p.item("simple", {"delay": p.random.uniform(1, 3)})]
    yield "jobs", [p.item("simple", {"run_at": time.time() + 12}), p.item("lock.async", {"delay": 2}, account=9)]


def options(p: Producer) -> Requests:
    item = p.item("simple", {"queue": "default", "priority": 1})
    item.options["headers"] = {"item": item.id}
    yield "jobs", [item]
    yield "jobs", [p.item("ordered", {"priority": priority}) for priority in p.random.sample(range(200), 4)]


def expiry(p: Producer) -> Requests:
    too_late = p.item("simple", {"expires": 0.5}, script=["retry"])
    yield "jobs", [too_late, p.item("expiring", script=["fail"]), p.item("expiring", seconds=2.5)]
    yield "jobs", [p.item("expiring", {"delay": 2, "expires": 3600})]
    # These are due and have expired. The claim that takes the last one must pass them over.
    expired = [p.item("simple", {"queue": PROMPT, "expires": 0.001, **more}) for more in ({}, {"lock": next(p.ids)})]
    yield "jobs", [*expired, p.item("simple", {"queue": PROMPT})]


def locks(p: Producer) -> Requests:
    account = p.random.randrange(3)
    items = _timed(p, ["lock.thread", "lock.async"], 2, 0.3, account=account)
    yield "jobs", _across_queues(p, [*items, p.item("simple", {"lock": f"account:{account}"}, seconds=0.2)])
    if p.random.random() < 0.3:  # a lock that only the renewal keeps
        account = p.random.randrange(100, 1_000_000)
        yield "jobs", [p.item("lock.async", seconds=seconds, account=account) for seconds in (1.4 * LEASE, 0)]


def ordered_locks(p: Producer) -> Requests:
    """Yield jobs that would overtake the first one while it waits for its retry. Some then find it dead."""
    account, script = p.random.randrange(4), p.random.choice([["fail"], ["snooze"], ["fail", "dead"]])
    items = [p.item("lock.ordered", seconds=0.1, script=script, account=account)]
    items += [p.item("lock.ordered", {"priority": priority}, account=account) for priority in (100, 1)]
    yield "jobs", _across_queues(p, items)


def limits(p: Producer) -> Requests:
    for name in p.random.sample(list(LIMITS), 2):
        count = LIMITS[name].get("rate", 3) + 2
        seconds = 0.4 if "rate" in LIMITS[name] else 1.5  # long enough to overlap, and to meet a fault
        yield "jobs", _across_queues(p, _timed(p, [f"limit.{name}"], count, seconds, account=p.random.randrange(2)))


def keys(p: Producer) -> Requests:
    for name in (*("keyed.plain", "keyed.window") * 2, "keyed.long_window"):
        script = ["dead"] if p.random.random() < 0.15 else []
        chosen = p.random.sample(["key", "Key", "key 2"], p.random.randint(1, 2))
        yield "jobs", [p.item(name, {"key": key}, seconds=p.random.choice([0.1, 1]), script=script) for key in chosen]


def batches(p: Producer) -> Requests:
    for _ in range(2):
        child = p.item("result.async")
        parent = p.item("transactional.parent", child=child.id, script=p.random.choice([[], ["fail"]]))
        others = [
            p.item("simple", seconds=1.5),
            p.item("simple", script=["retry"]),
            p.item("simple", script=["dead"]),
            p.item("expiring", script=["fail"]),
        ]
        members = [child, parent, *p.random.sample(others, p.random.randrange(3))]
        yield "batch", [p.item("transactional.callback"), *(members if p.random.random() < 0.9 else [])]


def queue_tables(p: Producer) -> Requests:
    """Yield rows. The end of a row's item tells its handler what to do."""
    rows = []
    for name in p.config.queue_tables:
        account = p.random.randrange(2)
        special = {"chaos_plain": [":long"], "chaos_mail": [":poison"] * 3, "chaos_fifo": [":fail"] * 2}
        for _ in range(3):
            rows.append(row := p.item(name, account=account))
            row.id += p.random.choice([":fail", *special.get(name, []), *[""] * 6])
    yield "rows", [*rows, p.item("chaos_mail", {"run_at": time.time() + 12}, account=0)]


def deploys(p: Producer) -> Requests:
    yield "jobs", [p.item("changing"), p.item(workload.declare_release(p.app, p.release()))]


LIMITED = (locks, locks, ordered_locks, limits)
"""These have their own producer and backlog, because they wait longest during faults."""
FEATURES = (
    results,
    long_jobs,
    transactions,
    retries,
    timeouts,
    delays,
    options,
    expiry,
    keys,
    batches,
    queue_tables,
    deploys,
)
