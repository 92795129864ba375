"""Decide whether a step may do new work, or the attempt must end first."""

from rowlock.errors import SafeError
from rowlock.features.steps.attempt.exits import Exit, Leave, run_again
from rowlock.features.steps.attempt.failures import Failure, Failures
from rowlock.features.steps.attempt.journal import Journal
from rowlock.features.steps.attempt.order import Order
from rowlock.features.steps.rows import CALLS, Checkpoint, StepKind, StepStatus, key_of
from rowlock.features.steps.writes import Writes
from rowlock.model.attempts.outcomes import Retry
from rowlock.model.attempts.stop import StopReason
from rowlock.store.connections.operation import RunOn, perform
from rowlock.store.jobs import expiry
from rowlock.worker.attempts.running_job import RunningJob

MAX_BEGUN = 20
"""How many of the parallel calls after a patch are noted before they begin."""
_AVOID_CANCELLATION = (
    "A later attempt gets saved results at once, so it can cancel a task too early. If the handler cancels a "
    "background task, take no steps in that task. If it goes on after a failure in a TaskGroup, use ctx.agather. Make "
    "that change for new jobs, under ctx.patched."
)


class Gate:
    """The check before each step's work."""

    def __init__(
        self, running: RunningJob, exit: Exit, journal: Journal, failures: Failures, order: Order, writes: Writes
    ) -> None:
        self._running = running
        self._exit = exit
        self._journal = journal
        self._failures = failures
        self._order = order
        self._writes = writes
        self.has_deadline = running.record.has_deadline
        """Whether each new step has to check the deadline of `ctx.cancel_after`."""
        self.has_cancelled = False
        """Whether the handler has cancelled a step."""

    def find(self, name: str, kind: StepKind, caught: list[Failure] | None = None) -> Checkpoint | None:
        """Return the saved step with this name. If work remains for it, check first that the attempt may go on.

        `caught` has the failures that the handler could have seen when it took the step, by default all so far.
        """
        caught = list(self._failures.unsaved) if caught is None else caught
        self._journal.load()
        saved = self._journal.peek(name, kind)
        if saved is None or not saved.is_over:
            self.go_on(name, kind, caught)
        return saved

    def go_on(self, name: str, kind: StepKind, caught: list[Failure]) -> None:
        """Check that the attempt may do a step's work, and save the failures that the handler has gone past."""
        self._running.context.raise_if_lost()
        self._writes.save()
        may_stop = kind is not StepKind.COMPENSATION  # a cancel needs it, to undo the step before it
        if (may_stop and self._accept_stop()) or (self._exit.rewind and key_of(name, kind) not in self._order.led_by):
            self._order.note_next(name, kind)
            self._exit.leave(self._exit.rewind or run_again())
        if self._exit.mismatch is not None:  # a parallel step has just found it
            raise Leave
        self._order.check_order(name, kind)
        self._order.note_next(name, kind)
        if kind is not StepKind.PATCH:
            self._order.note_new_work()
        self._failures.save_caught(caught)
        if may_stop and self.has_deadline:
            self._leave_if_overdue()
        # Crash suspects run one at a time. Without leaving, long jobs would also resume one at a time.
        if may_stop and (self._accept_stop() or (self._journal.has_checkpoint and self._journal.record.suspect)):
            self._exit.leave(run_again())
        # After a crash in this call, only the note tells code without the patch from code without its condition.
        if (
            kind in CALLS
            and self._order.follows_patch(key_of(name, kind))
            and len(self._journal.notes.begun) <= MAX_BEGUN
        ):
            self._journal.notes.save_begun()

    def _accept_stop(self) -> bool:
        """Return whether the handler has been asked to stop. If so, the caller must leave.

        After a timeout, leaving uses no attempt if a step was saved. Otherwise it must, or the job would never end.
        """
        backend = self._running.backend
        if not backend.must_stop():
            return False
        backend.shows_reason = True
        if backend.stop.reason is StopReason.TIMEOUT and not self._journal.has_checkpoint:
            backend.has_stopped = True
        return True

    def _leave_if_overdue(self) -> None:
        is_overdue = perform(lambda conn: expiry.is_overdue(conn, self._journal.db, self._journal.record.id), RunOn.OWN)
        if is_overdue:
            self._exit.leave(run_again())  # no claim takes the job again, and the expirer ends it

    def cancel(self, name: str, kind: StepKind) -> bool:
        """Note that the handler has cancelled a step. Return False if that came while it was read or saved."""
        self.has_cancelled = True
        saved = self._journal.get(key_of(name, kind))
        if saved is None and kind in CALLS:
            self._failures.unsaved.append(Failure(None, self._order.new(name, kind, StepStatus.CANCELLED)))
            return True
        if saved is not None and saved.status is StepStatus.CANCELLED:
            self._running.restart_timeout()  # as its checkpoint did, or the handler's timeouts would add up
            return True
        self._exit.rewind = run_again() if self._journal.has_checkpoint else Retry()
        self._exit.rewind_error = SafeError(f"Step {name!r} was cancelled while it was read. {_AVOID_CANCELLATION}")
        return False
