"""Durable jobs in the database you already have: SQLite, PostgreSQL, MySQL, MariaDB."""

# Each name is loaded on first use. So the command installs its signal handlers and answers `--help` without waiting for
# SQLAlchemy, and Django starts without it.
lazy from rowlock import errors as errors
lazy from rowlock import types as types
lazy from rowlock.app import App
lazy from rowlock.declare.group import JobGroup
lazy from rowlock.errors import RowlockError, SafeError
lazy from rowlock.features.batches.ended import BatchEnded
lazy from rowlock.features.queue_tables.model.claim_forms import AdvisoryLock, Lease, RowLock
lazy from rowlock.features.queue_tables.model.queue_table import QueueTable
lazy from rowlock.features.retention.lifecycle import Archive, Lifecycle, Retention, Ttl
lazy from rowlock.features.schedules.cron import Cron
lazy from rowlock.features.schedules.every import Every
lazy from rowlock.model.admin.access import Access
lazy from rowlock.model.attempts.backoff import Backoff
lazy from rowlock.model.attempts.batches import Batch
lazy from rowlock.model.attempts.context import Context
lazy from rowlock.model.attempts.outcomes import Ack, Dead, Drop, Outcome, Retry, Snooze
lazy from rowlock.model.attempts.settlement import State
lazy from rowlock.model.attempts.steps import Published, Signal
lazy from rowlock.model.attempts.stop import StopReason
lazy from rowlock.model.jobs.enqueue_options import Enqueued
lazy from rowlock.model.jobs.job import Call, Job
lazy from rowlock.model.payload.model_id import Id, Secret
lazy from rowlock.model.settings.settings import Settings
lazy from rowlock.store.admin.records import JobRecord
lazy from rowlock.worker.attempts.stray_tasks import current_context
lazy from rowlock.worker.monitoring.events import Event

__version__ = "0.3.0"
__all__ = [
    "Access",
    "Ack",
    "AdvisoryLock",
    "App",
    "Archive",
    "Backoff",
    "Batch",
    "BatchEnded",
    "Call",
    "Context",
    "Cron",
    "Dead",
    "Drop",
    "Enqueued",
    "Event",
    "Every",
    "Id",
    "Job",
    "JobGroup",
    "JobRecord",
    "Lease",
    "Lifecycle",
    "Outcome",
    "Published",
    "QueueTable",
    "Retention",
    "Retry",
    "RowLock",
    "RowlockError",
    "SafeError",
    "Secret",
    "Settings",
    "Signal",
    "Snooze",
    "State",
    "StopReason",
    "Ttl",
    "current_context",
]
