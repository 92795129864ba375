"""Isolate crash suspects: rows whose last attempt never ended. A process runs only one suspect at a time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from rowlock.features.queue_tables.sql import start_log
from rowlock.features.queue_tables.sql.sqlite_advisory_lock import SKIP_SUSPECT_S
from rowlock.model.settlement import ErrorCategory, Settlement, State
from rowlock.store.types import Rescued
from rowlock.worker.monitoring.error_log import log
from rowlock.worker.monitoring.outage import DATABASE_FAILURES

if TYPE_CHECKING:
    from rowlock.features.queue_tables.lock_sessions.connections import LockConnections
    from rowlock.features.queue_tables.lock_sessions.session import Session
    from rowlock.features.queue_tables.sql.lock_source import LockSource
    from rowlock.store.sessions.protocols import Skip
    from rowlock.store.types import Claimed
    from rowlock.worker.claim.slots import Slots
    from rowlock.worker.monitoring.outage import ServiceHealth


class Suspects:
    """A detector for rows that may have crashed a worker. If `enabled`, it runs such rows one at a time."""

    def __init__(
        self,
        slots: Slots,
        connections: LockConnections,
        source: LockSource,
        health: ServiceHealth,
        skip: Callable[[], Skip],
        *,
        enabled: bool,
    ) -> None:
        self._slots = slots
        self._connections = connections
        self._source = source
        self._health = health
        self._skip = skip
        self._enabled = enabled
        self._interrupted: set[Any] = set()
        """The ids of rows lost to an outage, which `start_log` still counts as crashes."""
        connections.on_outage(self.mark_interrupted)

    async def take(self, session: Session) -> list[Claimed]:
        """Claim rows and log their starts. A row suspected of crashing a worker is always returned alone."""
        held, connections, singly = session.held, self._connections, False
        while True:
            skip, size = self._skip(), 1 if singly else (self._slots.batch_size or 1)
            records = await connections.run(session, lambda skip=skip, size=size: held.take(size, skip))
            crashes = await self._crashes(session, records) if records and self._enabled else dict[Any, int]()
            suspects = [id_ for id_, times in crashes.items() if times]
            if not suspects:
                return records
            singly = len(records) > 1
            used_up = not singly and crashes[suspects[0]] >= records[0].max_attempts
            outage_grace_s = connections.outage_grace_s
            if used_up and not outage_grace_s:
                await self._give_up(session, records)
                continue
            if not singly and not used_up and session.isolate(self._slots.resources.isolation):
                return records
            await connections.run(session, held.undo)
            if used_up:  # give other workers time to report an outage as the cause
                await asyncio.sleep(outage_grace_s)
            elif not singly:
                held.form.refuse(suspects[0], SKIP_SUSPECT_S)

    async def _crashes(self, session: Session, records: Sequence[Claimed]) -> Mapping[Any, int]:
        held, db, source = session.held, self._slots.db, self._slots.queue
        ids = [record.id for record in records]
        if held.form.counted:  # a first attempt needs no query
            held.track_starts(source, held.before)
            if all(each.attempt <= 1 for each in records):
                return {}
            return await self._connections.run(session, held.crashes)
        held.track_starts(source, dict.fromkeys(ids, 0))
        before = await self._health.query(db.arun(start_log.record_starts, source, ids))
        # This process is alive, so its own unfinished starts weren't crashes.
        here = self._slots.here
        crashes = {id_: max(0, n - (id_ in here or id_ in self._interrupted)) for id_, n in before.items()}
        held.track_starts(source, crashes)
        return crashes

    async def _give_up(self, session: Session, records: list[Claimed]) -> None:
        """Mark records as dead after all their attempts were interrupted, most likely by crashes."""
        dead = [
            Settlement(
                each.id, each.token, State.DEAD, "exhausted", category=ErrorCategory.ATTEMPTS_EXHAUSTED, refund=True
            )
            for each in records
        ]
        await self._connections.finish(session, dead)
        log.warning(
            "queue %r: gave up %d rows, because each of their attempts ended with a crash of the process or a lost "
            "session",
            self._slots.queue,
            len(records),
        )
        exhausted = [
            Rescued(each.id, each.job, each.queue, each.attempt - 1, State.DEAD, ErrorCategory.ATTEMPTS_EXHAUSTED)
            for each in records
        ]
        resources = self._slots.resources
        resources.events.emit_moved(exhausted, self._slots.db.name, resources.tally)

    # --- starts that an outage interrupted ------------------------------------------------------------------------

    def mark_interrupted(self, session: Session) -> None:
        """Record that an outage interrupted the session's rows, so that their starts don't count as crashes."""
        if session.held.source is not None and not session.held.committed:
            self._interrupted.update(session.held.records)
            self._connections.spawn(self._undo_interrupted())

    async def _undo_interrupted(self) -> None:
        try:
            await self.undo_false_crashes()
        except DATABASE_FAILURES:
            return  # retried before the next claim

    async def undo_false_crashes(self) -> None:
        """Correct `start_log` for starts that weren't crashes."""
        while self._interrupted:
            ids = list(self._interrupted)
            self._interrupted.clear()
            try:
                await self._health.query(
                    self._slots.db.arun(_note_no_crash, self._slots.queue, ids, self._source.counted)
                )
            except BaseException:
                self._interrupted.update(ids)
                raise


def _note_no_crash(conn: Any, db: Any, source: str, ids: Sequence[Any], counted: int) -> None:
    if counted:  # with advisory locks, `start_log` counts finished attempts instead of starts
        start_log.record_starts(conn, db, source, ids)
    else:
        start_log.undo_starts(conn, source, ids)
