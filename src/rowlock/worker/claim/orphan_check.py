"""Keep a claimed child from starting if its parents have all given up."""

from rowlock.model.messages.log import log
from rowlock.store.admin import orphans
from rowlock.store.connections.database import Database
from rowlock.store.types.claims import Claimed
from rowlock.worker.monitoring.error_log import describe_error
from rowlock.worker.monitoring.outage import ServiceHealth


class OrphanCheck:
    """The check that follows each claim of one queue. It sees every cancel that committed before that claim."""

    def __init__(self, db: Database, health: ServiceHealth, queue: str) -> None:
        self._db = db
        self._health = health
        self._queue = queue
        self._is_failing = False

    async def marked(self, records: list[Claimed]) -> list[Claimed]:
        """Return the claimed jobs, with the orphans as cancelled. Only the members of a batch cost a statement."""
        members = {each.id for each in records if each.batch_id is not None and not each.cancelled}
        if not members:
            return records
        try:
            cancelled = await self._health.query(self._db.arun_if_due(orphans.cancel, members))
        except Exception as error:  # noqa: BLE001 - the claim has committed, so its jobs must start or be requeued
            self._log_failure(error)
            return [each._replace(may_be_orphan=True) if each.id in members else each for each in records]
        self._is_failing = False
        return [each._replace(cancelled=True) if each.id in cancelled else each for each in records]

    def _log_failure(self, error: Exception) -> None:
        if not self._is_failing:
            log.warning(
                "queue %r: the worker can't check whether the parents of claimed jobs were cancelled (%s). Until it "
                "can, it requeues all children and other members of batches. Their attempts don't count.",
                self._queue,
                describe_error(error),
            )
        self._is_failing = True
