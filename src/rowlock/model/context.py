"""The context of an attempt, which a handler can ask for."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from datetime import datetime
from enum import StrEnum
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, NoReturn, Protocol, TypeAlias, cast

import msgspec

from rowlock.errors import LeaseLost, NotShared, TransactionMisuse
from rowlock.model.attachments import Attachment
from rowlock.model.batches import Batch, batch_id
from rowlock.model.progress import checked_progress

if TYPE_CHECKING:
    from sqlalchemy.engine import Connection
    from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession
    from sqlalchemy.orm import Session

_EMPTY: Mapping[str, str] = MappingProxyType({})


class StopReason(StrEnum):
    """Why a handler has to stop."""

    SHUTDOWN = "shutdown"
    CANCELLED = "cancelled"
    LOST = "lost"
    DEADLINE = "deadline"


class Transaction(Protocol):
    """The transaction of an attempt. `what` names the `ctx` attribute in `TransactionMisuse` errors."""

    def connection(self, what: str) -> Connection:
        """Return the connection for a sync handler."""
        ...

    def session(self, what: str) -> Session:
        """Return the session for a sync handler."""
        ...

    def async_connection(self, what: str) -> AsyncConnection:
        """Return the connection for an async handler."""
        ...

    def async_session(self, what: str) -> AsyncSession:
        """Return the session for an async handler."""
        ...


class Context:
    """The job and the attempt that a handler works on.

    A handler gets one if it has a parameter that is annotated with this class. Any thread can read it, as long as the
    attempt lasts. Assigning to it changes nothing, because Rowlock keeps its own copy.
    """

    __slots__ = (
        "_headers",
        "_is_held",
        "_on_attach",
        "_stop_reason",
        "_stopping",
        "_transaction",
        "arguments",
        "attempt",
        "database",
        "deadline",
        "id",
        "job",
        "key",
        "max_attempts",
        "queue",
        "result",
        "run_at",
        "schema",
        "state",
    )

    id: int
    """The job's id."""
    job: str
    """The job's name as it is declared here. The job may have been enqueued under an alias."""
    key: str | None
    attempt: int
    """The number of this execution, 1 for the first."""
    max_attempts: int
    """The maximum number of attempts."""
    deadline: datetime
    """When this attempt times out, in UTC."""
    queue: str
    database: str
    """The name of the database that has the job. A tenant schema is appended, as in "default.t7"."""
    schema: str | None
    """The job's schema, one of `database.<name>.schemas`. None in the database's main schema."""
    run_at: datetime
    """When the job was due, in UTC. For a schedule, this is the scheduled time."""
    arguments: Mapping[str, Any]
    """The job's arguments by parameter name, read-only and without defaults. Empty for a row of a queue table."""
    result: Any
    """What the job's handler has returned, for middleware. None before that, and for an outcome."""
    state: Any
    """What `App(lifespan=…)` has yielded in this worker, the same for all handlers. None without a lifespan."""

    def __init__(
        self,
        *,
        id: int,
        job: str,
        key: str | None,
        attempt: int,
        max_attempts: int,
        deadline: datetime,
        queue: str,
        run_at: datetime,
        headers: Mapping[str, str] | str | bytes | None = None,
        state: Any = None,
        database: str = "default",
        schema: str | None = None,
    ) -> None:
        self.id = id
        self.job = job
        self.key = key
        self.attempt = attempt
        self.max_attempts = max_attempts
        self.deadline = deadline
        self.queue = queue
        self.run_at = run_at
        self.state = state
        self.arguments = _EMPTY
        self.result = None
        self._headers = headers
        self.database = database
        self.schema = schema
        self._is_held: Callable[[], bool] | None = None
        self._on_attach: Callable[[Attachment], None] | None = None
        self._stopping = False
        self._stop_reason: StopReason | None = None
        self._transaction: Transaction | None = None

    @property
    def headers(self) -> Mapping[str, str]:
        """The headers that the job was enqueued with, read-only.

        If the stored headers aren't a JSON object of strings, for example because somebody wrote them by hand, this is
        empty. Headers are about the job and not part of its arguments, so they don't fail the attempt.
        """
        # Parse the stored JSON lazily, because most handlers never read the headers.
        if not isinstance(self._headers, MappingProxyType):
            self._headers = headers_of(self._headers)
        return cast("Mapping[str, str]", self._headers)

    @property
    def batch(self) -> Batch | None:
        """The batch that the job was enqueued with, to add more jobs to it: `job.using(batch=ctx.batch)`."""
        id = batch_id(self.headers)
        return None if id is None else Batch(id, self.database, self.id)

    @property
    def stopping(self) -> bool:
        """Whether the handler should end soon. A sync handler should check this now and then."""
        return self._stopping

    @property
    def stop_reason(self) -> StopReason | None:
        """Why the handler has to stop; None while it may go on. An async handler is cancelled after this is set.

        A shutdown first sets `stopping`. It sets the reason when the grace period is over.
        """
        return self._stop_reason

    def raise_if_lost(self) -> None:
        """Raise `LeaseLost` if this attempt no longer owns its job.

        Call it in a sync handler before an effect outside of the database. An async handler is cancelled instead.
        """
        if self._stop_reason is StopReason.LOST or (self._is_held is not None and not self._is_held()):
            raise LeaseLost(
                f"job {self.id} ({self.job!r}): attempt {self.attempt} no longer owns the job, so nothing "
                f"that it does changes the job any more; end the handler, another attempt takes over"
            )

    def progress(self, done: int, total: int | None = None, note: str | None = None) -> None:
        """Report progress: `ctx.progress(3, 10, "page 3")`.

        It returns at once, and can be called as often as you like: the worker writes the latest report once a second.
        Read the report from `app.jobs.get(id).progress`. For rows of your own tables, this call does nothing.

        Args:
            done: How many steps are done, 0 or more.
            total: How many steps there are, 0 or more. None if that is unknown.
            note: A human-readable status. The first 500 characters are kept.

        Raises:
            ArgumentError: A number is below 0, or a value has a wrong type.
        """
        self._attach(Attachment("progress", checked_progress(done, total, note)))

    def _attach(self, attachment: Attachment) -> None:
        """Buffer an attachment. The worker writes the latest one of each feature once a second."""
        if self._on_attach is not None:
            self._on_attach(attachment)

    @property
    def connection(self) -> Connection:
        """The connection of the attempt's transaction, for a sync handler.

        Changes on it commit together with the settlement, or not at all. Its `commit` and `rollback` raise. Raises
        `TransactionMisuse` in an async handler, and in a job without `transactional=True`.
        """
        return self._require_transaction("ctx.connection").connection("ctx.connection")

    def session(self) -> Session:
        """Return the ORM session of the attempt's transaction, for a sync handler. Each call returns the same one.

        Raises:
            TransactionMisuse: The handler is async, or the job doesn't have `transactional=True`.
        """
        return self._require_transaction("ctx.session()").session("ctx.session()")

    @property
    def aconnection(self) -> AsyncConnection:
        """The connection of the attempt's transaction, for an async handler. See `connection`."""
        return self._require_transaction("ctx.aconnection").async_connection("ctx.aconnection")

    def asession(self) -> AsyncSession:
        """Return the ORM session of the attempt's transaction, for an async handler. See `session`."""
        return self._require_transaction("ctx.asession()").async_session("ctx.asession()")

    def __repr__(self) -> str:
        return f"<Context id={self.id} job={self.job!r} attempt={self.attempt}/{self.max_attempts}>"

    def _stop(self, reason: StopReason | None = None) -> None:
        """Ask the handler to stop. Without a `reason`, a shutdown has begun, and the handler may still finish.

        The first reason is kept. Only `StopReason.LOST` overrides it.
        """
        # Set the reason first, so that another thread that sees `stopping` also sees the reason.
        if self._stop_reason is None or reason is StopReason.LOST:
            self._stop_reason = reason
        self._stopping = True

    def _require_transaction(self, what: str) -> Transaction:
        if self._transaction is None:
            raise TransactionMisuse(
                f"{what} was used in job {self.job!r}, which has no transaction of its own; declare the job with "
                f"transactional=True, or open a transaction yourself"
            )
        return self._transaction

    def _connect(
        self, on_attach: Callable[[Attachment], None] | None, is_held: Callable[[], bool] | None = None
    ) -> None:
        """Set the callbacks that save attachments and check the lease. The worker calls this."""
        self._on_attach, self._is_held = on_attach, is_held

    def _set_arguments(self, arguments: Mapping[str, Any]) -> None:
        """Show the job's arguments. The worker calls this."""
        self.arguments = MappingProxyType(arguments)

    def _join(self, transaction: Transaction) -> None:
        """Give the handler its transaction. The worker calls this."""
        self._transaction = transaction


