"""The public names of the package. `from rowlock import App` finds them here.

The form `import X as X` tells type checkers that a name is meant to be imported from here.
"""

from rowlock.app import App as App
from rowlock.declare.group import JobGroup as JobGroup
from rowlock.errors import RowlockError as RowlockError
from rowlock.errors import SafeError as SafeError
from rowlock.features.batches.ended import BatchEnded as BatchEnded
from rowlock.features.queue_tables.model.claim_forms import AdvisoryLock as AdvisoryLock
from rowlock.features.queue_tables.model.claim_forms import Lease as Lease
from rowlock.features.queue_tables.model.claim_forms import RowLock as RowLock
from rowlock.features.queue_tables.model.queue_table import QueueTable as QueueTable
from rowlock.features.retention.lifecycle import Archive as Archive
from rowlock.features.retention.lifecycle import Lifecycle as Lifecycle
from rowlock.features.retention.lifecycle import Retention as Retention
from rowlock.features.retention.lifecycle import Ttl as Ttl
from rowlock.features.schedules.cron import Cron as Cron
from rowlock.features.schedules.every import Every as Every
from rowlock.model.admin.access import Access as Access
from rowlock.model.attempts.backoff import Backoff as Backoff
from rowlock.model.attempts.batches import Batch as Batch
from rowlock.model.attempts.context import Context as Context
from rowlock.model.attempts.outcomes import Ack as Ack
from rowlock.model.attempts.outcomes import Dead as Dead
from rowlock.model.attempts.outcomes import Drop as Drop
from rowlock.model.attempts.outcomes import Outcome as Outcome
from rowlock.model.attempts.outcomes import Retry as Retry
from rowlock.model.attempts.outcomes import Snooze as Snooze
from rowlock.model.attempts.settlement import State as State
from rowlock.model.attempts.steps import Published as Published
from rowlock.model.attempts.steps import Signal as Signal
from rowlock.model.attempts.stop import StopReason as StopReason
from rowlock.model.jobs.enqueue_options import Enqueued as Enqueued
from rowlock.model.jobs.job import Call as Call
from rowlock.model.jobs.job import Job as Job
from rowlock.model.payload.model_id import Id as Id
from rowlock.model.payload.model_id import Secret as Secret
from rowlock.model.settings.settings import Settings as Settings
from rowlock.store.admin.records import JobRecord as JobRecord
from rowlock.worker.attempts.stray_tasks import current_context as current_context
from rowlock.worker.monitoring.events import Event as Event
