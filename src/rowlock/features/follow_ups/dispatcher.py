"""The background service that passes follow-ups to the other features."""

from collections.abc import Sequence

from rowlock.features.follow_ups import sql
from rowlock.store.admin.records import MAX_ID
from rowlock.store.probes import Probe
from rowlock.worker.background_service import Service
from rowlock.worker.feature import ServiceContext


class FollowUpDispatcher(Service):
    """A service that polls for follow-ups every `job.poll_ms`, and calls `hooks.on_follow_up` with their jobs.

    It takes the newest first. Otherwise a cancel would wait for minutes behind a bulk cancel of many parents.
    """

    max_idle_pause_s = 1.0  # keep this short, because a cancelled job's children work on meanwhile

    def __init__(self, context: ServiceContext) -> None:
        super().__init__(context.db, context.health("follow-ups"))
        self._hooks = context.hooks.on_follow_up
        self._poll_s = context.app.settings.job.poll_ms / 1000
        self._before = MAX_ID

    def probe(self) -> Probe:
        """Return the query for follow-ups."""
        return Probe([sql.any_follow_up(self.db)])

    async def work(self) -> float:
        """Handle one page of follow-ups. Return the seconds until the next poll, 0 if more may remain."""
        page = await self.query(self.db.aread(sql.next_page, self._before))
        is_full = len(page) == sql.PAGE
        # Move on first, so that a page that fails or stays locked doesn't hold up the older ones.
        self._before = page[-1].id if is_full else MAX_ID

        # SQLite stores any type.
        unfinished = await self._call_hooks(sorted({each.job_id for each in page if type(each.job_id) is int}))
        # Delete them last. After a crash, another worker then repeats the work.
        done = [each.id for each in page if each.job_id not in unfinished]
        if done and await self.query(self.db.arun(sql.delete, done)):
            self._before = MAX_ID  # there may be newer ones now, such as those of the cancelled children
            return 0.0
        return 0.0 if is_full else self._poll_s

    async def catch_up(self) -> None:
        """Handle all follow-ups, except those of locked jobs."""
        self._before = MAX_ID
        while await self.work() == 0:
            pass

    async def _call_hooks(self, job_ids: Sequence[int]) -> set[int]:
        """Return the jobs whose follow-ups must be repeated."""
        unfinished: set[int] = set()
        if job_ids:
            for hook in self._hooks:
                unfinished.update(await hook(self.query, job_ids))
        return unfinished