class ProcessContext(Context):
    """The context of a handler in a process of its own."""

    __slots__ = ("answer",)

    answer: object
    """The handler's return value. Tracing reads it here, because the job is settled in another process."""

    def _run(self, handler: Callable[[Any, Context], object], arguments: Any) -> object:
        """Call the handler with this context, and keep its return value."""
        self.answer = handler(arguments, self)
        return self.answer

    @property
    def state(self) -> NoReturn:  # type: ignore[override]
        """Raise `NotShared`."""
        raise NotShared(
            f"ctx.state was used in job {self.job!r}, which runs in a process of its own, and the worker's state can't "
            f'go there; create what you need in the handler, or leave out executor="process"'
        )

    @state.setter
    def state(self, value: object) -> None:
        pass


Middleware: TypeAlias = Callable[[Context], AbstractContextManager[Any] | AbstractAsyncContextManager[Any]]


def headers_of(headers: object) -> Mapping[str, str]:
    """Return a job's headers, read-only. They are empty if the stored value is invalid."""
    if headers is None:
        return _EMPTY
    if isinstance(headers, Mapping):
        return MappingProxyType(dict(cast("Mapping[str, str]", headers)))
    try:
        return MappingProxyType(msgspec.json.decode(cast("str | bytes", headers), type=dict[str, str]))
    except (msgspec.MsgspecError, ValueError, RecursionError):
        return _EMPTY
