"""One attempt: what happens to a record between its claim and its settlement."""

from __future__ import annotations

import asyncio
import signal
import threading
from collections.abc import Awaitable, Callable, Coroutine, Generator, Sequence
from concurrent.futures import BrokenExecutor
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from subprocess import CalledProcessError
from typing import Any, NamedTuple, Protocol

import msgspec

from rowlock.model.batches import batch_id
from rowlock.model.context import Context, ProcessContext, StopReason, headers_of
from rowlock.model.intact import intact
from rowlock.model.outcomes import Ack, Dead, Drop
from rowlock.model.settlement import (
    MAX_TIMEOUTS,
    Cancelled,
    End,
    Interrupted,
    Raised,
    Returned,
    Settlement,
    TimedOut,
    is_outcome,
    not_an_outcome,
)
from rowlock.model.steps import AttemptSteps, acall_handler, call_handler
from rowlock.store import sockets
from rowlock.store.database import Database
from rowlock.store.lease_clock import monotonic
from rowlock.store.sessions.handler_transaction import HandlerTransaction
from rowlock.store.types import Claimed, SettleResult
from rowlock.worker.attempts import middleware, reports
from rowlock.worker.attempts.deadline import Deadline
from rowlock.worker.attempts.handler import HandlerSpec, NotReceivedError, decode
from rowlock.worker.attempts.running_job import Fact, RunningJob
from rowlock.worker.attempts.states import CLOSED_STATES, HELD_STATES, LOST_STATES, TRANSITIONS, AttemptState, Trigger
from rowlock.worker.attempts.stray_tasks import current
from rowlock.worker.forks import exit_if_forked
from rowlock.worker.job_hooks import JobHooks
from rowlock.worker.monitoring import outage
from rowlock.worker.resources import WorkerResources
from rowlock.worker.threads import RETRY_S, Work

_state_lock = threading.RLock()
"""Makes transitions atomic. The event loop, the handler's thread and the lease renewer all trigger them."""


class Cause(NamedTuple):
    """The exception that ends a job, kept for the `dead` event."""

    error: BaseException | None = None
    logged: bool = False
    """Whether the log already says that the job is dead."""


NO_CAUSE = Cause()


