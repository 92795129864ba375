"""Pass the jobs in `rowlock_follow_up` to the services that wait for a job's end.

`store/jobs/follow_ups.py` inserts these rows. Without them, each service would have to scan all that waits, and a
cancel would take longer with every waiting workflow.

A row is deleted only after all hooks have handled it, and it isn't locked meanwhile. So after a crash, or with several
workers, a hook gets the same job again, and must be idempotent. It returns the jobs that it couldn't finish, and their
rows stay for a later poll.
"""

from collections.abc import Sequence

from rowlock.store.admin.records import MAX_ID
from rowlock.store.jobs import follow_ups
from rowlock.store.probes import Probe
from rowlock.worker.background_service import Service, ServiceContext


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
        return Probe([follow_ups.any_follow_up(self.db)])

    async def work(self) -> float:
        """Handle one page of follow-ups. Return the seconds until the next poll, 0 if more may remain."""
        page = await self.query(self.db.aread(follow_ups.next_page, self._before))
        is_full = len(page) == follow_ups.PAGE
        # Move on first, so that a page that fails or stays locked doesn't hold up the older ones.
        self._before = page[-1].id if is_full else MAX_ID

        # SQLite stores any type.
        unfinished = await self._call_hooks(sorted({each.job_id for each in page if type(each.job_id) is int}))
        # Delete them last. After a crash, another worker then repeats the work.
        done = [each.id for each in page if each.job_id not in unfinished]
        if done and await self.query(self.db.arun(follow_ups.delete, done)):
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
