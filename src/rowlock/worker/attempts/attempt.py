"""One attempt: what happens to a record between its claim and its settlement."""

from __future__ import annotations

import asyncio
import logging
import signal
import threading
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import BrokenExecutor
from datetime import UTC, datetime, timedelta
from functools import partial
from subprocess import CalledProcessError
from typing import TYPE_CHECKING, Any, Protocol

from rowlock.model.context import Context, ProcessContext, StopReason
from rowlock.model.outcomes import Ack, Dead, Drop
from rowlock.model.settlement import (
    Cancelled,
    End,
    GivenBack,
    Raised,
    Returned,
    TimedOut,
    is_outcome,
    not_an_outcome,
)
from rowlock.store.driver_errors import unavailable
from rowlock.store.sessions.protocols import NO_CAP
from rowlock.store.types import SettleResult
from rowlock.worker.attempts import middleware
from rowlock.worker.attempts.deadlines import CLOSE_S
from rowlock.worker.attempts.stray_tasks import current
from rowlock.worker.clock import monotonic
from rowlock.worker.forks import exit_if_forked
from rowlock.worker.monitoring import outage
from rowlock.worker.monitoring.error_log import log, log_failure
from rowlock.worker.threads import RETRY_S

if TYPE_CHECKING:
    from rowlock.model.settlement import Settlement
    from rowlock.store.database import Database
    from rowlock.store.sessions.handler_transaction import HandlerTransaction
    from rowlock.store.types import Claimed
    from rowlock.worker.attempts.deadlines import DeadlineTimer
    from rowlock.worker.attempts.handler import HandlerSpec
    from rowlock.worker.job_hooks import JobHooks
    from rowlock.worker.resources import WorkerResources

_gate = threading.Lock()
"""Decides which came first: the loss of a record, or the settlement in its handler's own transaction."""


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
    def alarm(self) -> DeadlineTimer:
        """The timer of all deadlines."""
        ...

    @property
    def hooks(self) -> JobHooks:
        """What features have registered."""
        ...

    def settlement(self, attempt: Attempt, end: End) -> Settlement:
        """Return what the attempt's end means for its record."""
        ...

    def is_final(self, attempt: Attempt, end: End) -> bool:
        """Return whether the record would be dead after this end."""
        ...

    def end(self, attempt: Attempt, end: End) -> None:
        """Write the outcome to the database. The attempt calls this once, as soon as the outcome is fixed."""
        ...

    def settled(self, attempt: Attempt, settlement: Settlement, verdict: SettleResult) -> None:
        """Take the database's answer to a settlement."""
        ...

    def lost(self, attempt: Attempt) -> None:
        """Give up the record. The attempt has lost it, and another worker may run it now."""
        ...

    def overran(self, attempt: Attempt) -> None:
        """Count a handler that still runs, although its attempt was settled."""
        ...

    def leave(self, attempt: Attempt) -> None:
        """Free the slot. The handler has ended, or will never start."""
        ...


