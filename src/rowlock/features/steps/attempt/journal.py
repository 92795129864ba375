"""The saved steps of one attempt."""

from collections.abc import Callable
from operator import attrgetter
from typing import Any

import msgspec

from rowlock.errors import CorruptPayload, SignalTimeout, StepError, StepFailed
from rowlock.features.steps import sql
from rowlock.features.steps.attempt.run_notes import RunNotes
from rowlock.features.steps.children import Member
from rowlock.features.steps.rows import CALLS, Checkpoint, Key, StepFailure, StepKind, StepStatus, key_of
from rowlock.model.attempts.steps import POINT
from rowlock.model.helpers.validation import with_stop
from rowlock.model.payload import saved_types
from rowlock.model.payload.codec import WireType
from rowlock.store.connections.operation import RunOn, perform
from rowlock.worker.attempts.running_job import RunningJob, StepFlag

MAX_STEPS = 10_000
MAX_BYTES = 16 * 2**20
"""The maximum size of a job's saved values. Every attempt reads them all."""
POINT_KEY = key_of(POINT, StepKind.POINT)
USE_PATCHED = "Deploy the old code, or keep it for such jobs with ctx.patched. Then replay the job."


class Journal:
    """The checkpoints of one attempt. Its operations can run again after a database error."""

    def __init__(self, running: RunningJob, notes: RunNotes) -> None:
        self.db = running.db
        self.record = running.record
        self._running = running
        self.notes = notes
        """The run's notes, which `load` reads together with the steps."""
        self.has_checkpoint = False
        """Whether this attempt has saved a step."""
        self.open_batches: set[int] = set()
        self.members: dict[int, dict[int, Member]] = {}
        """The job's children by batch and id. One statement reads those of all its steps."""
        self.on_first_load: Callable[[list[Checkpoint]], None] = lambda _: None
        self._steps: dict[Key, Checkpoint] | None = None
        self._bytes = 0
        self._in_doubt = False

    @property
    def all(self) -> list[Checkpoint]:
        """The saved steps, or none before `load`."""
        return list((self._steps or {}).values())

    @property
    def is_loaded(self) -> bool:
        """Whether the saved steps have been read."""
        return self._steps is not None

    def get(self, key: Key) -> Checkpoint | None:
        """Return a saved step, without the checks of `peek`."""
        return (self._steps or {}).get(key)

    def __contains__(self, key: object) -> bool:
        return key in (self._steps or ())

    def mark_in_doubt(self) -> None:
        """Note that a write may have been committed although it raised an error."""
        self._in_doubt = True

    def peek(self, name: str, kind: StepKind) -> Checkpoint | None:
        """Return the saved step with this name. Call `load` first."""
        assert self._steps is not None
        saved = self._steps.get(key_of(name, kind))
        if saved is not None and saved.kind is not kind and not {saved.kind, kind} <= CALLS:
            raise StepError(f"Step {name!r} was saved as a {saved.kind} step, but is now a {kind} step. {USE_PATCHED}")
        if saved is None and len(self._steps) >= MAX_STEPS:
            raise StepError(
                f"Step {name!r} exceeds the limit of {MAX_STEPS:,} steps for one job. Call ctx.continue_as_new() "
                "before the job reaches it."
            )
        return saved

    @property
    def outstanding(self) -> list[Checkpoint]:
        """The compensations that haven't been dropped."""
        return [it for it in self.all if it.status is StepStatus.OUTSTANDING]

    @property
    def is_saga(self) -> bool:
        """Whether the job has compensations, or its run has passed the point of no return."""
        return bool(self.outstanding) or POINT_KEY in self

    def load(self) -> dict[Key, Checkpoint]:
        """Return the saved steps. They are read once, and again after `mark_in_doubt`."""
        if self._steps is None or self._in_doubt:
            db = self.db
            record = self.record
            in_doubt = self._in_doubt and self._steps is not None
            saved = perform(
                lambda conn: sql.reload(conn, db, record) if in_doubt else sql.load(conn, db, record.id),
                RunOn.OUTSIDE_SNAPSHOT,
                db,
            )
            if in_doubt and saved.steps != self._steps:  # the write was committed
                self._checkpointed()
            if self._steps is None:
                self.notes.read(saved)
                self.on_first_load(sorted(saved.steps.values(), key=attrgetter("number"), reverse=True))
            if self._steps is None or in_doubt:  # otherwise a parallel step has loaded them meanwhile
                self._steps = saved.steps
                self.open_batches = saved.open_batches
                self._in_doubt = False
                self._bytes = sum(len(step.value.encode()) for step in saved.steps.values())
            if self.is_saga:
                self.note_saga()
        return self._steps

    def note_saga(self) -> None:
        """Tell the attempt that the job is a saga, or is about to become one."""
        self._running.report(StepFlag.SAGA)

    def save(self, step: Checkpoint) -> None:
        """Commit a checkpoint. Raises `LeaseLost`."""
        perform(lambda conn: sql.save(conn, self.db, self.record, step), RunOn.OWN)
        self.saved(step)

    def saved(self, step: Checkpoint) -> None:
        """Note a committed checkpoint."""
        assert self._steps is not None
        before = self._steps.get(step.key)
        self._steps[step.key] = step
        self._bytes += len(step.value.encode()) - (0 if before is None else len(before.value.encode()))
        self.notes.note_saved(step)
        if step.is_progress:
            self._checkpointed()

    def _checkpointed(self) -> None:
        self.has_checkpoint = True
        self._running.report(StepFlag.CHECKPOINT)

    def check_size(self, name: str, value: str) -> None:
        """Raise `StepError` if the job has no room for this value."""
        if self._bytes + len(value.encode()) > MAX_BYTES:
            raise StepError(
                f"Step {name!r} would raise the job's saved results above {MAX_BYTES // 2**20} MiB. Store the data "
                "elsewhere, and return its id."
            )


def result_of(step: Checkpoint, codec: WireType[Any]) -> Any:
    """Return the result of a step that has ended. Raises its `StepFailed`, or `StepError` if it doesn't fit."""
    if step.status is StepStatus.FAILED:
        raise error_of(step)
    try:
        saved_types.refuse_lost_type(step.result_type, codec)
        return codec.decode(step.value)
    except CorruptPayload as error:
        raise StepError(
            f"The value of step {step.name!r} {with_stop(error.problem)} Fix the code, and replay the job."
        ) from None


def error_of(step: Checkpoint) -> StepFailed:
    """Return the error that a failed step raises."""
    kind = SignalTimeout if step.kind is StepKind.SIGNAL else StepFailed
    failure = msgspec.json.decode(step.value, type=StepFailure)
    error = kind(f"step {step.name!r} failed: {failure.message}", step.name, failure.error_class)
    error._is_decision |= failure.is_decision
    return error