class Attempt:
    """One run of a handler for one record.

    The numbered sections are the normal path, in order. `states.py` has the states and their transitions.
    All methods run on the worker's event loop, except where they say otherwise. All times are monotonic seconds.
    """

    state = AttemptState.OPEN

    spec: HandlerSpec
    input: Any = None
    task: asyncio.Task[None] | None = None
    begun: float | None = None
    """When the handler started."""
    ended: float | None = None
    end: End | None = None
    """How the handler ended. None while it runs, or if its result is discarded."""
    stop: StopReason | None = None
    """Why the handler was asked to stop."""
    cause = NO_CAUSE
    cancelled = False
    """Whether a cancel request has arrived. That can happen in any state."""
    overran = False
    """Whether the handler outlived its grace period. The timeout is then already reported."""
    steps: AttemptSteps | None = None
    """None until the handler takes its first step."""
    facts: frozenset[Fact] = frozenset()
    """What the handler's steps have reported for its settlement."""

    # The following attributes are for transactional handlers. See `transactional.py`.
    transaction: HandlerTransaction | None = None
    settled: Sequence[Settlement] | None = None
    """The settlements that were committed together with the handler's work."""
    in_doubt = False
    """Whether a commit's outcome is unknown. The next settlement checks whether it took effect."""
    disconnect: BaseException | None = None
    """The error of a lost connection. `TransactionalRun` finds out whether that was an outage."""
    _unreported: tuple[BaseException, End] | None = None
    """A failure to report after the rollback.

    Before the rollback, a failure hook could block on the handler's locks.
    """

    _arguments: tuple[Any, ...]
    _remote: Callable[[Attempt], Awaitable[Any]] | None = None
    _on_stop: Callable[[StopReason | None], None] | None = None
    _is_spared = False
    """Whether the job was cancelled, but its handler wasn't interrupted."""
    _stray: BaseException | None = None
    """SystemExit or KeyboardInterrupt from a task that the handler started."""
    _thread: threading.Thread | None = None
    _context: Context | None = None
    _timer: asyncio.TimerHandle | None = None

    def __init__(self, owner: Owner, record: Claimed, claimed_at: float) -> None:
        self.owner = owner
        self.record = record
        self.id = record.id
        self.token = record.token
        self.series = owner.resources.tally.series(record.queue, record.job, owner.db.name)
        self.lease_s = record.lease_ms / 1000
        # The lease lasts at least until `renewed_at + lease_s`. `claimed_at` is when the claim was sent, and the claim
        # may then have waited for a lock for longer than the lease.
        self.renewed_at = max(claimed_at, record.leased_at)
        timeout_s = record.timeout_ms / 1000
        # One extra lease period allows for a delayed start.
        self.deadline = Deadline(timeout_s, renew_until=self.renewed_at + self.lease_s * 2 + timeout_s)

    @property
    def closed(self) -> bool:
        """Whether the outcome is final."""
        return self.state in CLOSED_STATES

    @property
    def lost(self) -> bool:
        """Whether this attempt has lost its lease or lock."""
        return self.state in LOST_STATES

    def transition(self, trigger: Trigger) -> AttemptState:
        """Apply a trigger, and return the new state. Thread-safe."""
        with _state_lock:
            self.state = TRANSITIONS.get((self.state, trigger), self.state)
            return self.state

    # --- 1. start -------------------------------------------------------------------------------------------

    def load(self, spec: HandlerSpec) -> None:
        """Decode the record's input for this handler. Raises `Refused`."""
        self.spec = spec
        self.input = decode(spec, self.record.payload)

    def bind_arguments(self) -> None:
        """Create the arguments of a handler that runs in this process."""
        is_wanted = self.spec.wants_context or self.owner.resources.middleware
        self._arguments = (self.input, self.context() if is_wanted else None)

    def start_task(self, run: Coroutine[Any, Any, None]) -> None:
        """Start a coroutine that calls `arun`."""
        # Bypass the loop's task factory, which wraps the tasks that handlers start.
        self.task = asyncio.Task(run, loop=self.owner.resources.loop, name=self.spec.name)

    def start_thread(self, run: Work) -> None:
        """Submit `run` to the thread pool, where it calls this attempt's `in_thread`."""
        if not self.owner.resources.threads.submit(run):
            self.postpone()

    # --- 2. run the handler ---------------------------------------------------------------------------------

    async def arun(self, remote: Callable[[Attempt], Awaitable[Any]] | None = None) -> None:
        """Run an async handler in the current task, or use `remote` to run it in another process. Never raises."""
        self._remote = remote
        value: Any = None
        error: BaseException | None = None
        resources = self.owner.resources
        try:
            if self._begin():
                try:
                    current.set(self)
                    if remote is not None:  # the middleware runs in the handler process
                        value = await remote(self)
                    elif resources.middleware:
                        value = await middleware.acall(self._ahandle, resources.middleware, self.context())
                    else:
                        value = await self._ahandle()
                except BaseException as raised:  # noqa: BLE001 - no exception may reach the event loop
                    # An error from a handler process has its own traceback. Drop the local traceback, which shows no
                    # user code.
                    error = raised if remote is None else raised.with_traceback(None)
                self.end = self._outcome(value, error)
        except BaseException:  # noqa: BLE001, S110 - inspecting the result raised, so there is no outcome
            pass
        error = None  # break the reference cycle through the traceback
        if not self.spec.transactional:  # otherwise `TransactionalRun` first commits or rolls back
            self.on_loop()

    def in_thread(self) -> None:
        """Run a sync handler, on its thread. This doesn't raise."""
        value: Any = None
        error: BaseException | None = None
        resources = self.owner.resources
        if not self._begin():
            return
        try:
            current.set(self)
            sockets.user.set(self)
            self._thread = threading.current_thread()
            if resources.middleware:
                value = middleware.call(self._handle, resources.middleware, self.context(), lambda: resources.loop)
            else:
                value = self._handle()
        except BaseException as raised:  # noqa: BLE001 - the thread goes on with the next attempt
            error = raised
        self.end = self._outcome(value, error)
        error = None

    def _handle(self) -> Any:
        return call_handler(self, self.spec.handler, *self._arguments)

    def _ahandle(self) -> Awaitable[Any]:
        return acall_handler(self, self.spec.handler, *self._arguments)

    def _begin(self) -> bool:
        """Start the handler's timeout. Return False if the handler must not run."""
        if self.closed:  # the claim was lost before the handler started
            return False
        if self.cancelled:
            self.end = Cancelled(started=False)
            return False
        if self.owner.resources.draining:  # requeue without using up an attempt
            self.end = Interrupted()
            return False
        self.begun = monotonic()
        self.deadline.start(self.spec.overrun_s)
        return True

    # --- 3. decide the outcome ------------------------------------------------------------------------------

    def _outcome(self, value: Any, error: BaseException | None) -> End | None:
        """Return how the attempt ended, or None if the attempt is already closed or its claim is lost.

        This runs on the handler's own thread or task, and calls the failure hooks there.
        """
        exit_if_forked(self.owner.resources.pid, error)
        now = self.ended = monotonic()
        if not self.is_held():
            return None
        late = self.state is AttemptState.TIMED_OUT or now >= self.deadline.at
        if self.cancelled:
            # If the handler didn't complete the work, the record is cancelled, whatever stopped the handler.
            return Cancelled() if late or self._stray is not None else _completed(value, error) or Cancelled()
        if isinstance(error, NotReceivedError):
            return Interrupted()
        if self.stop is StopReason.SHUTDOWN and error is not None and not is_outcome(error):
            return Interrupted(started=True)
        if late:
            self.transition(Trigger.TIME_OUT)
            if not self.overran:
                timeout = reports.timeout_error(self.record, error, killed=self._remote is not None)
                self.report_failure(timeout, TimedOut())
            return TimedOut(error)
        if self._stray is not None:
            error = self._stray
        if error is None:
            if value is not None and not self.accepts_return_value(value):
                self.report_failure(not_an_outcome(value))
            return Returned(value)
        if not is_outcome(error):  # includes a CancelledError that Rowlock didn't cause
            if self.aborted_by_outage(error) or (self.owner.resources.draining and _child_was_stopped(error)):
                return Interrupted(started=True)
            self.report_failure(error)
        else:
            self.cause = Cause(error)
        return Raised(error)

    # --- 4. settle, and free the slot -----------------------------------------------------------------------

    def on_loop(self) -> None:
        """Settle the outcome unless it is discarded, and free the slot. Called after the handler has ended."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if not self.closed and self.settled is not None:
            self._close_committed(self.settled)
        elif not self.closed and self.end is not None:
            self.close(self.end)
        else:
            if not self.closed:  # another thread detected that the claim was lost
                self.lose()
            if self.begun is not None:
                reports.log_dropped(self.owner.db, self.record, monotonic() - self.begun, lost=self.lost)
        self.end = None
        # The task and the context both refer to this attempt. Break those cycles, because garbage collection took a
        # third of a short handler's time.
        self.task = self._context = None
        self.owner.leave(self)

    def close(self, end: End) -> None:
        """Finalize the outcome, and pass it to the settler."""
        self.transition(Trigger.CLOSE)
        self.owner.end(self, end)

    def _close_committed(self, settlements: Sequence[Settlement]) -> None:
        for part, settlement in zip(self.parts, settlements, strict=True):
            self.owner.settled(part, settlement, SettleResult.SETTLED)
        self.transition(Trigger.CLOSE)

    # --- timeout, cancellation and shutdown -----------------------------------------------------------------

    def on_deadline(self) -> None:
        """Stop the handler if its deadline has passed. It then has a grace period (`overrun_s`) to exit."""
        if not self.deadline.check() or self.closed or self.ended is not None or self.state is AttemptState.TIMED_OUT:
            return
        if not self.is_held():  # the process was suspended, so report a lost lease instead of a timeout
            for part in self.parts:
                part.lose()
        elif self.stop is not StopReason.SHUTDOWN:
            self.transition(Trigger.TIME_OUT)
            self.request_stop(StopReason.DEADLINE)
            self._timer = self.owner.resources.loop.call_later(self.spec.overrun_s, self._on_overrun)

    def _on_overrun(self) -> None:
        """Handle a handler that outlived its grace period. Its slot stays taken until it exits.

        If something follows the attempt, the worker keeps its claim, so that nothing runs beside the handler.
        """
        if self.closed or self.ended is not None:
            return
        self.overran = True
        self._cut_off()
        timeout = reports.timeout_error(self.record, None, killed=self._remote is not None)
        self._report(timeout, TimedOut(), still_runs=True)
        if self._ends_at_once(Cancelled() if self.cancelled else TimedOut()):
            self.stop_waiting()
        else:
            wait_s = MAX_TIMEOUTS * self.deadline.timeout_s
            self.deadline.keep_renewing(wait_s)
            self._timer = self.owner.resources.loop.call_later(wait_s, partial(self.stop_waiting, abandoned=True))
        self.owner.overran(self)

    def _ends_at_once(self, end: End) -> bool:
        """Return whether nothing follows this outcome: no retry, no deferred end, and no batch's callback or parent."""
        is_awaited = Fact.MAY_NOT_END in self.facts or batch_id(headers_of(self.record.headers)) is not None
        return not is_awaited and all(self.owner.is_final(part, end) for part in self.parts)

    def stop_waiting(self, *, abandoned: bool = False) -> None:
        """Settle the attempt if its handler outlived its grace period, and still runs."""
        if self.overran and not self.closed and self.ended is None:
            self.close(Cancelled() if self.cancelled and not abandoned else TimedOut(abandoned=abandoned))

    def request_stop(self, reason: StopReason) -> None:
        """Set the stop reason, and cancel an async handler. Only `LOST` overrides an earlier reason."""
        if self.stop is None or reason is StopReason.LOST:
            self.stop = reason
        was_spared, self._is_spared = self._is_spared, False
        self.show_stop(self.stop)
        if self.task is not None and self.begun is not None and self.ended is None:
            if was_spared and reason is not StopReason.CANCELLED:
                reports.log_interrupted(self.owner.db, self.record, reason)
            self.task.cancel()

    def show_stop(self, reason: StopReason | None) -> None:
        """Set `ctx.stopping` and `ctx.stop_reason`. Thread-safe."""
        if self._context is not None:
            self._context._stop(reason)  # noqa: SLF001
        if (on_stop := self._on_stop) is not None:
            on_stop(reason)

    @intact
    @contextmanager
    def forwarding_stop(self, callback: Callable[[StopReason | None], None]) -> Generator[None]:
        """Pass stop requests to `callback` during the block, for a handler in another process."""
        self._on_stop = callback
        try:
            yield
        finally:
            self._on_stop = None

    @property
    def awaits_cancel(self) -> bool:
        """Whether `cancel` could change anything. A forced cancel can follow one that has spared the handler."""
        return (self._is_spared or not self.cancelled) and not self.closed and self.ended is None

    def cancel(self, *, may_be_undone: bool) -> None:
        """Stop the handler after a cancel request. A handler that is already stopping isn't interrupted again.

        If its work may be undone, it is only asked to stop, because an interrupted call could take effect after that.
        """
        is_saving = not self.cancelled and Fact.MAY_NOT_END in self.facts  # the caller may have read too early
        self.cancelled = True
        if (self.stop is None or self._is_spared) and not self.closed and self.ended is None:
            if may_be_undone or is_saving:
                self.stop, self._is_spared = StopReason.CANCELLED, True
                self.show_stop(self.stop)
            else:
                self.request_stop(StopReason.CANCELLED)
        if self.overran and self._ends_at_once(Cancelled()):
            self.stop_waiting()

    def postpone(self) -> None:
        """Requeue the record after a pause, because the system has no thread or process for its handler.

        The slot stays taken during the pause, which acts as a backoff. Other slots keep working.
        """
        self.end = Interrupted()
        self._timer = self.owner.resources.loop.call_later(RETRY_S, self.on_loop)

    def abandon_unstarted(self) -> None:
        """Requeue the record if its task was cancelled before it started."""
        if self.begun is None and self.task is not None and self.task.done():
            self.end = Interrupted()
            self.on_loop()

    def fail_from_task(self, error: BaseException) -> None:
        """Fail the attempt with an exception, such as `SystemExit`, from a task that the handler started."""
        self._stray = error

    # --- the lease ------------------------------------------------------------------------------------------

    def renewed(self, sent: float) -> None:
        """Record when the last successful lease renewal was sent. Called on the lease renewal thread."""
        self.renewed_at = max(self.renewed_at, sent)

    def extend_renewal(self) -> None:
        """Keep renewing the lease while the settlement waits for a lock. Otherwise the finished job would run again."""
        self.deadline.keep_renewing(self.lease_s)

    def is_held(self) -> bool:
        """Return whether the record still belongs to this attempt. Thread-safe.

        This checks the clock, because the process may have been suspended for longer than the lease.
        """
        if self.spec.leased and monotonic() - self.renewed_at >= self.lease_s and not self.lost:
            self.mark_lost()
        return self.state in HELD_STATES

    def mark_lost(self) -> None:
        """Mark the record as lost, from any thread. A sync handler sees it in its context at once."""
        self.transition(Trigger.LOSE)
        self.show_stop(StopReason.LOST)

    def lose(self) -> None:
        """Cancel the handler because its lease or lock is lost. Its result is discarded."""
        self.owner.resources.loop.call_later(outage.FIRST_TIMEOUT_S, self._cut_off)
        if self.transition(Trigger.LOSE) is AttemptState.COMMITTING_LOST:
            return  # wait for the commit's result
        self.owner.lost(self)
        if not self.closed:
            self.transition(Trigger.CLOSE)
            self.request_stop(StopReason.LOST)

    def _cut_off(self) -> None:
        """Close the handler's connections from Rowlock's pools, because it may be waiting for a silent server."""
        sockets.shut_all(self)
        if self.transaction is not None and (self.spec.leased or self.lost):  # otherwise its connection is the claim
            self.transaction.cut_off()

    # --- for steps ------------------------------------------------------------------------------------------

    def _open_steps(self, context: Context) -> AttemptSteps:
        with _state_lock:  # a handler can take its first steps on several threads
            if self.steps is None:
                handlers: Any = self.owner.hooks.handlers  # None only for queue tables, which refuse steps
                db, origin = self.owner.db, self.task or self._thread
                running = RunningJob(
                    db, self.record, context, handlers, origin, self.join, self.report, self._restart_timeout
                )
                self.steps = self.spec.open_steps(running)
            return self.steps

    def report(self, fact: Fact) -> None:
        """Note a fact about the handler's steps. Attempts and the timeout count from a checkpoint. Thread-safe."""
        if fact is Fact.CHECKPOINT:
            self.record = self.record._replace(attempt=1)
            self._restart_timeout()
        else:
            with _state_lock:
                self.facts |= {fact}

    def with_facts(self, settlement: Settlement) -> Settlement:
        """Return the settlement with what the store needs to know, if the job may not end."""
        return msgspec.structs.replace(
            settlement,
            step_failed=Fact.STEP_FAILED in self.facts,
            # A handler can return early because of a cancel, even before its first step.
            yields_to_cancel=self.cancelled or Fact.MAY_NOT_END in self.facts,
            abandoned=self.begun is not None and self.ended is None,
        )

    def _restart_timeout(self) -> None:
        if self.state is AttemptState.OPEN and self.deadline.left_s > 0:  # a late step doesn't undo the timeout
            self.deadline.extend()
            if (context := self._context) is not None:
                deadline = self.owner.db.clock.host_now() + timedelta(seconds=self.deadline.timeout_s)
                context._restart(self.record.attempt, deadline)  # noqa: SLF001

    # --- for a transactional handler ------------------------------------------------------------------------

    def join(self, transaction: HandlerTransaction | None) -> None:
        """Give the handler its transaction: before it starts, or for one step. None ends that."""
        self.transaction = transaction
        if self._context is not None:
            self._context._join(transaction)  # noqa: SLF001

    def aborted_by_outage(self, error: BaseException) -> bool:
        """Return whether an outage aborted the handler's transaction. If so, the attempt isn't counted."""
        if self.transaction is None or not self.transaction.aborted_by_outage(error):
            return False
        if self.transaction.is_disconnected and not self.in_doubt:
            self.disconnect = error
        else:
            reports.log_undone(self.owner.db, self.record, error)
        return True

    def begin_commit(self) -> bool:
        """Enter the COMMITTING state. Return False if the claim is already lost."""
        return self.transition(Trigger.BEGIN_COMMIT) is AttemptState.COMMITTING

    def commit(self, settlements: Sequence[Settlement]) -> None:
        """Commit the handler's transaction, which has written these settlements."""
        assert self.transaction is not None
        self.in_doubt = True
        self.transaction.commit()
        self.in_doubt = False
        self.settled = settlements

    def abort_commit(self, end: End | None) -> None:
        """Replace the outcome with `end`, because the commit failed or wasn't tried."""
        self.end = end
        self.transition(Trigger.ABORT_COMMIT)

    def undone(self) -> None:
        """Drop the outcome, because the record is lost and the handler's work was rolled back."""
        self.abort_commit(None)

    # --- overridden for batch handlers ------------------------------------------------------------------------

    @staticmethod
    def combine(parts: Sequence[Attempt]) -> Attempt:
        """Return the attempt that runs the handler for these records. Only a batch handler has more than one."""
        return parts[0]

    @property
    def parts(self) -> Sequence[Attempt]:
        """One attempt per record: only `self`, or the members of a batch."""
        return (self,)

    def accepts_return_value(self, value: Any) -> bool:
        """Whether a handler may return this value."""
        return is_outcome(value)

    def ends(self, end: End) -> list[End]:
        """Return the outcome of each of `parts`."""
        return [end]

    # --- for the handler and the hooks ------------------------------------------------------------------------

    @property
    def database(self) -> str:
        """The name of the record's database."""
        return self.owner.db.name

    def context(self) -> Context:
        """Return the handler's context, creating it on first use."""
        if self._context is None:
            record, db = self.record, self.owner.db
            now, run_at = db.clock.host_now(), record.run_at
            if not (isinstance(run_at, datetime) and run_at.tzinfo is UTC):  # convert the driver's raw value
                run_at = db.dialect.from_db(run_at)
            left_s = self.deadline.timeout_s if db.clock.bound else self.deadline.left_s
            # The test kit runs process jobs on threads. `ctx.state` must be unavailable there too.
            self._context = (ProcessContext if self.spec.in_process else Context)(
                id=record.id,
                job=self.spec.name,
                key=record.key,
                attempt=record.attempt,
                attempt_id=record.token,
                max_attempts=record.max_attempts,
                deadline=now + timedelta(seconds=left_s),
                queue=record.queue,
                run_at=run_at or now,
                headers=record.headers,
                state=self.owner.resources.state,
                database=db.name,
                schema=db.tenant,
            )
            self._context._set_arguments(self.spec.arguments_of(self.input))  # noqa: SLF001
            buffer = self.owner.hooks.attachments
            on_attach = None if buffer is None else partial(buffer.add, self.id, self.token)
            self._context._connect(on_attach, self.is_held)  # noqa: SLF001
            self._context._allow_steps(self._open_steps)  # noqa: SLF001
            if self.transaction is not None:
                self.join(self.transaction)
            if self.stop is not None or self.owner.resources.draining:
                self.show_stop(self.stop)
        return self._context

    # --- failures -----------------------------------------------------------------------------------------------

    def report_failure(self, error: BaseException, end: TimedOut | None = None) -> None:
        """Log the failure, then call the `on_failure` hooks with the live exception.

        The level is ERROR if the job is now dead, otherwise WARNING. For a transactional handler, this is deferred to
        `report_undone`.
        """
        failure = error, Raised(error) if end is None else end
        if self.transaction is None:
            self._report(*failure)
        else:
            self._unreported = failure

    def report_undone(self) -> None:
        """Report a deferred failure, if any, after the handler's transaction has ended."""
        if (failure := self._unreported) is not None:
            self._unreported = None
            self._report(*failure)

    def _report(self, error: BaseException, end: End, *, still_runs: bool = False) -> None:
        for part in self.parts:
            if not self.cancelled and self.owner.is_final(part, end):
                # The rows of a batch are logged when they are settled, and so is a job that may not end.
                part.cause = Cause(error, logged=part is self and Fact.MAY_NOT_END not in self.facts)
        reports.log_failed(self.owner.db, self.record, error, dead=self.cause.logged, still_runs=still_runs)
        reports.call_failure_hooks(self.owner.db, self.owner.resources, error, self.context)


