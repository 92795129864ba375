"""The metrics that come from the database: queue sizes, ages and live workers. They exist when no worker does."""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from itertools import product
from time import monotonic
from typing import NamedTuple

from sqlalchemy.engine import Connection
from sqlalchemy.exc import DBAPIError

from rowlock.model.log import log
from rowlock.model.settlement import Phase, State
from rowlock.store import workers
from rowlock.store.admin.counts import Count, counts
from rowlock.store.admin.in_turn import has_ordered_jobs, in_turn
from rowlock.store.connections.database import Database
from rowlock.store.jobs import sagas
from rowlock.store.sql_context import database_now, with_lock_timeout
from rowlock.worker.feature import consumed_tables
from rowlock.worker.monitoring.error_log import describe_error, log_failure
from rowlock.worker.monitoring.metrics import Metric, Sample, gauge
from rowlock.worker.monitoring.outage import DATABASE_FAILURES
from rowlock.worker.registry import queues_of
from rowlock.worker.setup.application import AppView

FRESH_S = 15.0
"""How long the counts are cached."""
TIMEOUT_S = 3.0
"""How long a scrape waits for a new count."""
LOST_S = 60.0
"""A count that runs longer than this is considered hung, and a new one starts."""
STATES = (State.PENDING, State.RUNNING, State.DEAD, State.BLOCKED)
KINDS: tuple[str, ...] = ("due", "retrying", "waiting", "scheduled", "running", "dead", "blocked")


class _Reading(NamedTuple):
    """The job counts and the number of live workers of one database or tenant schema."""

    counts: list[Count]
    workers: int
    uncompensated: int
    oldest_transaction_s: float | None = None


class _OldestTransaction:
    """The age of whatever holds back vacuum in one database.

    The server shows no start for another role's transaction, a standby or a replication slot. Their age counts from
    the first reading that has found vacuum held at the same transaction id.
    """

    def __init__(self) -> None:
        self._transaction_id: str | None = None
        self._first_seen_at = 0.0

    def age_s(self, conn: Connection, db: Database) -> float | None:
        """Return the age in seconds, or None if the database doesn't tell."""
        try:
            horizon = db.dialect.catalog.vacuum_horizon(conn)
        except DBAPIError:  # a server that hides its sessions from this role isn't down
            return None
        if horizon is None:
            return None
        now = monotonic()
        if horizon.transaction_id is None or horizon.transaction_id != self._transaction_id:
            self._transaction_id, self._first_seen_at = horizon.transaction_id, now
        return max(horizon.age_s, now - self._first_seen_at)


class Backlog:
    """Cached job counts per queue. A thread refreshes them on demand, at most every 15 s."""

    def __init__(self, app: AppView) -> None:
        self._app = app
        self._lock = threading.Lock()
        self._counting: threading.Thread | None = None
        self._counted_at = self._began_at = float("-inf")
        self._readings: dict[str, _Reading | None] = {}
        """The last reading of each database and tenant schema, or None if it has failed."""
        self._queues = queues_of(app)
        self._oldest_transactions = defaultdict[str, _OldestTransaction](_OldestTransaction)

    def read(self) -> list[Metric]:
        """Return the last counts. A database that fails, or hasn't answered for a while, is reported as down."""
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
        is_stale = monotonic() - self._counted_at >= 2 * FRESH_S
        return self._metrics({name: each for name, each in self._readings.items() if each and not is_stale})

    def _metrics(self, readings: Mapping[str, _Reading]) -> list[Metric]:
        databases = self._app.databases
        up = {name: int(name in readings) for name, db in databases.items() if db.tenant is None}
        live = {name: readings[name].workers for name in up if name in readings}
        found = [count for each in readings.values() for count in each.counts]
        queues = {queue for name in readings for queue in self._queues.get(name, ())}
        stopped = dict.fromkeys(live, 0)
        for name, each in readings.items():
            stopped[databases[name].declared_name] += each.uncompensated
        ages = {name: age for name, each in readings.items() if (age := each.oldest_transaction_s) is not None}
        return [
            *metrics_of(found, queues),
            gauge("rowlock_database_up", "Whether the jobs of a database can be counted", "database", up),
            gauge("rowlock_workers", "Worker processes with a recent heartbeat", "database", live),
            gauge("rowlock_uncompensated_jobs", "Dead or blocked sagas", "database", stopped),
            gauge("rowlock_oldest_transaction_seconds", "Age of what holds back vacuum", "database", ages),
            *_tenant_metrics([name for name in databases if name not in up], readings),
        ]

    def _count(self) -> None:
        readings: dict[str, _Reading | None] = {}
        for db in sorted(self._app.databases.values(), key=lambda db: db.tenant is not None):
            is_down = db.tenant is not None and readings[db.declared_name] is None
            readings[db.name] = None if is_down else self._reading(db)
        self._readings, self._counted_at = readings, monotonic()

    def _reading(self, db: Database) -> _Reading | None:
        """Count in one database. Log a failure only once, because every scrape would repeat it."""
        try:
            reading = db.run(_read if db.tenant is None else with_lock_timeout(_read))
            if db.tenant is None:
                reading = reading._replace(oldest_transaction_s=db.run(self._oldest_transactions[db.name].age_s))
            for table in consumed_tables(self._app):
                # An empty table reports 0, and an unreadable one nothing.
                if table.database == db.name and (rows := db.run(table.counts, STATES)) is not None:
                    reading.counts.extend(rows or [Count(table.queue, State.PENDING, 0, 0)])
        except Exception as error:  # noqa: BLE001 - one broken database must not hide the others
            if db.name in self._readings and self._readings[db.name] is None:
                return None
            if isinstance(error, DATABASE_FAILURES):
                log.warning("/metrics can't count the jobs of database %r: %s", db.name, describe_error(error))
            else:
                log_failure(error, "/metrics can't count the jobs of database %r", db.name)
            return None
        return reading


def _read(conn: Connection, db: Database) -> _Reading:
    alive = 0 if db.tenant is not None else sum(each.is_alive for each in workers.list_(conn, db))
    found = counts(conn, db, STATES)
    if any(each.due for each in found) and has_ordered_jobs(conn, db):
        now = database_now(conn, db)
        found = [_with_age_in_turn(conn, db, each, now) if each.due else each for each in found]
    return _Reading(found, alive, sagas.stopped(conn, db)[0])


def _with_age_in_turn(conn: Connection, db: Database, count: Count, now: datetime) -> Count:
    """Leave the wait for a turn out of a queue's age. Autoscalers read it, and no worker can shorten that wait."""
    could_start = in_turn(conn, db, count.queue, now)
    return count if could_start is None else replace(count, oldest=could_start.oldest)


def _tenant_metrics(tenants: Collection[str], readings: Mapping[str, _Reading]) -> list[Metric]:
    if not tenants:
        return []
    readable = {name: int(name in readings) for name in tenants}
    due = {
        name: sum(each.due for each in readings[name].counts if each.state is State.PENDING)
        for name in tenants
        if name in readings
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
        for phase in Phase:
            numbers[each.queue, phase.value] += getattr(each, phase)
        if each.oldest is not None:
            ages[each.queue] = max(ages[each.queue], (now - each.oldest).total_seconds())
    records = tuple(Sample({"queue": queue, "state": kind}, count) for (queue, kind), count in numbers.items())
    oldest = tuple(Sample({"queue": queue}, age) for queue, age in ages.items())
    return [
        Metric("rowlock_jobs", "gauge", "Jobs that aren't done", ("queue", "state"), records),
        Metric("rowlock_oldest_due_seconds", "gauge", "Age of the oldest due job", ("queue",), oldest),
    ]
