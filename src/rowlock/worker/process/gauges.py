"""Gauges for the current state of this process's workers."""

import time
from collections import Counter
from collections.abc import Iterable

from rowlock.worker.monitoring.metrics import Metric, gauge, metric
from rowlock.worker.worker import Worker


def worker_gauges(workers: Iterable[Worker]) -> dict[str, Metric]:
    """Return gauges for slots, running attempts and unwritten settlements, and the background loops' metrics."""
    slots = Counter[str]()
    running = Counter[str]()
    waiting = Counter[str]()
    failures = Counter[str]()
    silent = dict[str, float]()
    now = time.time()
    for worker in workers:
        for db_worker in worker.database_workers:
            waiting[db_worker.db.name] += db_worker.backlog
            for each in db_worker.slots:
                slots[each.queue] += each.size if db_worker.db.tenant is None else 0  # schemas share their slots
                running[each.queue] += len(each.running)
        for beat in tuple(worker.health.beats.values()):
            failures[beat.name] += beat.failures
            if beat.at is not None:
                silent[beat.name] = max(silent.get(beat.name, 0.0), now - beat.at)
    lasting = (({"loop": loop}, count) for loop, count in failures.items())
    metrics = (
        gauge("rowlock_slots", "Attempts that may run at once", "queue", slots),
        gauge("rowlock_running", "Attempts whose handler is still running", "queue", running),
        gauge("rowlock_settling", "Finished attempts whose outcome isn't saved yet", "database", waiting),
        metric("rowlock_loop_failures", "counter", "Failures of each loop", ("loop",), lasting),
        gauge("rowlock_loop_silent_seconds", "Time since each loop's last heartbeat", "loop", silent),
    )
    return {metric.name: metric for metric in metrics}
