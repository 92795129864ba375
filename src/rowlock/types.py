"""Rowlock's return types and option types, for annotations."""

from rowlock.admin.audit import Audit
from rowlock.admin.dead_rows import RowOptions
from rowlock.admin.filters import ActionOptions, ChangeOptions, UpdateOptions
from rowlock.admin.jobs import StoredJobs
from rowlock.admin.limits import LimitInfo, Limits
from rowlock.admin.queues import QueueInfo, Queues
from rowlock.admin.status import DatabaseStatus, Status
from rowlock.admin.workers import Workers
from rowlock.declare.group import JobOptions
from rowlock.features.batches.operations import Batches
from rowlock.features.batches.sql import BatchStatus
from rowlock.features.queue_tables.model.options import SubscribeOptions
from rowlock.features.queue_tables.model.subscription import Subscription
from rowlock.features.retention.operations import RetentionView
from rowlock.features.retention.reports import RetentionPlan, SweepReport, TableSweep
from rowlock.features.schedules.inspection import ScheduleInfo, ScheduleState
from rowlock.features.schedules.operations import Schedules
from rowlock.features.schedules.schedule import ScheduleOptions
from rowlock.features.steps.answers import SentSignal
from rowlock.features.steps.inspection import JobSteps, SignalInfo, StepInfo
from rowlock.features.steps.operations import Steps
from rowlock.model.admin.action import Action
from rowlock.model.admin.job_filter import JobFilter
from rowlock.model.admin.problems import Problem, ProblemKind
from rowlock.model.attempts.progress import Progress
from rowlock.model.attempts.settlement import ErrorCategory
from rowlock.model.jobs.enqueue_options import EnqueueOptions
from rowlock.model.jobs.job import ConfiguredJob
from rowlock.model.jobs.job_options import DeclareOptions
from rowlock.store.admin.audit import AuditEntry, AuditPage
from rowlock.store.admin.bulk import BulkResult
from rowlock.store.admin.causes import Cause
from rowlock.store.admin.counts import Count
from rowlock.store.admin.dead_rows import DeadRow, DeadRowPage, RowsResult
from rowlock.store.admin.explain import Explanation, Reason
from rowlock.store.admin.failures import FailureSummary
from rowlock.store.admin.records import Page
from rowlock.store.failed_attempts import FailedAttempt
from rowlock.store.workers import WorkerInfo
from rowlock.worker.monitoring.health import HealthReport, LoopReport
from rowlock.worker.monitoring.metrics import Bucket, Metric, Sample
from rowlock.worker.setup.findings import Finding

__all__ = [
    "Action",
    "ActionOptions",
    "Audit",
    "AuditEntry",
    "AuditPage",
    "BatchStatus",
    "Batches",
    "Bucket",
    "BulkResult",
    "Cause",
    "ChangeOptions",
    "ConfiguredJob",
    "Count",
    "DatabaseStatus",
    "DeadRow",
    "DeadRowPage",
    "DeclareOptions",
    "EnqueueOptions",
    "ErrorCategory",
    "Explanation",
    "FailedAttempt",
    "FailureSummary",
    "Finding",
    "HealthReport",
    "JobFilter",
    "JobOptions",
    "JobSteps",
    "LimitInfo",
    "Limits",
    "LoopReport",
    "Metric",
    "Page",
    "Problem",
    "ProblemKind",
    "Progress",
    "QueueInfo",
    "Queues",
    "Reason",
    "RetentionPlan",
    "RetentionView",
    "RowOptions",
    "RowsResult",
    "Sample",
    "ScheduleInfo",
    "ScheduleOptions",
    "ScheduleState",
    "Schedules",
    "SentSignal",
    "SignalInfo",
    "Status",
    "StepInfo",
    "Steps",
    "StoredJobs",
    "SubscribeOptions",
    "Subscription",
    "SweepReport",
    "TableSweep",
    "UpdateOptions",
    "WorkerInfo",
    "Workers",
]