class Owner(Protocol):
    """The part of a queue's `Slots` that an attempt uses."""

    @property
    def db(self) -> Database:
        """The database that the record is in."""
        ...

    @property
    def resources(self) -> WorkerResources:
        """The worker's loop, threads, hooks and events."""
        ...

    @property
    def hooks(self) -> JobHooks:
        """The callbacks that features have registered."""
        ...

    def settlement(self, attempt: Attempt, end: End) -> Settlement:
        """Return the settlement for an attempt that ended with `end`."""
        ...

    def is_final(self, attempt: Attempt, end: End) -> bool:
        """Return whether the outcome `end` would end the record, without a retry."""
        ...

    def end(self, attempt: Attempt, end: End) -> None:
        """Write the outcome to the database. The attempt calls this once, as soon as the outcome is final."""
        ...

    def settled(self, attempt: Attempt, settlement: Settlement, result: SettleResult) -> None:
        """Handle the result of writing a settlement."""
        ...

    def lost(self, attempt: Attempt) -> None:
        """Stop tracking a record whose claim was lost. Another worker may now run the record."""
        ...

    def overran(self, attempt: Attempt) -> None:
        """Count a handler that outlived its grace period."""
        ...

    def leave(self, attempt: Attempt) -> None:
        """Free the slot. The handler has ended, or will never start."""
        ...


def _child_was_stopped(error: BaseException) -> bool:
    """Return whether a shutdown signal ended the handler's subprocess. systemd and Ctrl+C signal every process."""
    if isinstance(error, CalledProcessError):  # shells and the JVM report a signal as 128 + its number
        return any(error.returncode in (-number, 128 + number) for number in (signal.SIGTERM, signal.SIGINT))
    return isinstance(error, BrokenExecutor)


def _completed(value: Any, error: BaseException | None) -> End | None:
    """Return the handler's outcome if that outcome finishes the job (done, dropped or dead), else None."""
    outcome = value if error is None else error
    if outcome is None:
        return Returned(None)
    if not isinstance(outcome, Ack | Drop | Dead):
        return None
    return Returned(outcome) if error is None else Raised(error)
