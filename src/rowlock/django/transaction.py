"""The transaction of a transactional task: an `atomic()` block, which the job's settlement joins."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack, closing, suppress
from typing import Any

import django.db
from sqlalchemy import Connection
from sqlalchemy.exc import DBAPIError
from typing_extensions import override

from rowlock.django.connection import causes
from rowlock.errors import TransactionMisuse
from rowlock.model.settlement import Settlement
from rowlock.store.db import SqlContext
from rowlock.store.driver_errors import is_outage
from rowlock.store.qualify import qualifying
from rowlock.store.sessions.handler_transaction import INITIAL_STATE, HandlerTransaction
from rowlock.store.sessions.protocols import RecordSource
from rowlock.store.types import SettleResult
from rowlock.worker.monitoring.error_log import log_failure


class AtomicTransaction(HandlerTransaction):
    """A handler's transaction on Django's connection. Closing `atomic` exits the block."""

    def __init__(self, db: SqlContext, source: RecordSource, conn: Connection, wrapper: Any, atomic: ExitStack) -> None:
        super().__init__(db, source, conn)
        self._wrapper = wrapper
        self._atomic = atomic
        self._exited = self._committed = False
        wrapper.on_commit(self._on_commit)  # runs before the task's own callbacks

    @override
    def _prepare_session(self) -> None:
        self.sync.info[INITIAL_STATE] = None  # the session's settings belong to Django

    @override
    def finish(self) -> None:
        if self._wrapper.get_rollback():
            raise TransactionMisuse(
                "the task returned, but its transaction is marked for rollback; put transaction.atomic() around "
                "queries whose errors you catch"
            )
        super().finish()

    @override
    def aborted_by_outage(self, error: BaseException) -> bool:
        driver_error: Any = self._wrapper.Database.Error
        # Check the whole exception chain, because Django's reconnect error can hide a failed commit's error.
        return any(self._is_outage(each) for each in causes(error) if isinstance(each, driver_error))

    def _is_outage(self, cause: Any) -> bool:
        wrapped, errors = DBAPIError.instance(None, None, cause, self._wrapper.Database.Error), self.db.dialect.errors
        # Treat errors without a server code as disconnects. A statement timeout has a code, so it fails the task.
        is_disconnect = self.sync.dialect.is_disconnect(cause, None, None) or errors.code(wrapped) is None
        return errors.is_failing(wrapped) or (is_disconnect and is_outage(self.db, wrapped) and not self._is_open())

    def _is_open(self) -> bool:
        """Return whether the transaction's connection responds. If so, the error came from another connection."""
        if self._raw is None:
            return False
        try:
            with closing(self._raw.cursor()) as cursor:
                cursor.execute("SELECT 1")
        except self._wrapper.Database.Error:
            return False
        return True

    @override
    def _settle(self, settlements: Sequence[Settlement]) -> list[SettleResult]:
        with qualifying(self.sync, self.db):
            return super()._settle(settlements)

    @override
    def commit(self) -> None:
        self._exited = True
        try:
            self._atomic.close()
        except BaseException as error:
            if not self._committed:
                raise
            log_failure(error, "an on_commit callback failed; its task is committed, and doesn't run again")

    def _on_commit(self) -> None:
        self._committed = True
        self.forget()

    @override
    def abandon(self) -> None:
        self.forget()
        if not self._exited:
            self._exited = True
            with suppress(django.db.Error):  # Django closes a connection that it can't roll back
                self._wrapper.set_rollback(True)
                self._atomic.close()
