"""Stop a handler that goes on without a saved result or a patch.

A deploy may remove an older step, so a step that the handler hasn't come to counts only together with a cause:

- A task has failed or was cancelled. A later attempt gets saved results at once, so that can happen too early.
- The code lacks a patch that the job has taken. Code that has only lost the condition comes to all of the new steps.
"""

from rowlock.features.steps.attempt.exits import Check, Exit
from rowlock.features.steps.attempt.journal import Journal
from rowlock.features.steps.attempt.tasks import Tasks
from rowlock.features.steps.rows import CALLS, Checkpoint, Key, Parallel, StepKind, StepStatus, key_of

_WAY_OUT = (
    "For new jobs, under ctx.patched, use ctx.agather instead of a TaskGroup, and take no steps in a task that is "
    "cancelled. If the job doesn't need that result, replay it with --force. Otherwise deploy that change, and replay "
    "it with --restart, which repeats every step."
)
_IF_GONE = "If the patch is gone for good, replay the job with --force."


class Missed:
    """The steps of earlier attempts that this one hasn't come to."""

    def __init__(self, journal: Journal, exit: Exit, tasks: Tasks, visited: set[Key]) -> None:
        self._journal = journal
        self._exit = exit
        self._tasks = tasks
        self._visited = visited
        self._steps: list[Checkpoint] = []
        self._failures: list[Checkpoint] = []
        """The saved failures of plain tasks and threads."""
        self._newest_in_order = 0

    def note_earlier(self, steps: list[Checkpoint]) -> None:
        """Note the saved steps, oldest first."""
        self._steps = [it for it in steps if not it.is_optional and (it.kind in CALLS or it.is_taken_patch)]
        self._failures = [it for it in steps if it.status is StepStatus.FAILED and it.is_of_plain_task]
        self._newest_in_order = max([0, *(it.number for it in steps if it.in_order and it.kind is not StepKind.PATCH)])

    def patch(self, until: int | None = None) -> str | None:
        """Return the newest patch that the job has taken and the handler hasn't come to, up to this step's number."""
        patches = (it for it in reversed(self._remaining()) if it.is_taken_patch)
        return next((it.name for it in patches if until is None or it.number <= until), None)

    def check_step(self, key: Key, *, is_awaited: bool, is_behind: bool) -> None:
        """End the attempt if this new step shows that it has gone another way.

        `is_awaited` says that the handler's own task waits for the step, and so isn't on its way to a saved one.
        `is_behind` says that it isn't back at the newest of its own steps.
        """
        if self._remaining():
            if is_behind and self.patch() is not None:
                why = f"The handler came to the new step {key[0]!r} too early. {_IF_GONE}"
                self._exit.refuse_unless_forced(why, Check.PATCH)
            lost_result = self._lost_result(is_end=False) if is_awaited else None
            lost_branch = self._lost_branch()
            if (lost_result or lost_branch) and (
                self._tasks.have_all_arrived(key) if self._tasks.is_async else is_awaited
            ):
                self._refuse(lost_result, lost_branch)

    def check_end(self) -> None:
        """End the attempt if the handler has ended, but has gone another way."""
        if self._remaining():
            self._refuse(self._lost_result(is_end=True), self._lost_branch())

    def _refuse(self, lost_result: str | None, lost_branch: str | None) -> None:
        if lost_branch is not None:  # first, because a missing patch also explains a lost result
            self._exit.refuse_unless_forced(lost_branch, Check.PATCH)
        if lost_result is not None:
            self._exit.refuse_unless_forced(lost_result)

    def _remaining(self) -> list[Checkpoint]:
        self._steps = [it for it in self._steps if it.key not in self._visited]
        return self._steps

    def _lost_result(self, *, is_end: bool) -> str | None:
        results = (it for it in self._steps if it.kind in CALLS and it.status is StepStatus.DONE)
        # Threads can't be watched, so one may be on its way until the handler has ended.
        has_failed = (is_end or self._tasks.is_async) and any(it.key in self._visited for it in self._failures)
        for step in (it for it in results if it.parallel is not Parallel.BRANCH):
            if step.in_order:  # a `TaskGroup` also cancels its block, which is the handler's own task
                has_cause = has_failed and self._tasks.is_async
            else:
                has_cause = has_failed or self._tasks.has_cancelled
            if has_cause:
                return (
                    f"A task failed or was cancelled, and the handler went on without the saved result of step "
                    f"{step.name!r}. {_WAY_OUT}"
                )
        return None

    def _lost_branch(self) -> str | None:
        patch = next((it for it in self._steps if it.is_taken_patch), None)
        if patch is None:
            return None
        since = max(patch.number, self._newest_in_order)
        names = [it.name for it in self._steps if it.kind in CALLS and it.number > since]
        names += [name for name, begun in list(self._journal.notes.begun.items()) if begun.number > since]
        for name in names:
            if key_of(name, StepKind.STEP) not in self._visited:
                return f"The handler didn't come to step {name!r}, which the job has begun. {_IF_GONE}"
        return None
