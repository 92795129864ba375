"""Check that a handler comes back to the steps that its earlier attempts have saved."""

from rowlock.errors import StepError
from rowlock.features.steps.attempt.arguments import Arguments
from rowlock.features.steps.attempt.exits import Check, Exit, run_again
from rowlock.features.steps.attempt.failures import USE_AGATHER, Failures
from rowlock.features.steps.attempt.journal import USE_PATCHED, Journal
from rowlock.features.steps.attempt.missed import Missed
from rowlock.features.steps.attempt.tasks import Tasks, below_agather
from rowlock.features.steps.attempt.turns import Turns, current_task
from rowlock.features.steps.rows import CALLS, WAITS, Begun, Checkpoint, Key, Parallel, StepKind, StepStatus, key_of
from rowlock.model.attempts.stop import StopLevel, StopReason
from rowlock.model.messages.error_text import error_class
from rowlock.model.messages.log import job_label, log
from rowlock.worker.attempts.running_job import RunningJob


class Order:
    """Where the handler is, and where its earlier attempts were."""

    def __init__(
        self,
        running: RunningJob,
        journal: Journal,
        exit: Exit,
        failures: Failures,
        turns: Turns,
        tasks: Tasks,
        arguments: Arguments,
    ) -> None:
        self._running = running
        self._journal = journal
        self._exit = exit
        self._failures = failures
        self._turns = turns
        self._tasks = tasks
        self._arguments = arguments
        self.visited: set[Key] = set()
        """The steps that the handler has come to."""
        self.in_order: set[Key] = set()
        """The steps reached in the handler's own task or thread. Only their order is the same in each attempt."""
        self._in_branches: set[Key] = set()
        """The steps that the handler's own task awaits through `ctx.agather`."""
        self._below_agather: set[Key] = set()
        """Those, and the steps of any task that a branch has started."""
        self._missed = Missed(journal, exit, tasks, self.visited)
        self._first_race: int | None = None
        """The number of the first step that has run beside another, outside of `ctx.agather`."""
        self._has_plain_steps = True
        """Whether an earlier attempt may have saved a step of a plain task."""
        self._steps_since_patch: int | None = None
        """How many steps the handler's own task has come to since a patch that the job has taken."""
        self.led_by: dict[Key, BaseException] = {}
        """The ordinary errors that have led the handler to a step, as through `finally`."""
        self._reached: list[Checkpoint] = []
        """Where earlier attempts were: their last wait, and the newest step of the handler's own task."""
        self._newest: Checkpoint | None = None
        """The newest saved step, until this attempt does new work."""
        self._begun = 0
        journal.on_first_load = self._note_earlier

    def visit(self, key: Key, *, is_own_task: bool) -> None:
        """Note that the handler has come to a step."""
        self.visited.add(key)
        if is_own_task:
            self.in_order.add(key)
            if self._steps_since_patch is not None and key[1] is not StepKind.PATCH:
                self._steps_since_patch += 1
            if self._has_plain_steps:
                self._tasks.look_around()
        elif current_task() in self._tasks.branches:
            self._in_branches.add(key)
            self._below_agather.add(key)
        elif below_agather.get():
            self._below_agather.add(key)

    def note_new_work(self) -> None:
        """Note that this attempt has got past the saved steps."""
        self._newest = None

    def note_taken_patch(self) -> None:
        """Note that `ctx.patched` returns True."""
        self._steps_since_patch = 0

    def note_next(self, name: str, kind: StepKind) -> None:
        """Note the call that comes next, so that a later attempt can tell if it doesn't come to it."""
        digests = self._arguments.column_of(key_of(name, kind))
        if kind in CALLS and (digests is not None or self._steps_since_patch is not None):
            self._journal.notes.note_begun(name, Begun(self._begun + 1, digests))

    def follows_patch(self, key: Key) -> bool:
        """Return whether this step is the first after a patch that the job has taken, or one of several such."""
        return self._steps_since_patch == (1 if key in self.in_order else 0)

    def follows_race(self, key: Key) -> bool:
        """Return whether the handler awaits this step after parallel steps outside of `ctx.agather`."""
        if self._first_race is None or not (key in self.in_order or key in self._in_branches):
            return False
        return (saved := self._journal.get(key)) is None or saved.number > self._first_race

    def missing_patch(self, error: StepError) -> str | None:
        """Return the name of a patch that the code lacks, if that can be the cause of this error."""
        check = self._exit.stopped_by
        if error is self._exit.mismatch and check in {None, Check.PATCH}:  # the handler is off its earlier way
            return self._missed.patch()
        # Otherwise it may still be on its way to a later patch.
        numbers = {key_of(name, StepKind.STEP): it.number for name, it in list(self._journal.notes.begun.items())}
        numbers |= {it.key: it.number for it in self._journal.all}
        reached = max([0, *(number for key, number in numbers.items() if key in self.visited)])
        if check is Check.WRITES:  # a write has no number, so it may follow a patch that comes next
            reached = min((number for number in numbers.values() if number > reached), default=reached)
        return self._missed.patch(until=reached)

    def new(self, name: str, kind: StepKind, status: StepStatus) -> Checkpoint:
        """Return a step that begins now."""
        self._begun += 1
        key = key_of(name, kind)
        parallel = Parallel.BRANCH if key in self._in_branches else Parallel.NO
        if kind in CALLS and self._turns.is_parallel and key not in self._below_agather:
            parallel = Parallel.RACE
            self._first_race = self._first_race or self._begun
        return Checkpoint(
            name,
            kind,
            status,
            "null",
            self._begun,
            self._journal.db.clock.host_now(),
            in_order=key in self.in_order,
            digests=self._arguments.column_of(key),
            parallel=parallel,
        )

    @property
    def is_behind(self) -> bool:
        """Whether an earlier attempt has got further than this one is."""
        return any(step is not None and step.key not in self.visited for step in (*self._reached, self._newest))

    def may_have_passed(self, patch: Checkpoint) -> bool:
        """Return whether an earlier attempt may have gone past the place of this new patch.

        Beside parallel tasks, the newest step proves nothing, because a sibling may be back at it already. If the
        handler's own task asks, only tasks that it has started since its last step can follow the patch. If
        another task asks, only steps since the handler's last wait can.
        """
        steps = [it for it in self._journal.all if it.kind is not StepKind.PATCH]
        barriers = [it for it in steps if it.in_order]
        if not patch.in_order:
            barriers = [it for it in barriers if it.kind in WAITS]
        last_barrier = max([0, *(it.number for it in barriers)])
        may_follow = [it for it in steps if it.number > last_barrier and not (it.in_order or it.is_optional)]
        return self.is_behind or any(it.key not in self.visited for it in may_follow)

    def check_order(self, name: str, kind: StepKind) -> None:
        """End the attempt if an error has led to this step, or if it is new and the handler isn't back where it was."""
        key = key_of(name, kind)
        if (error := self.led_by.get(key)) is not None:
            log.warning(
                "%s didn't run step %r, because it was handling %s. To recover from that error, catch it in a step's "
                "function, or take the step after the `except` block.",
                job_label(self._journal.record.id, self._journal.record.job, self._journal.db.name),
                name,
                error_class(error),
            )
            self._exit.leave(error)
        if kind is StepKind.PATCH or key in self._journal:
            return
        own_steps = [it for it in self._reached if it.in_order]
        is_awaited = key in self.in_order or key in self._in_branches
        if is_awaited:  # the branches of a `ctx.agather` have all ended before the handler's own task goes on
            self._require(self._reached if key in self.in_order else own_steps, f"came to the new step {name!r}")
        if key in self.in_order:
            self._arguments.note_gone(self.visited)
        self._arguments.settle()
        is_behind = any(it.key not in self.visited for it in own_steps)
        self._missed.check_step(key, is_awaited=is_awaited, is_behind=is_behind)

    def check_end(self, *, is_success: bool) -> None:
        """Replace the handler's success or its continuation, if that would skip work."""
        if self._exit.rewind or (
            (self.is_behind or (is_success and self._journal.is_saga)) and self._may_have_stopped()
        ):
            self._exit.replace(self._exit.rewind or run_again())  # it may have ended only because it had to stop
            return
        # A success drops the compensations, so they count even if another task has added them.
        added = [it for it in self._journal.outstanding if it.number > 0 and not (it.in_order or it.is_optional)]
        self._require(self._reached + added, "returned" if is_success else "continued as new")
        self._arguments.note_gone(self.visited)
        self._arguments.settle()
        self._missed.check_end()

    def _may_have_stopped(self) -> bool:
        """Return whether a stop request may have ended the handler. At a timeout, `late_results` decides that."""
        stop = self._running.backend.stop
        if stop.level is StopLevel.NONE:
            return False
        return stop.cancelled or stop.reason is not StopReason.TIMEOUT

    def _require(self, steps: list[Checkpoint], what: str) -> None:
        if missed := next((step for step in steps if step.key not in self.visited), None):
            why = f"The handler {what} before it was back at its saved step {missed.name!r}."
            advice = "If it branches on data that can change, read that data in a step. Otherwise its code has changed."
            if self._failures.has_parallel_failure():
                advice = f"{USE_AGATHER} {advice}"  # first, because the stored text is cut at 500 characters
            self._exit.refuse(
                f"{why} {advice} {USE_PATCHED} If its data has changed, use --restart, which repeats every step."
            )

    def _note_earlier(self, newest_first: list[Checkpoint]) -> None:
        steps = [it for it in newest_first if it.kind is not StepKind.PATCH and it.number > 0 and not it.is_optional]
        self._reached = [it for it in steps if it.kind in WAITS][:1] + [it for it in steps if it.in_order][:1]
        self._newest = next(iter(steps), None)
        self._begun = max([0, *(step.number for step in newest_first)])
        self._first_race = min((it.number for it in newest_first if it.parallel is Parallel.RACE), default=None)
        self._has_plain_steps = any(it.is_of_plain_task for it in steps)
        self._missed.note_earlier(newest_first[::-1])
