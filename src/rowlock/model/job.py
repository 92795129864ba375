"""A declared job: its name, its options, its payload type, and how it is enqueued."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from datetime import timedelta
from pathlib import PurePath
from typing import TYPE_CHECKING, Any, Generic, NoReturn, Protocol, TypeAlias, TypeVar, Unpack, overload

from rowlock.errors import (
    DeclarationError,
    DeclarationTypeError,
    DirectCall,
    EncodeError,
    EnqueueTypeError,
    EnqueueValueError,
    NotIncluded,
)
from rowlock.model.backoff import Backoff
from rowlock.model.batches import Batch
from rowlock.model.cron.schedule import Schedule
from rowlock.model.durations import whole_ms
from rowlock.model.enqueue_options import Enqueued, EnqueueOptions, EnqueueRequest, read_options, split_item
from rowlock.model.job_options import AttemptLimits, Policy
from rowlock.model.limits import Limit, Template, fill, values_of
from rowlock.model.outcomes import Ack, Dead, Drop, Retry, Snooze
from rowlock.model.payload.codec import NO_INPUT, WireType
from rowlock.model.payload.versions import Inputs
from rowlock.model.results import KeptResult
from rowlock.model.signature import Signature
from rowlock.model.source_location import Site
from rowlock.model.validation import ENQUEUEING, KEY_BYTES, check_text, did_you_mean, shown

if TYPE_CHECKING:  # this layer does no I/O, and knows connections by type only
    from sqlalchemy.engine import Connection
    from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession, async_scoped_session
    from sqlalchemy.orm import Session, scoped_session

    SyncConnection: TypeAlias = Session | scoped_session[Any] | Connection
    AnyAsyncConnection: TypeAlias = AsyncSession | async_scoped_session[Any] | AsyncConnection

In = TypeVar("In")
H = TypeVar("H", covariant=True)
Out = TypeVar("Out")
AnyOutcome: TypeAlias = Ack | Drop | Retry | Snooze | Dead

_MISSING: Any = object()


class Results(Protocol):
    """Where a job finds what its handler has returned."""

    def get(self, job: Job[Any, Any], id: int) -> Any:
        """Return the result of one record."""
        ...

    def wait(self, job: Job[Any, Any], id: int, timeout: timedelta | float) -> Awaitable[Any]:
        """Wait until the record has ended, then `get`."""
        ...


class Enqueuer(Protocol):
    """The part of the application that a job uses: it enqueues, and has the results."""

    @property
    def results(self) -> Results:
        """The results of jobs."""
        ...

    @property
    def payload_max(self) -> int:
        """The most bytes of an encoded payload."""
        ...

    @property
    def declared_limits(self) -> Mapping[str, Limit]:
        """The limits by name."""
        ...

    def enqueue(
        self, job: Job[Any, Any], requests: Sequence[EnqueueRequest], connection: object, detached: bool
    ) -> list[Enqueued]:
        """Write `requests` in order, in the caller's transaction or in one of its own."""
        ...

    def aenqueue(
        self, job: Job[Any, Any], requests: Sequence[EnqueueRequest], connection: object, detached: bool
    ) -> Awaitable[list[Enqueued]]:
        """`enqueue` from a coroutine."""
        ...


class Owner(Protocol):
    """The group that a job is declared on. It has no application until one includes it."""

    @property
    def app(self) -> Enqueuer | None:
        """The application that has included the group."""
        ...