class Attempt:
    """One run of a handler for one record.

    All methods run on the worker's event loop, except where they say otherwise.
    """

    plan: HandlerSpec
    input: Any
    arguments: tuple[Any, ...]

    task: asyncio.Task[None] | None = None
    begun: float | None = None
    """When the handler started (monotonic, like all times here)."""
    ended: float | None = None
    deadline = 0.0
    watched = False
    """Whether the deadline is still to come."""
    end: End | None = None
    """How the handler ended. None while it runs, and if its end doesn't count."""

    closed = False
    """The outcome is fixed: it was handed over to be written, or the record is lost."""
    left = False
    """The handler has ended, and its slot is free."""
    lost = False
    cancelled = False
    """Somebody asked to cancel the record, and this attempt knows it."""
    timed_out = False
    overran = False
    stop: StopReason | None = None
    cause: BaseException | None = None
    """The exception that ends the job, kept for the `dead` event."""
    death_logged = False
    stray: BaseException | None = None
    """SystemExit or KeyboardInterrupt from a task that the handler started."""

    # These belong to a transactional handler. See `transactional.py`.
    transaction: HandlerTransaction | None = None
    settled: Sequence[Settlement] | None = None
    """The settlements that were committed together with the handler's work."""
    settling = False
    """The handler's transaction is being committed, and decides whether the record is still held."""
    unsure = False
    """A commit got no answer. The next settlement finds out whether it took effect."""
    unreported: BaseException | None = None
    """Why it failed, until its work is undone. Before that, a hook that writes could wait for the handler's locks."""

    call: Callable[[Attempt], Awaitable[Any]] | None = None
    """Runs the handler in another process. If this is None, it runs here."""
    on_stop: Callable[[StopReason | None], None] | None = None
    """Called when the handler should stop, if it is in another process. From any thread."""

    _context: Context | None = None
    _timer: asyncio.TimerHandle | None = None

    def __init__(self, owner: Owner, record: Claimed, claimed_at: float) -> None:
        self.owner = owner
        self.record = record
        self.id = record.id
        self.token = record.token
        self.series = owner.resources.tally.series(record.queue, record.job)
        self.lease_s = record.lease_ms / 1000
        # The claim was sent then, so the lease lasts at least until `renewed_at + lease_s`.
        self.renewed_at = claimed_at
        # The lease is renewed until then at most. A handler that hasn't started yet gets one lease more.
        self.limit = claimed_at + self.lease_s * 2 + record.timeout_ms / 1000

    # --- running ------------------------------------------------------------------------------------------

    async def arun(self) -> None:
        """Run an async handler, as its task. This doesn't raise."""
        value: Any = None
        error: BaseException | None = None
        resources = self.owner.resources
        try:
            if self._begin():
                self.watched = True
                if self.deadline < self.owner.alarm.at:
                    self.owner.alarm.set(self.deadline)
                try:
                    current.set(self)
                    if self.call is not None:  # the middleware runs in that process, too
                        value = await self.call(self)
                    elif resources.middleware:
                        value = await middleware.acall(self._handle, resources.middleware, self.context())
                    else:
                        value = await self._handle()
                except BaseException as raised:  # noqa: BLE001 - none of them may reach the event loop
                    # What a process has sent says where it happened, and the way from there is none of the user's code.
                    error = raised if self.call is None else raised.with_traceback(None)
                self.end = self._outcome(value, error)
        except BaseException:  # noqa: BLE001, S110 - a value that can't even be looked at: the attempt has no outcome
            pass
        error = None  # its traceback has this frame: no cycle
        if self.transaction is None:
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
            if resources.middleware:
                value = middleware.call(self._handle, resources.middleware, self.context(), lambda: resources.loop)
            else:
                value = self._handle()
        except BaseException as raised:  # noqa: BLE001 - the thread goes on with the next attempt
            error = raised
        self.end = self._outcome(value, error)
        error = None

    def _handle(self) -> Any:
        return self.plan.handler(*self.arguments)

    def _begin(self) -> bool:
        """Start the clock of the handler. Return False if the handler must not start any more."""
        if self.closed:  # the record was lost while the attempt waited for its first step
            return False
        if self.cancelled:
            self.end = Cancelled(started=False)
            return False
        if self.owner.resources.draining:  # the record goes back, and no attempt is spent
            self.end = GivenBack()
            return False
        begun = monotonic()
        self.deadline = begun + self.record.timeout_ms / 1000
        self.limit = self.deadline + self.plan.overrun_s
        self.begun = begun  # last: from then on the loop takes the deadline for the handler's own
        return True

    def _outcome(self, value: Any, error: BaseException | None) -> End | None:
        """Return how the attempt ended. None if the outcome was fixed before, or the record is lost.

        This runs on the handler's own thread or task, and calls the failure hooks there.
        """
        exit_if_forked(self.owner.resources.pid, error)
        now = self.ended = monotonic()
        if not self.is_held():
            return None
        late = self.timed_out or now >= self.deadline
        if self.cancelled:
            # If the handler didn't complete the work, the record is cancelled, whatever stopped the handler.
            return Cancelled() if late or self.stray is not None else _completed(value, error) or Cancelled()
        if self.stop is StopReason.SHUTDOWN and error is not None and not is_outcome(error):
            return GivenBack(started=True)
        if late:
            self.timed_out = True
            self.report_failure(self._timeout_error(error))
            return TimedOut(error)
        if self.stray is not None:
            error = self.stray
        if error is None:
            if value is not None and not self.understands(value):
                self.report_failure(not_an_outcome(value))
            return Returned(value)
        if not is_outcome(error):  # also a CancelledError that Rowlock hasn't sent
            if self.broke_off(error) or (self.owner.resources.draining and _child_was_stopped(error)):
                return GivenBack(started=True)
            self.report_failure(error)
        else:
            self.cause = error
        return Raised(error)

    def on_loop(self) -> None:
        """Hand over the outcome, if it still counts, and free the slot. The handler has ended."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if not self.closed:
            if self.settled is not None:
                for part, settlement in zip(self.parts, self.settled, strict=True):
                    part.ended = self.ended
                    part.owner.settled(part, settlement, SettleResult.SETTLED)
                self.closed = True
            elif self.end is not None:
                self.close(self.end)
            else:  # the thread that renews leases found out first
                self.lose()
                self._report_dropped()
        else:
            self._report_dropped()
        self.end = None
        # The task's context leads back here (`current`). Without this cycle, everything is freed now and not by the
        # garbage collector, which took a third of a short handler's time. The handler's context leads here, too.
        self.task = self._context = None
        self.leave()

    def close(self, end: End) -> None:
        """Fix the outcome."""
        self.closed = True
        self.owner.end(self, end)

    def leave(self) -> None:
        """Free the slot, once."""
        if not self.left:
            self.left = True
            self.owner.leave(self)

    # --- being stopped ------------------------------------------------------------------------------------

    def on_deadline(self) -> None:
        """Fix the outcome as timed out, and stop the handler. It has its overrun to end."""
        if self.closed or self.ended is not None or self.timed_out:  # it ended in time, and the loop doesn't know yet
            self.watched = False
            return
        if self.begun is None:  # it still waits for a thread, and its time begins then
            self.deadline = monotonic() + self.record.timeout_ms / 1000
            return
        if not self.is_held():  # the process stood still: say that, and not that the handler took too long
            self.watched = False
            for part in self.parts:
                part.lose()
            return
        if self.deadline > monotonic() + CLOSE_S:  # a thread started it at this moment
            return
        self.watched = False
        if self.stop is StopReason.SHUTDOWN:
            return  # it was cancelled for that already
        self.timed_out = True
        self.ask_to_stop(StopReason.DEADLINE)
        self._timer = self.owner.resources.loop.call_later(self.plan.overrun_s, self._on_overrun)

    def _on_overrun(self) -> None:
        """Settle now, while the lease is held. The slot stays taken until the handler ends."""
        if self.closed or self.ended is not None:
            return
        self.overran = True
        self.report_failure(self._timeout_error(), still_runs=True)
        self.close(Cancelled() if self.cancelled else TimedOut())
        self.owner.overran(self)

    def ask_to_stop(self, reason: StopReason) -> None:
        """Tell the handler why, then cancel it if it is async. The first reason stays, unless the record is lost."""
        if self.stop is None or reason is StopReason.LOST:
            self.stop = reason
        self.show_stop(self.stop)
        if self.task is not None and self.begun is not None and self.ended is None:
            self.task.cancel()

    def show_stop(self, reason: StopReason | None) -> None:
        """Show in the handler's context that it should stop. From any thread."""
        if self._context is not None:
            self._context._stop(reason)  # noqa: SLF001
        if (on_stop := self.on_stop) is not None:
            on_stop(reason)

    def cancel(self) -> None:
        """Stop the handler because somebody cancelled the record. One that was stopped already can clean up."""
        self.cancelled = True
        if self.stop is None and not self.closed and self.ended is None:
            self.ask_to_stop(StopReason.CANCELLED)

    def is_held(self) -> bool:
        """Return whether the record still belongs to this attempt. From any thread.

        This looks at the clock, because the process may have stood still for longer than the lease.
        """
        if self.plan.leased and not self.lost and monotonic() - self.renewed_at >= self.lease_s:
            self.say_lost_early()
        return not (self.closed or self.lost)

    def say_lost_early(self) -> None:
        """Mark the record as lost, from another thread. A sync handler sees it in its context at once."""
        self.lost = True
        self.show_stop(StopReason.LOST)

    def lose(self) -> None:
        """Cancel the handler because the record is lost. Nothing that it does afterwards counts."""
        with _gate:
            self.lost = True
            if self.settling:  # the answer to its own transaction counts, if there is one
                if self.transaction is not None:
                    self.owner.resources.loop.call_later(outage.FIRST_PATIENCE_S, self.transaction.cut_off)
                return
        self.owner.lost(self)
        if not self.closed:
            self.closed = True
            self.ask_to_stop(StopReason.LOST)

    def postpone(self) -> None:
        """Requeue the record after a pause, because the system has no thread or process for its handler.

        The slot stays taken meanwhile. So it backs off, while slots that have a thread go on.
        """
        self.end = GivenBack()
        self._timer = self.owner.resources.loop.call_later(RETRY_S, self.on_loop)

    def abandon_unstarted(self) -> None:
        """Give the record back if somebody cancelled the task before its first step."""
        if not self.left and self.begun is None and self.task is not None and self.task.done():
            self.end = GivenBack()
            self.on_loop()

    def blame(self, error: BaseException) -> None:
        """Let the attempt fail with what one of the handler's tasks raised. It would have ended the event loop."""
        self.stray = error

    # --- for a transactional handler ------------------------------------------------------------------------

    def join(self, transaction: HandlerTransaction) -> None:
        """Give the handler its transaction, before it starts."""
        self.transaction = transaction
        if self._context is not None:
            self._context._join(transaction)  # noqa: SLF001

    def broke_off(self, error: BaseException) -> bool:
        """Return whether the database ended the transaction, not the handler. If so, this attempt doesn't count."""
        if self.transaction is None or not self.transaction.broke_off(error):
            return False
        log.warning(
            "job %s (%r): attempt %d was undone, and isn't counted: %s",
            self.record.id, self.record.job, self.record.attempt, unavailable(self.owner.db, error),
        )  # fmt: skip
        return True

    def begin_settling(self) -> bool:
        """From now on, let the commit decide whether the record is still held. Return False if it is lost already."""
        with _gate:
            self.settling = not (self.closed or self.lost)
            return self.settling

    def stop_settling(self) -> None:
        """Go on without the commit, which failed or wasn't tried."""
        self.settling = False

    def undone(self) -> None:
        """Drop the outcome, because the record is lost and the handler's work was rolled back."""
        self.end = None
        self.stop_settling()

    # --- what is different in a batch -------------------------------------------------------------------------

    @property
    def parts(self) -> Sequence[Attempt]:
        """The attempts of single records that end with this one: itself, or those of a batch."""
        return (self,)

    def understands(self, value: Any) -> bool:
        """Whether a handler may return this value."""
        return is_outcome(value)

    def ends(self, end: End) -> list[End]:
        """Return what `end` means for each part."""
        return [end]

    # --- for the handler and the hooks ------------------------------------------------------------------------

    def context(self) -> Context:
        """Return the handler's context. It is made when somebody needs it."""
        if self._context is None:
            record, db = self.record, self.owner.db
            now, run_at = db.clock.host_now(), record.run_at
            if not (isinstance(run_at, datetime) and run_at.tzinfo is UTC):  # as the driver returned it
                run_at = db.dialect.from_db(run_at)
            left_s = record.timeout_ms / 1000 if self.begun is None or db.clock.bound else self.deadline - monotonic()
            # The test kit runs process jobs on threads, and they must miss `ctx.state` there, too.
            self._context = (ProcessContext if self.plan.in_process else Context)(
                id=record.id,
                job=self.plan.name,
                key=record.key,
                attempt=record.attempt,
                max_attempts=record.max_attempts,
                deadline=now + timedelta(seconds=left_s),
                queue=record.queue,
                run_at=run_at or now,
                headers=record.headers,
                state=self.owner.resources.state,
                database=db.name,
            )
            self._context._is_held = self.is_held  # noqa: SLF001
            if (buffer := self.owner.hooks.attachments) is not None:
                self._context._on_attach = partial(buffer.add, self.id, self.token)  # noqa: SLF001
            if self.transaction is not None:
                self.join(self.transaction)
            if self.stop is not None or self.owner.resources.draining:
                self.show_stop(self.stop)
        return self._context

    # --- log lines ----------------------------------------------------------------------------------------------

    def report_failure(self, error: BaseException, *, still_runs: bool = False) -> None:
        """Log the failure, then call the `on_failure` hooks with the live exception.

        It is an error if the job dies of it, else a warning. If the handler has a transaction, this
        happens after its end, in `report_undone`.
        """
        if self.transaction is not None and not still_runs:
            self.unreported = error
        else:
            self._report(error, still_runs=still_runs)

    def report_undone(self) -> None:
        """Report why the attempt failed, if it did. Its transaction has ended."""
        if (error := self.unreported) is not None:
            self.unreported = None
            self._report(error)

    def _report(self, error: BaseException, *, still_runs: bool = False) -> None:
        record, resources = self.record, self.owner.resources
        most = "" if record.max_attempts == NO_CAP else f" of {record.max_attempts}"
        end = TimedOut() if self.timed_out else Raised(error)
        for part in self.parts:
            if not self.cancelled and self.owner.is_final(part, end):
                part.cause = error
        last = self.death_logged = self.cause is not None  # the rows of a batch get a line each when they are settled
        state = {"rowlock_state": "dead"} if last else {}
        log_failure(
            error, "job %s (%r): attempt %d%s failed%s%s",
            record.id, record.job, record.attempt, most, ", and its handler still runs" if still_runs else "",
            "; the job is dead" if last else "",
            level=logging.ERROR if last else logging.WARNING,
            extra={"rowlock_job": record.job, "rowlock_job_id": record.id, **state},
        )  # fmt: skip
        for hook in resources.failure:
            try:
                hook(error, self.context())
            except BaseException as raised:  # noqa: BLE001 - the attempt has failed already
                resources.events.complain(hook, raised, "on_failure hook")

    def _timeout_error(self, stopped: BaseException | None = None) -> TimeoutError:
        killed = "" if self.call is None else ", so its process was killed"
        error = TimeoutError(
            f"the handler of job {self.record.job!r} did not end within {self.record.timeout_ms} ms{killed}"
        )
        if self.call is None:
            error.__cause__ = stopped  # its traceback shows where the handler was
        return error

    def _report_dropped(self) -> None:
        if self.begun is None or self.left:
            return
        record = self.record
        why = "another worker can have the job" if self.lost else "it had been settled as timed out"
        log.warning(
            "job %s (%r): the handler of attempt %d ended after %.1f s; its result is dropped, since %s",
            record.id, record.job, record.attempt, monotonic() - self.begun, why,
        )  # fmt: skip


def _child_was_stopped(error: BaseException) -> bool:
    """Return whether a shutdown signal ended the handler's subprocess. systemd and Ctrl+C signal every process."""
    if isinstance(error, CalledProcessError):  # shells and the JVM report a signal as 128 + its number
        return any(error.returncode in (-number, 128 + number) for number in (signal.SIGTERM, signal.SIGINT))
    return isinstance(error, BrokenExecutor)


def _completed(value: Any, error: BaseException | None) -> End | None:
    """Return the handler's end if it is final (done, dropped or dead), else None."""
    said = value if error is None else error
    if said is None:
        return Returned(None)
    if not isinstance(said, Ack | Drop | Dead):
        return None
    return Returned(said) if error is None else Raised(error)
