"""The background service that merges debounced calls, releases their jobs and enqueues successors."""

from collections.abc import Collection, Sequence
from time import monotonic
from typing import Any

from sqlalchemy.engine import Connection
from sqlalchemy.exc import DBAPIError

from rowlock.errors import DatabaseBusy
from rowlock.features.debounce import sql
from rowlock.features.debounce.merge import Merge
from rowlock.store.probes import Probe
from rowlock.store.sql_context import SqlContext, database_now
from rowlock.store.types.claims import Claimed
from rowlock.worker.background_service import Service, ServiceContext
from rowlock.worker.state.job_hooks import Query

MIN_WAIT_S = 0.05
"""Jobs that fall due within this time share a poll. Otherwise every worker would poll once for each job."""
MAX_POLL_S = 5.0
UNUSED_POLL_FACTOR = 4
"""The poll interval is multiplied by this factor until the worker has seen its first debounced call."""


class Debouncer(Service):
    """A service that polls every `job.poll_ms`, and when the next debounced job is due.

    A worker can crash right after the end of a job, so each poll also checks a page of the successors, in turn.
    """

    max_idle_pause_s = 10.0  # keep this short, because it delays debounced jobs

    def __init__(self, context: ServiceContext) -> None:
        super().__init__(context.db, context.health("debouncer"))
        self._context = context
        self._is_used = False
        self._skipped = 0
        """The number of locked rows in the earlier pages of this pass."""
        self._after_job = 0
        """The job whose successor was checked last. It is 0 between passes."""
        self._settled: set[int] = set()
        self._has_many_successors = False

    def settled(self, record: Claimed) -> None:
        """Check this job's successor at the next poll, instead of when its turn comes."""
        if self._has_many_successors and record.key is not None:
            self._settled.add(record.id)

    async def follow_up(self, _query: Query, job_ids: Sequence[int]) -> Collection[int]:
        """Check these jobs' successors at the next poll, as after a settlement."""
        if self._has_many_successors:
            self._settled.update(job_ids)
        return ()

    async def work(self) -> float:
        """Handle one page of calls. Return the seconds until the next poll, 0 if more may remain."""
        began = monotonic()
        due, waits, successors = await self.query(self.db.aread(_poll, self._skipped, self._after_job))
        self._is_used |= bool(due or waits or successors)
        freed = {row.key_hash for row in successors if not row.waits}
        keys = freed | {row.key_hash for row in due} | await self._keys_of_settled()
        merged = await self._merge(keys, promote=False) if keys else set[int]()
        is_full = len(successors) == sql.SUCCESSORS_PAGE
        self._has_many_successors = is_full or self._after_job != 0
        # SQLite stores any type.
        job_ids = (row.waits_for_id for row in successors if isinstance(row.waits_for_id, int))
        self._after_job = max(job_ids, default=0) if is_full else 0
        if len(due) == sql.PAGE:
            self._skipped += sum(row.id not in merged for row in due)
            return 0.0
        if is_full and any(row.id in merged and not row.waits for row in successors):  # more jobs may have ended
            return 0.0
        self._skipped = 0
        poll_s = self._context.app.settings.job.poll_ms / 1000 * (1 if self._is_used else UNUSED_POLL_FACTOR)
        return min(MAX_POLL_S, poll_s, *(max(MIN_WAIT_S, wait - (monotonic() - began)) for wait in waits))

    def probe(self) -> Probe:
        """Return the query for debounced calls."""
        return Probe([sql.any_call(self.db)])

    async def catch_up(self) -> None:
        """Handle all calls that are due."""
        self._after_job = 0
        while await self.work() == 0 or self._after_job:
            pass

    async def _keys_of_settled(self) -> set[str]:
        ids, self._settled = self._settled, set()
        return await self.query(self.db.aread(sql.keys_after, ids)) if ids else set()

    async def _merge(self, key_hashes: Collection[str], *, promote: bool) -> set[int]:
        """Merge these keys, and return the ids of the rows that were handled."""
        context = self._context
        merge = await self.query(self.db.arun(_merge, key_hashes, promote=promote))
        if merge is None:
            return set()
        for call, enqueued in merge.promoted:
            context.resources.events.enqueued(context.app._meter, call.job, self.db.name, [call.request], [enqueued])
        context.wake(merge.queues)
        merged = set(merge.merged)
        # Insert each new job in its own transaction, so that a lock timeout on one key doesn't fail the others.
        for key_hash in merge.promotable:
            merged |= await self._merge([key_hash], promote=True)
        return merged


def _poll(conn: Connection, db: SqlContext, offset: int, after_job: int) -> tuple[list[Any], list[float], list[Any]]:
    """Read one page. Return the due rows, the seconds until each remaining row is due, and the successors."""
    rows = sql.next_rows(conn, db, offset, after_job)
    successors = [row for row in rows if row.check_at is None]
    if not (timed := [row for row in rows if row.check_at is not None]):
        return [], [], successors
    now = database_now(conn, db)
    waits = [(row.check_at - now).total_seconds() for row in timed if row.check_at > now]
    return [row for row in timed if row.check_at <= now], waits, successors


def _merge(conn: Connection, db: SqlContext, key_hashes: Collection[str], *, promote: bool) -> Merge | None:
    """Merge in one transaction. Return None after a lock timeout or a deadlock, so that a later poll retries."""
    try:
        with db.transaction(conn):
            return Merge(conn, db, database_now(conn, db), release=True, promote=promote).run(key_hashes)
    except DatabaseBusy:
        return None
    except DBAPIError as error:
        errors = db.dialect.errors
        if not errors.is_transient(error) or db.in_transaction(conn):
            raise
        return None