class Job(Generic[In, H]):
    """A job: a function whose calls are stored, and run by a worker. Made by `@jobs.job(…)` or `jobs.declare(…)`.

    It can't be called. Enqueue it, or call its `handler` in a unit test.
    """

    def __init__(
        self,
        owner: Owner,
        name: str,
        policy: Policy,
        inputs: Inputs[In],
        *,
        handler: H | None,
        signature: Signature | None,
        site: Site,
        result: KeptResult | None = None,
    ) -> None:
        self._owner = owner
        self._handler = handler
        self._signature = signature
        self.name = name
        self.module, self.file, self.line = site
        self.database: str = policy.database
        self.queue: str = policy.queue
        self.priority: int = policy.priority
        self._attempt_limits = policy.attempt_limits
        self.retry_on = policy.retry_on
        self.backoff: Backoff | None = policy.backoff
        self.lease: timedelta | None = policy.lease
        self.overrun: timedelta | None = policy.overrun
        self.transactional: bool = policy.transactional
        self.in_process: bool = policy.in_process
        """Whether the handler runs in a process of its own."""
        self.dedupe_for: timedelta = policy.dedupe_for
        self.aliases: tuple[str, ...] = policy.aliases
        self.names: tuple[str, ...] = (name, *policy.aliases)
        """The job's name and its aliases. Records under any of these names are this job's, and share its keys."""
        self.schedule: Schedule | None = policy.schedule
        self.wire: WireType[In] = inputs.present
        self.takes_input: bool = inputs.present is not NO_INPUT
        self.dedupe_ms: int = whole_ms(policy.dedupe_for)
        self.lock: Template | None = policy.lock
        self.limit: str | None = policy.limit
        """The name of the job's limit."""
        self._inputs = inputs
        self.kept_result = result
        """What is kept of what the handler returns. None if nothing is."""

    def __repr__(self) -> str:
        return f"<Job {self.name!r} ({PurePath(self.file).name}:{self.line})>"

    if not TYPE_CHECKING:  # not in the static type, so that a type checker refuses these calls, too

        def __call__(self, *_args: object, **_kwargs: object) -> None:
            """Raise DirectCall, whatever the arguments."""
            raise DirectCall(
                f"job {self.name!r} can't be called: enqueue it with .enqueue(…) or await .aenqueue(…), "
                f"or call .handler(…) in a unit test"
            )

        def delay(self, *_args: object, **_kwargs: object) -> None:
            """Raise DirectCall, because other libraries have this word for `enqueue`."""
            raise DirectCall(
                f"job {self.name!r}: .delay(…), .send(…), .apply_async(…) and .defer(…) belong to other libraries; "
                f"write .enqueue(…) or await .aenqueue(…), with delay=60 to run it a minute later"
            )

        send = apply_async = defer = defer_async = delay

    # --- what the job is ----------------------------------------------------------------------------------

    @property
    def max_attempts(self) -> int:
        """How often the job runs at most, as stated on the job, else its group, else the application."""
        return self._attempt_limits.max_attempts or self._unstated("max_attempts", 5)

    @property
    def timeout(self) -> timedelta:
        """How long one attempt may take, as stated on the job, else its group, else the application."""
        return self._attempt_limits.timeout or self._unstated("timeout", 30)

    @property
    def timeout_ms(self) -> int:
        """`timeout` in whole milliseconds."""
        return whole_ms(self.timeout)

    def inherit(self, defaults: AttemptLimits) -> None:
        """Take the limits that aren't stated yet from the group or the application."""
        self._attempt_limits = self._attempt_limits.otherwise(defaults)

    def _unstated(self, option: str, example: int) -> NoReturn:
        raise DeclarationTypeError(
            f"{self.where}: {option} is missing, and has no default; write {option}={example} on the job, on its "
            f"group, or once for all jobs in App(…)"
        )

    @property
    def where(self) -> str:
        """The job and its place in the source, as messages begin."""
        return f"job {self.name!r} ({self.file}:{self.line})"

    @property
    def handler(self) -> H:
        """The plain function, for unit tests. Raises DeclarationError if it lives in another program."""
        if self._handler is None:
            raise DeclarationError(f"{self.where} is declared without a handler: its handler lives in another program")
        return self._handler

    @property
    def has_handler(self) -> bool:
        """False if the handler lives in another program."""
        return self._handler is not None

    @property
    def is_async(self) -> bool:
        """Whether the handler is a coroutine function."""
        return self._signature is not None and self._signature.is_async

    @property
    def input_name(self) -> str | None:
        """The name of the handler's parameter for the input. None without an input, or without a handler."""
        return None if self._signature is None else self._signature.input_name

    @property
    def wants_context(self) -> bool:
        """Whether the handler takes a Context."""
        return self._signature is not None and self._signature.wants_context

    def arguments(self, input: object, context: object) -> tuple[object, ...]:
        """Return the handler's arguments in the order in which it takes them."""
        if self._signature is None:
            raise DeclarationError(f"job {self.name!r} has no handler to call")
        return self._signature.arguments(input, context)

    # --- payloads -----------------------------------------------------------------------------------------

    @property
    def fields(self) -> tuple[str, ...]:
        """The names that a lock or a limit can use: the fields of the input, or the name of a single value."""
        return self.wire.fields or (() if self.input_name is None else (self.input_name,))

    @property
    def fingerprints(self) -> tuple[str, ...]:
        """The fingerprint of the present input type, then those of the types in `accepts`."""
        return self._inputs.fingerprints

    def knows(self, fingerprint: str) -> bool:
        """Return whether a payload with this fingerprint can be decoded."""
        return self._inputs.knows(fingerprint)

    def decode(self, fingerprint: str, payload: bytes | str) -> In:
        """Decode a stored payload. An earlier input type is converted to the present one.

        Raises CorruptPayload; LookupError for an unknown fingerprint; TypeError if an upgrade function returns another
        type; and whatever an upgrade function raises.
        """
        return self._inputs.decode(fingerprint, payload)

    def limits_of(self, payload: str) -> tuple[str | None, str | None]:
        """Return the names of the lock and of the limit that a record with this payload gets."""
        values = values_of(payload, None if self.wire.payload_class else self.input_name)
        lock, limit = self.limit_texts()
        lock, limit = fill(lock, values), fill(limit, values) or self.limit
        for what, name in (("lock", lock), ("limit", limit)):
            if name is not None:
                check_text(name, what=what, high=KEY_BYTES, refuse=ENQUEUEING)
        return lock, limit

    def limit_texts(self) -> tuple[str | None, str | None]:
        """Return the texts of the lock and of the limit, with fields that are still to be filled."""
        lock = None if self.lock is None else self.lock.text
        return lock, None if self.limit is None else self._limit(self.limit).text

    def _limit(self, name: str) -> Limit:
        limits = self._app().declared_limits
        if why := self.wrong_limit(limits):
            raise DeclarationError(why)
        return limits[name]

    def wrong_limit(self, limits: Mapping[str, Limit]) -> str | None:
        """Say what is wrong with the job's limit, or return None."""
        if self.limit is None:
            return None
        if (limit := limits.get(self.limit)) is None:
            there = did_you_mean(self.limit, limits) or f"; declare it with app.limit({self.limit!r}, at_once=5)"
            return f"{self.where}: there is no limit {self.limit!r}{there}"
        why = None if limit.per is None else limit.per.unknown_field(self.fields)
        return None if why is None else f"{self.where}: {why}"

    # --- enqueueing ---------------------------------------------------------------------------------------

    @overload
    def enqueue(
        self: Job[None, Any],
        input: None = None,
        *,
        connection: SyncConnection | None = None,
        detached: bool = False,
        **options: Unpack[EnqueueOptions],
    ) -> Enqueued: ...
    @overload
    def enqueue(
        self,
        input: In,
        *,
        connection: SyncConnection | None = None,
        detached: bool = False,
        **options: Unpack[EnqueueOptions],
    ) -> Enqueued: ...
    def enqueue(
        self, input: Any = _MISSING, *more: Any, connection: object = None, detached: bool = False, **options: Any
    ) -> Enqueued:
        """Add one record of this job.

        Arguments: `input` is what the handler takes. `connection` is a SQLAlchemy Session, scoped_session or
        Connection: the record is written in its transaction. Without it the record joins the connection that
        `app.bind` has bound, or else gets a short transaction of its own. `detached` ignores a bound connection. The
        other options are those of `EnqueueOptions`.

        Returns `Enqueued`, also for a duplicate. Before anything is written, raises EncodeError, EnqueueValueError,
        ConnectionTypeError, WrongDatabase, NotIncluded or NotMigrated; while it is written, EnqueueBusy or
        TransactionConflict.
        """
        app = self._app()
        self._refuse(more)
        return app.enqueue(self, self._requests(app, [(input, options)], many=False), connection, detached)[0]

    @overload
    async def aenqueue(
        self: Job[None, Any],
        input: None = None,
        *,
        connection: AnyAsyncConnection | None = None,
        detached: bool = False,
        **options: Unpack[EnqueueOptions],
    ) -> Enqueued: ...
    @overload
    async def aenqueue(
        self,
        input: In,
        *,
        connection: AnyAsyncConnection | None = None,
        detached: bool = False,
        **options: Unpack[EnqueueOptions],
    ) -> Enqueued: ...
    async def aenqueue(
        self, input: Any = _MISSING, *more: Any, connection: object = None, detached: bool = False, **options: Any
    ) -> Enqueued:
        """`enqueue` from a coroutine. `connection` is an AsyncSession, async_scoped_session or AsyncConnection."""
        app = self._app()
        self._refuse(more)
        return (await app.aenqueue(self, self._requests(app, [(input, options)], many=False), connection, detached))[0]

    def enqueue_many(
        self,
        items: Iterable[In | tuple[In, EnqueueOptions]],
        *,
        connection: SyncConnection | None = None,
        detached: bool = False,
        batch: Batch | None = None,
    ) -> list[Enqueued]:
        """Add any number of records, many with each statement.

        `items` are inputs, or pairs of an input and its `EnqueueOptions`. `batch` is the batch of all of them. Returns
        one `Enqueued` for each, in order. If one item is invalid, nothing is written, and the error's message names its
        index. Otherwise as `enqueue`.
        """
        app = self._app()
        return app.enqueue(self, self._requests(app, items, batch=batch), connection, detached)

    async def aenqueue_many(
        self,
        items: Iterable[In | tuple[In, EnqueueOptions]],
        *,
        connection: AnyAsyncConnection | None = None,
        detached: bool = False,
        batch: Batch | None = None,
    ) -> list[Enqueued]:
        """`enqueue_many` from a coroutine."""
        app = self._app()
        return await app.aenqueue(self, self._requests(app, items, batch=batch), connection, detached)

    # --- results ------------------------------------------------------------------------------------------

    @overload
    def result(self: Job[Any, Callable[..., Coroutine[Any, Any, Out | AnyOutcome]]], id: int) -> Out: ...
    @overload
    def result(self: Job[Any, Callable[..., Out | AnyOutcome]], id: int) -> Out: ...
    def result(self, id: int) -> Any:
        """Return what the handler returned for a record of this job. `id` is that of `Enqueued`.

        For a job without `keep_result`, this is None if the record has succeeded. Otherwise raises NotFinished,
        JobFailed, ResultExpired, or NotFound if there is no such record.
        """
        return self._app().results.get(self, id)

    @overload
    async def wait(
        self: Job[Any, Callable[..., Coroutine[Any, Any, Out | AnyOutcome]]], id: int, *, timeout: timedelta | float
    ) -> Out: ...
    @overload
    async def wait(self: Job[Any, Callable[..., Out | AnyOutcome]], id: int, *, timeout: timedelta | float) -> Out: ...
    async def wait(self, id: int, *, timeout: timedelta | float) -> Any:
        """Wait until a record of this job has ended, at most `timeout`, and return what `result` returns.

        The record must be committed. If a worker of this process runs it, this returns at once when it has ended. Else
        it looks into the database again and again, at first every few milliseconds, later once a second. `timeout` is a
        timedelta or seconds. When it is over, raises NotFinished with the reason why the record isn't done. Otherwise
        raises what `result` raises.
        """
        return await self._app().results.wait(self, id, timeout)

    def _app(self) -> Enqueuer:
        app = self._owner.app
        if app is None:
            raise NotIncluded(
                f"{self.where} belongs to a group that no application has included; "
                f"call app.include(jobs), or name the module in App(include=[…]), and import the application"
            )
        return app

    def _refuse(self, more: tuple[Any, ...]) -> None:
        if more:
            raise EnqueueTypeError(
                f"job {self.name!r}: {len(more) + 1} values are given, and a job takes one input; put them into one "
                f"payload class, for example a dataclass, and write options by name, as in connection=session"
            )

    def _requests(
        self, app: Enqueuer, items: Iterable[Any], *, many: bool = True, batch: Batch | None = None
    ) -> list[EnqueueRequest]:
        """Check and encode inputs, or pairs of an input and its options."""
        requests: list[EnqueueRequest] = []
        for index, item in enumerate(items):
            try:
                value, options = split_item(item)
                if batch is not None:
                    options = {"batch": batch, **options}
                requests.append(self._request(value, options, app.payload_max))
            except (EncodeError, EnqueueValueError) as error:
                error.args = (f"job {self.name!r}{f', item {index}' if many else ''}: {error}",)
                raise
        return requests

    def _request(self, value: Any, options: Mapping[str, object], payload_max: int) -> EnqueueRequest:
        wire: WireType[Any] = self.wire
        if value is _MISSING:
            if self.takes_input:
                raise EnqueueTypeError(f"the input is missing; this job takes {wire.name}")
            value = None
        elif value is not None and not self.takes_input:
            raise EnqueueTypeError(
                f"this job takes no input, but was given a value of type {type(value).__name__}; leave it out, or "
                f"write connection=… if it is your session"
            )
        payload = wire.encode(value, payload_max)
        request = EnqueueRequest(payload, wire.fingerprint, None, None, None, self.priority, self.queue, None)
        if self.lock is not None or self.limit is not None:
            request.lock, request.limit = self.limits_of(payload)
        if options:
            read_options(options, request)
            if (lock := options.get("lock")) and any(f"{{{name}}}" in str(lock) for name in self.fields):
                raise EnqueueValueError(
                    f"lock is {shown(lock)}, and fields are filled only in the lock of the job itself; write the "
                    f'value, for example lock=f"customer:{{order.customer}}"'
                )
        return request
