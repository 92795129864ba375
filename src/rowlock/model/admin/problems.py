"""The problems that `app.status()`, `rowlock status` and the dashboard's overview report."""

from dataclasses import dataclass
from datetime import timedelta
from enum import StrEnum

MAX_WAIT = timedelta(minutes=5)
"""How long work may wait by default, before that needs a person."""


class ProblemKind(StrEnum):
    """The kinds of problem, in the order of a report: likely causes before their effects. Provisional."""

    UNREADABLE = "unreadable"
    """A database or a queue table can't be read, or Rowlock's tables need a migration or a newer version."""
    UNREADABLE_ROW = "unreadable_row"
    """Rows of one of Rowlock's own tables can't be decoded, and are skipped."""
    REFUSED_ROW = "refused_row"
    """Rows stay in their queue table, because the database refuses to store them as dead."""
    CHANGED_SCHEDULE = "changed_schedule"
    """A declared schedule doesn't run until it is accepted. By default, workers refuse to start."""
    NO_WORKERS = "no_workers"
    """Jobs are due, and no worker is running."""
    UNSERVED_QUEUE = "unserved_queue"
    """Jobs are due in a queue that no running worker serves."""
    UNKNOWN_JOB = "unknown_job"
    """Jobs are due whose name or signature no running worker declares."""
    HELD_BY_SESSION = "held_by_session"
    """Workers can't take jobs, because a database session holds their rows or the limit lock."""
    HELD_VACUUM = "held_vacuum"
    """An old transaction, a replication slot or a standby keeps PostgreSQL's vacuum from removing dead rows."""
    OVERRUN = "overrun"
    """Jobs still run after their timeout. Their next attempts wait until they have ended."""
    HUNG_HANDLER = "hung_handler"
    """A worker has handlers that still run after their `overrun`, even if their jobs are dead or deleted."""
    OUT_OF_TURN = "out_of_turn"
    """The only jobs of a queue that have waited too long are ordered ones, which wait for an older job."""
    HELD_LOCK = "held_lock"
    """A job has held its lock for a long time, and others wait for it."""
    FULL_LIMIT = "full_limit"
    """A limit lets no job start, or jobs have waited for it for a long time."""
    HELD_GROUP = "held_group"
    """Due rows of a FIFO wait behind a row that isn't due."""
    HELD_SUCCESSOR = "held_successor"
    """Debounced calls have waited for a long time to become jobs."""
    POSTPONED_JOB = "postponed_job"
    """Further calls keep postponing a debounced job."""
    STUCK_BATCH = "stuck_batch"
    """Batches stay open because of a blocked job, or because no worker ends them."""
    STUCK_WAIT = "stuck_wait"
    """Jobs wait for children, or a Celery chord for its members, and that wait can't end by itself."""
    OUTSTANDING_COMPENSATION = "outstanding_compensation"
    """Dead or blocked jobs have compensations that don't run until a person acts."""
    FAILURE_RATE = "failure_rate"
    """A large share of the recent attempts failed."""
    RETRYING = "retrying"
    """Jobs are failing: they wait for another attempt after a failure, or are due or running again."""
    PAUSED_QUEUE = "paused_queue"
    """A queue is paused."""
    BACKLOG = "backlog"
    """A queue's oldest due job has waited too long."""
    BROKEN_SCHEDULE = "broken_schedule"
    """A schedule can't enqueue its job."""
    LATE_SCHEDULE = "late_schedule"
    """A schedule's run is overdue, and hasn't been enqueued."""
    SCHEDULE_AHEAD = "schedule_ahead"
    """A schedule enqueues nothing, because the clock was ahead and has been set back."""
    SKIPPING_SCHEDULE = "skipping_schedule"
    """A schedule skips its runs, because the job of an earlier run hasn't ended."""
    PAUSED_SCHEDULE = "paused_schedule"
    """A schedule is paused."""
    STOPPED_RETENTION = "stopped_retention"
    """Expired rows aren't deleted, because of an error, because other rows keep all of them, or without a worker."""
    UNREAD_SIGNAL = "unread_signal"
    """Jobs have ended without reading signals that were sent to them."""
    BLOCKED = "blocked"
    """Jobs are blocked, because no program can run them as they are."""
    DEAD = "dead"
    """Jobs are dead, and wait for a replay or a purge."""


@dataclass(frozen=True, slots=True)
class Problem:
    """Something that is wrong, and what to do about it. It never contains arguments, lock names or error texts."""

    kind: ProblemKind
    """The kind of problem, for programs to compare."""
    summary: str
    """What is wrong, as a headline."""
    advice: str
    """What to do, in full sentences."""
    command: tuple[str, ...] = ()
    """The arguments of the suggested `rowlock` command, without the application argument."""
    needs_attention: bool = True
    """False for a notice, such as a few retrying jobs."""
    count: int = 0
    """The number of affected jobs, rows, attempts or schedules."""
    database: str = ""
    queue: str | None = None
    table: str | None = None
    """The queue table, if `queue` names a subscription, or the table whose retention has stopped."""
    limit: str | None = None
    """The limit's declared name, without a value of `per`."""
    job: str | None = None
    """The name of the affected job, or None."""
    job_id: int | None = None
    """The id of a job in `database` to inspect for the cause."""
    schemas: tuple[str, ...] = ()
    """If several schemas have this problem, their database names. `database` is then one of them. Provisional."""


def kind_in_words(kind: ProblemKind) -> str:
    """Return what a summary calls the jobs of this kind of problem. "Retrying" would mean only those in a back-off."""
    return "failing" if kind is ProblemKind.RETRYING else kind.value
