"""Run the steps of one attempt, and decide how the attempt ends."""

from __future__ import annotations

import asyncio
import inspect
import threading
import time
from collections.abc import Awaitable, Callable, Generator
from contextlib import AsyncExitStack, ExitStack, contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any, NoReturn, TypeVar, cast

from sqlalchemy.exc import DBAPIError

from rowlock.errors import (
    DatabaseUnavailable,
    DeclarationError,
    EncodeError,
    EnqueueBusy,
    LeaseLost,
    StepError,
    StepFailed,
)
from rowlock.features.steps import sql
from rowlock.features.steps.application import StepsApp
from rowlock.features.steps.codecs import result_codec
from rowlock.features.steps.journal import Journal, Leave, result_of
from rowlock.features.steps.rows import Checkpoint, StepKind, StepStatus
from rowlock.features.steps.waits import Waiting
from rowlock.model.error_text import error_class, safe_summary
from rowlock.model.job import Job
from rowlock.model.outcomes import Ack, Dead, Drop
from rowlock.model.payload.codec import WireType
from rowlock.model.settlement import is_outcome, is_retried
from rowlock.model.steps import NAME_BYTES, Wait
from rowlock.model.validation import check_text, shown
from rowlock.store import operation as operate
from rowlock.store.operation import Operation
from rowlock.store.sessions.handler_transaction import HandlerTransaction
from rowlock.worker.attempts.running_job import RunningJob
from rowlock.worker.monitoring.outage import FIRST_TIMEOUT_S

T = TypeVar("T")
E = TypeVar("E", bound=Exception)
RETRY_S = 0.25
"""The pause before a statement is sent again in an outage."""
WHAT = "a step"

_inside: ContextVar[StepRunner | None] = ContextVar("rowlock_step", default=None)


class _NotCommitted(Exception):  # noqa: N818 - it never leaves this module
    """Carries the error of a commit out of its transaction's block."""

    def __init__(self, error: Exception) -> None:
        self.error = error


