"""The background service that wakes jobs for signals, reports unread ones, and passes a cancel on to children."""

from __future__ import annotations

from collections.abc import Collection

from rowlock.features.steps import cancelling, sql, waking
from rowlock.store.lease_clock import monotonic
from rowlock.store.probes import Probe
from rowlock.store.wakeups import THROTTLED_S
from rowlock.worker.background_service import Service
from rowlock.worker.feature import ServiceContext

SCAN_EVERY_S = 5.0
"""The interval between two pages of the scan for cancelled parents and unread signals."""


class Waker(Service):
    """A service that polls for new signals every `job.poll_ms`, and when PostgreSQL notifies it of one."""

    max_idle_pause_s = 10.0  # keep this short, because it delays signals

    def __init__(self, context: ServiceContext) -> None:
        super().__init__(context.db, context.health("waker"))
        self._context = context
        self._scan_at = monotonic() + SCAN_EVERY_S
        self._after = self._after_signal = 0
        self._throttled_until = float("-inf")

    def notified(self, queues: Collection[str]) -> None:
        """Poll now if a signal was sent, and once more for those that follow it without a notification."""
        if sql.NEW_SIGNAL in queues:
            self._throttled_until = monotonic() + THROTTLED_S
            self.wake()

    def probe(self) -> Probe:
        """Return the queries for new signals, and for waiting parents and seen signals if their scan is due."""
        scan = (waking.any_waiting_parent, waking.any_seen_signal) if monotonic() >= self._scan_at else ()
        return Probe([query(self.db) for query in (waking.any_new_signal, *scan)])

    def resting_probe(self) -> Probe:
        """Return the queries for new signals, waiting parents and seen signals."""
        return Probe(
            [query(self.db) for query in (waking.any_new_signal, waking.any_waiting_parent, waking.any_seen_signal)]
        )

    async def work(self) -> float:
        """Handle one page of signals. Return the seconds until the next poll, 0 if more may remain."""
        pause_s = self._context.app.settings.job.poll_ms / 1000
        if monotonic() < self._throttled_until:
            pause_s = min(pause_s, THROTTLED_S)
        has_more = await self._wake()
        if monotonic() >= self._scan_at:
            has_more |= await self._find_unread()
            # After a cancel, go on at once: the children can be parents, too.
            self._scan_at = monotonic() + (0.0 if await self._scan() else SCAN_EVERY_S)
        return 0.0 if has_more else pause_s

    async def catch_up(self) -> None:
        """Handle all cancelled parents, and all new and unread signals."""
        while await self._scan() or self._after:
            pass
        while await self._find_unread() or self._after_signal:
            pass
        while await self._wake():
            pass

    async def _find_unread(self) -> bool:
        found, self._after_signal = await self.query(self.db.arun_if_due(waking.find_unread, self._after_signal))
        return found

    async def _wake(self) -> bool:
        woken = await self.query(self.db.arun_if_due(waking.wake))
        if woken.queues:
            self._context.wake(woken.queues)
        return woken.has_more

    async def _scan(self) -> bool:
        """Check one page of waiting parents. Return whether the children of any were cancelled."""
        parents, self._after = await self.query(self.db.aread(cancelling.cancelled_parents, self._after))
        done = False
        for parent in parents:
            page = cancelling.CancelledPage(0, is_done=False)
            while page.after is not None:
                page = await self.query(self.db.arun(cancelling.cancel_children, parent, page.after))
            done |= page.is_done
        return done
