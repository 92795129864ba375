"""Decide whether an outage has aborted a handler's transaction, so that the attempt isn't counted.

Transactional handlers and `ctx.transaction` both follow this rule.
"""

import asyncio
import time
from concurrent.futures import CancelledError
from contextlib import suppress
from dataclasses import dataclass

from rowlock.store.clock import monotonic
from rowlock.store.connections.database import Database
from rowlock.store.connections.engines import has_worked_since
from rowlock.store.connections.handler_transaction import HandlerTransaction
from rowlock.store.connections.query_priority import QueryPriority, with_priority
from rowlock.store.types.claims import Claimed
from rowlock.worker.attempts import reports
from rowlock.worker.attempts.running_job import StepFlag
from rowlock.worker.monitoring.outage import DATABASE_FAILURES


def cause_of_abort(transaction: HandlerTransaction, error: BaseException) -> StepFlag | None:
    """Return `OUTAGE` or `DISCONNECT`, or None if the error is the handler's own failure."""
    if not transaction.aborted_by_outage(error):
        return None
    if transaction.is_disconnected and not transaction.in_doubt:
        return StepFlag.DISCONNECT
    return StepFlag.OUTAGE


@dataclass(frozen=True, slots=True)
class Abort:
    """An error for which `cause_of_abort` has found a cause."""

    error: BaseException
    cause: StepFlag
    db: Database
    record: Claimed
    begun: float
    """When the handler started, by the clock of leases."""

    def counts(self, loop: asyncio.AbstractEventLoop, timeout_s: float) -> bool:
        """Run `acounts` on the worker's loop, from the thread of a sync handler."""
        try:
            return asyncio.run_coroutine_threadsafe(self.acounts(timeout_s), loop).result(2 * timeout_s)
        except RuntimeError, TimeoutError, CancelledError:  # the event loop has stopped
            return False

    async def acounts(self, timeout_s: float) -> bool:
        """Return whether the attempt has failed, because only its own connection was lost. Otherwise log the outage."""
        if self.cause is StepFlag.DISCONNECT and await self._server_stayed_up(timeout_s):
            return True
        reports.log_undone(self.db, self.record, self.error)
        return False

    async def _server_stayed_up(self, timeout_s: float) -> bool:
        """Return whether a connection from before the attempt still works. An outage would have ended that one, too."""
        age_s = monotonic() - self.begun
        begun = time.monotonic() - age_s  # pools don't use the clock of leases
        with suppress(*DATABASE_FAILURES):
            return await with_priority(
                QueryPriority.SETTLE, self.db.aread(has_worked_since, begun), self.db.within(timeout_s)
            )
        return False