class StepRunner:
    """The steps of one attempt. Any error but `StepFailed` ends the attempt, whatever the handler catches."""

    def __init__(self, app: StepsApp, job: Job[Any, Any], running: RunningJob) -> None:
        self._app = app
        self._job = job
        self._running = running
        self._db = running.db
        self._journal = Journal(running)
        self._lock = threading.Lock()
        self._names: set[str] = set()
        self._active: dict[str, bool] = {}
        """The steps in progress, and for each whether it must be the only one."""
        self._idle: asyncio.Event | None = None
        self._has_ended = False

    # --- the steps ------------------------------------------------------------------------------------------

    def step(self, name: str, function: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        """See `Context.step`."""
        with self._taking(name, alone=False, is_async=False):
            codec = _codec_of(name, function, is_async=False)
            if (step := self._run(partial(self._journal.find, name, StepKind.STEP))) is None:
                step = self._journal.new(name, StepKind.STEP, StepStatus.DONE)
                with self._calling(step):
                    value = _unless_outcome(function(*args, **kwargs))
                step = self._with_result(step, codec, value)
                self._run(partial(self._journal.save, step))
            return result_of(step, codec)

    async def astep(self, name: str, function: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        """See `Context.astep`."""
        with self._taking(name, alone=False, is_async=True):
            codec = _codec_of(name, function, is_async=True)
            if (step := await self._arun(partial(self._journal.find, name, StepKind.STEP))) is None:
                step = self._journal.new(name, StepKind.STEP, StepStatus.DONE)
                await asyncio.sleep(0)  # let the other steps of a `gather` begin before this one can fail
                with self._calling(step):
                    value = _unless_outcome(await _awaited(function(*args, **kwargs)))
                step = self._with_result(step, codec, value)
                await self._arun(partial(self._journal.save, step))
            return result_of(step, codec)

    def transaction(self, name: str, function: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        """See `Context.transaction`."""
        with self._taking(name, alone=True, is_async=False):
            codec = _codec_of(name, function, is_async=False)
            if (step := self._run(partial(self._journal.find, name, StepKind.TRANSACTION))) is None:
                step = self._journal.new(name, StepKind.TRANSACTION, StepStatus.DONE)
                try:
                    with ExitStack() as stack:
                        transaction = self._retrying(lambda: stack.enter_context(self._running.handlers.open(None)))
                        with self._calling(step, transaction):
                            value = _unless_outcome(function(*args, **kwargs))
                            transaction.finish()
                        step = self._with_result(step, codec, value)
                        self._commit(transaction, step)
                except _NotCommitted as failed:
                    if self._run(partial(self._journal.find, name, StepKind.TRANSACTION)) is None:
                        self._fail(step, failed.error)
                    self._journal.leave(failed.error)
            return result_of(step, codec)

    async def atransaction(self, name: str, function: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        """See `Context.atransaction`."""
        with self._taking(name, alone=True, is_async=True):
            if not self._db.has_async_transactions:
                raise StepError(f"step {name!r}: Django has no transactions in async code; write a plain def")
            codec = _codec_of(name, function, is_async=True)
            if (step := await self._arun(partial(self._journal.find, name, StepKind.TRANSACTION))) is None:
                step = self._journal.new(name, StepKind.TRANSACTION, StepStatus.DONE)
                try:
                    async with AsyncExitStack() as stack:
                        transaction = await self._aretrying(
                            lambda: stack.enter_async_context(self._running.handlers.aopen(None, FIRST_TIMEOUT_S))
                        )
                        conn = transaction.aconnection
                        assert conn is not None
                        with self._calling(step, transaction):
                            value = _unless_outcome(await _awaited(function(*args, **kwargs)))
                            await conn.run_sync(lambda _: transaction.finish())
                        step = done = self._with_result(step, codec, value)
                        await conn.run_sync(lambda _: self._commit(transaction, done))
                except _NotCommitted as failed:
                    if await self._arun(partial(self._journal.find, name, StepKind.TRANSACTION)) is None:
                        self._fail(step, failed.error)
                    self._journal.leave(failed.error)
            return result_of(step, codec)

    def wait(self, name: str, wait: Wait) -> Any:
        """Return the result of a wait that is over, or end the attempt."""
        with self._taking(name, alone=True, is_async=False):
            return self._run(Waiting(self._app, self._journal, name, wait).run)

    async def await_(self, name: str, wait: Wait) -> Any:
        """`wait` for async code."""
        with self._taking(name, alone=True, is_async=True):
            return await self._arun(Waiting(self._app, self._journal, name, wait).run)

    # --- around each step -----------------------------------------------------------------------------------

    @contextmanager
    def _taking(self, name: str, *, alone: bool, is_async: bool) -> Generator[None]:
        journal = self._journal
        if journal.leaving is not None:
            raise Leave
        if self._has_ended:
            raise StepError(f"step {shown(name)} was taken after the handler had ended")
        try:
            with self._lock:
                self._check(name, alone=alone, is_async=is_async)
                self._names.add(name)
                self._active[name] = alone
        except StepError as error:
            journal.leave(error)
        token = _inside.set(self)
        try:
            yield
        except StepFailed:
            raise
        except Exception as error:  # noqa: BLE001 - raised again when the handler has ended
            journal.leave(error)
        finally:
            del self._active[name]
            if self._idle is not None and not self._active:
                self._idle.set()
            _inside.reset(token)

    def _check(self, name: str, *, alone: bool, is_async: bool) -> None:
        """Raise `StepError` if a step can't be taken here."""
        check_text(name, what="a step's name", high=NAME_BYTES, error_class=StepError)
        if name in self._names:
            why = "comes twice; give each step its own name, in a loop for example f'page:{number}'"
        elif self._job.transactional:
            why = "is in a job with transactional=True; remove that option, and use ctx.transaction"
        elif _inside.get() is self:
            why = "is inside another step; call it from the handler, or use a child"
        elif self._active and (alone or any(self._active.values())):
            why = f"runs beside step {next(iter(self._active))!r}; waits and transactions run alone, so use children"
        elif self._app._binding.current() is not None or self._db.in_framework_transaction():
            why = "is inside a transaction, whose rollback wouldn't undo it; use ctx.transaction"
        elif not is_async and _is_on_event_loop():
            why = "would block the event loop; await the method's async form, such as ctx.astep"
        else:
            return
        raise StepError(f"step {name!r} {why}")

    @contextmanager
    def _calling(self, step: Checkpoint, transaction: HandlerTransaction | None = None) -> Generator[None]:
        """Run a step's function in the block. Its error ends the attempt, or is raised as `StepFailed` if final."""
        if transaction is not None:
            self._running.join(transaction)
        try:
            yield
        except Exception as error:  # noqa: BLE001 - raised again
            self._fail(step, error, is_outage=transaction is not None and transaction.aborted_by_outage(error))
        finally:
            if transaction is not None:
                self._running.join(None)

    def _fail(self, step: Checkpoint, error: Exception, *, is_outage: bool = False) -> NoReturn:
        error = _first_in(error, Dead) or error
        if not is_outcome(error):
            error.add_note(f"in step {step.name!r}")
        if is_outage or not self._is_final(error):
            self._journal.leave(error)
        reason = error.reason if isinstance(error, Dead) else safe_summary(error)
        raise self._journal.fail(step, ": ".join(filter(None, (error_class(error), reason)))) from error

    def _is_final(self, error: Exception) -> bool:
        if is_outcome(error):
            return isinstance(error, Dead)
        if isinstance(error, LeaseLost) or self._running.context.stop_reason is not None:
            return False
        record = self._running.record
        attempt = 1 if self._journal.has_checkpoint else record.attempt
        return attempt >= record.max_attempts or not is_retried(error, self._job.retry_on)

    def _with_result(self, step: Checkpoint, codec: WireType[Any], value: object) -> Checkpoint:
        try:
            encoded = codec.encode(value, self._app.settings.job.payload_max)
        except EncodeError as error:
            raise StepError(
                f"the result of step {step.name!r} can't be saved: {error}. Its type is the function's return "
                f"annotation, or JSON without one"
            ) from None
        self._journal.check_size(step.name, encoded)
        return step._replace(value=encoded)

    def _commit(self, transaction: HandlerTransaction, step: Checkpoint) -> None:
        """Commit a function's writes with its checkpoint.

        After `_NotCommitted`, read the step again. The error may have come after the commit, from one of its callbacks.
        """
        try:
            transaction.run(sql.save, self._running.record, step)
            transaction.commit()
        except Exception as error:
            if isinstance(error, LeaseLost) or transaction.aborted_by_outage(error):
                raise
            self._journal.doubt()
            raise _NotCommitted(error) from None
        self._journal.saved(step)

    # --- outages --------------------------------------------------------------------------------------------

    def _run(self, operation: Callable[[], Operation[T]]) -> T:
        return self._retrying(lambda: operate.run(self._db, operation(), what=WHAT))

    async def _arun(self, operation: Callable[[], Operation[T]]) -> T:
        return await self._aretrying(lambda: operate.arun(self._db, operation(), what=WHAT))

    def _retrying(self, work: Callable[[], T]) -> T:
        while True:
            try:
                return work()
            except (DatabaseUnavailable, EnqueueBusy, DBAPIError) as error:
                self._before_retry(error)
            time.sleep(RETRY_S)

    async def _aretrying(self, work: Callable[[], Awaitable[T]]) -> T:
        while True:
            try:
                return await work()
            except (DatabaseUnavailable, EnqueueBusy, DBAPIError) as error:
                self._before_retry(error)
            await asyncio.sleep(RETRY_S)

    def _before_retry(self, error: Exception) -> None:
        """Raise a database error again, unless it can pass and the attempt still has its lease and its time."""
        context = self._running.context
        context.raise_if_lost()
        if context.stop_reason or (isinstance(error, DBAPIError) and not self._db.dialect.errors.is_transient(error)):
            raise error
        self._journal.doubt()

    # --- the end of the attempt -----------------------------------------------------------------------------

    def end(self, value: Any, error: BaseException | None) -> Any:
        """Return or raise the attempt's result, given what the handler returned or raised."""
        self._has_ended = True
        _raise_interruption(error)
        error = _first_in(error, StepFailed) or error
        for step in self._ended_waits(value, error):
            self._run(partial(self._journal.save, step))
        return self._result(value, error)

    async def aend(self, value: Any, error: BaseException | None) -> Any:
        """`end` for async code. It first lets parallel steps finish."""
        self._has_ended = True  # first, or a parallel branch's next step would save the failure as caught
        _raise_interruption(error)
        error = _first_in(error, StepFailed) or error
        while self._active:
            self._idle = asyncio.Event()
            await self._idle.wait()
        for step in self._ended_waits(value, error):
            await self._arun(partial(self._journal.save, step))
        return self._result(value, error)

    def _ended_waits(self, value: Any, error: BaseException | None) -> list[Checkpoint]:
        """Return the rows of the failed waits with which the job succeeds or dies. They must not stay waiting."""
        waits = [(each.if_caught, each.if_fatal) for each in self._journal.failures if each.if_fatal is not None]
        if not waits or self._journal.leaving is not None:
            return []
        end = value if error is None else error
        if end is None or isinstance(end, Ack | Drop):
            return [caught for caught, _ in waits]
        if isinstance(end, StepFailed | Dead) or (isinstance(error, Exception) and self._is_final(error)):
            return [fatal for _, fatal in waits]
        return []

    def _result(self, value: Any, error: BaseException | None) -> Any:
        journal = self._journal
        if journal.leaving is not None:
            error = journal.leaving
            if is_outcome(error):
                return error
        elif error is not None and any(each.error is error and each.if_fatal is None for each in journal.failures):
            error = error.__cause__ or error  # operators need the function's own error
        if error is not None:
            raise error
        return value


def _codec_of(name: str, function: Callable[..., Any], *, is_async: bool) -> WireType[Any]:
    if not callable(function):
        raise StepError(f"step {name!r} is given {shown(function)}; give the function, and then its arguments")
    if not is_async and inspect.iscoroutinefunction(function):
        raise StepError(f"step {name!r} is given an async function; use ctx.astep in an async handler")
    try:
        return result_codec(function)
    except DeclarationError as error:
        raise StepError(f"step {name!r}: {error}") from None


async def _awaited(value: Any) -> Any:
    return await value if inspect.isawaitable(value) else value


def _unless_outcome(value: Any) -> Any:
    """Raise an outcome that a function has returned, because it is about the job."""
    if is_outcome(value):
        raise value
    return value


def _first_in(error: BaseException | None, kind: type[E]) -> E | None:
    """Return the error if it is of this kind, or the first such member of a group, as a `TaskGroup` raises it."""
    if isinstance(error, BaseExceptionGroup):
        members = cast("BaseExceptionGroup[BaseException]", error).exceptions
        return next(filter(None, (_first_in(each, kind) for each in members)), None)
    return error if isinstance(error, kind) else None


def _raise_interruption(error: BaseException | None) -> None:
    """Pass on a cancellation or an exit. They come before anything that steps have to say."""
    if error is not None and not isinstance(error, Exception | Leave | BaseExceptionGroup):
        raise error


def _is_on_event_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True
