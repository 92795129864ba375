"""Queue sizes and ages for `/metrics`. They come from the database, so they include queues without a worker."""

from __future__ import annotations

import threading
from collections.abc import Collection, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from itertools import product
from time import monotonic
from typing import TYPE_CHECKING

from rowlock.model.settlement import State
from rowlock.store.admin.counts import Count, counts
from rowlock.store.db import with_lock_timeout
from rowlock.worker.feature import consumed_tables
from rowlock.worker.monitoring.error_log import log_failure
from rowlock.worker.monitoring.metrics import Metric, Sample, gauge
from rowlock.worker.monitoring.outage import DATABASE_FAILURES
from rowlock.worker.registry import queues_of

if TYPE_CHECKING:
    from rowlock.store.database import Database
    from rowlock.worker.application import AppView

FRESH_S = 15.0
"""How long the counts are cached."""
TIMEOUT_S = 3.0
"""How long a scrape waits for a new count."""
LOST_S = 60.0
"""A count that runs longer than this is considered hung, and a new one starts."""
STATES = (State.PENDING, State.RUNNING, State.DEAD, State.BLOCKED)
KINDS: tuple[str, ...] = ("due", "retrying", "scheduled", "running", "dead", "blocked")


class Backlog:
    """Cached job counts per queue. A thread refreshes them on demand, at most every 15 s."""

    def __init__(self, app: AppView) -> None:
        self._app = app
        self._lock = threading.Lock()
        self._counting: threading.Thread | None = None
        self._counted_at = self._began_at = float("-inf")
        self._found: list[Count] = []
        self._tenants: dict[str, Collection[Count] | None] = {}
        """The job counts of each tenant schema, or None for a schema that can't be read."""
        self._queues = {queue for queues in queues_of(app).values() for queue in queues}

    def read(self) -> list[Metric]:
        """Return the last counts. If no database has answered for a while, return nothing."""
        with self._lock:
            now, counting = monotonic(), self._counting
            is_busy = counting is not None and counting.is_alive() and now - self._began_at < LOST_S
            if now - self._counted_at > FRESH_S and not is_busy:
                self._began_at = now
                thread = threading.Thread(target=self._count, name="rowlock-backlog", daemon=True)
                with suppress(RuntimeError):  # can't start a thread; the next call retries
                    thread.start()
                    counting = self._counting = thread
        if counting is not None:
            counting.join(max(0.0, self._began_at + TIMEOUT_S - now))
        if monotonic() - self._counted_at >= 2 * FRESH_S:
            return []
        return [*metrics_of(self._found, self._queues), *_tenant_metrics(self._tenants)]

    def _count(self) -> None:
        try:
            databases = self._app.databases.values()
            found = [count for db in databases if db.tenant is None for count in db.run(counts, STATES)]
            tenants = {db.name: _count_tenant(db) for db in databases if db.tenant is not None}
            found += [count for each in tenants.values() for count in each or ()]
            for table in consumed_tables(self._app):
                rows = self._app.databases[table.database].run(table.counts, STATES)
                if rows is not None:  # an empty table reports 0, and an unreadable one nothing
                    found += rows or [Count(table.queue, State.PENDING, 0, 0)]
        except Exception as error:  # noqa: BLE001 - the worker's services report outages
            log_failure(error, "the jobs of the queues can't be counted")
        else:
            self._found, self._tenants, self._counted_at = found, tenants, monotonic()


def _count_tenant(db: Database) -> Collection[Count] | None:
    try:
        return db.run(with_lock_timeout(counts), STATES)
    except DATABASE_FAILURES:  # one broken schema must not hide the others
        return None


def _tenant_metrics(tenants: Mapping[str, Collection[Count] | None]) -> list[Metric]:
    if not tenants:
        return []
    readable = {name: int(found is not None) for name, found in tenants.items()}
    due = {
        name: sum(each.due for each in found if each.state is State.PENDING)
        for name, found in tenants.items()
        if found is not None
    }
    return [
        gauge("rowlock_schema_readable", "Whether a listed schema can be read", "database", readable),
        gauge("rowlock_schema_due_jobs", "Due jobs of a listed schema", "database", due),
    ]


def metrics_of(found: Collection[Count], queues: Collection[str] = ()) -> list[Metric]:
    """Return the counts as metrics. Empty `queues` report 0, so that alerts can see an increase."""
    now = datetime.now(UTC)
    numbers = dict.fromkeys(product(sorted({*queues, *(each.queue for each in found)}), KINDS), 0)
    ages = dict.fromkeys((queue for queue, _ in numbers), 0.0)
    for each in found:
        if each.state is not State.PENDING:
            numbers[each.queue, str(each.state)] += each.count
            continue
        numbers[each.queue, "due"] += each.due
        numbers[each.queue, "retrying"] += each.retrying
        numbers[each.queue, "scheduled"] += each.scheduled
        if each.oldest is not None:
            ages[each.queue] = max(ages[each.queue], (now - each.oldest).total_seconds())
    records = tuple(Sample({"queue": queue, "state": kind}, count) for (queue, kind), count in numbers.items())
    oldest = tuple(Sample({"queue": queue}, age) for queue, age in ages.items())
    return [
        Metric("rowlock_jobs", "gauge", "Jobs that aren't done", ("queue", "state"), records),
        Metric("rowlock_oldest_due_seconds", "gauge", "Age of the oldest due job", ("queue",), oldest),
    ]
