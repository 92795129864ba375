"""What the attempts of a run tell each other beside their steps: the calls that have begun, and a check's stop."""

from collections.abc import Callable, Mapping
from contextlib import suppress

import msgspec

from rowlock.features.steps import notes, sql
from rowlock.features.steps.attempt.exits import Check, Exit
from rowlock.features.steps.rows import CALLS, STOPPED_BY, Begun, Checkpoint, StepKind
from rowlock.store.connections.operation import RunOn, perform
from rowlock.worker.attempts.running_job import RunningJob

_BEGUN = msgspec.json.Decoder(dict[str, Begun])


class RunNotes:
    """One attempt's view of the rows of `notes.py`, except for those of writes."""

    def __init__(self, running: RunningJob, exit: Exit) -> None:
        self._db = running.db
        self._record = running.record
        self._exit = exit
        self.begun: dict[str, Begun] = {}
        """The calls that this attempt or an earlier one has come to, if they aren't saved, and a check needs them."""
        self._has_new_begun = False

    def read(self, saved: sql.Saved) -> None:
        """Take over what earlier attempts have noted."""
        noted = {name: value for (name, run), value in saved.notes.items() if run == self._record.run_number}
        if noted.get(notes.STOP) == notes.FORCED:
            self._exit.overruled = {Check.ARGUMENTS, Check.WRITES}
            if noted.get(STOPPED_BY) == Check.PATCH:
                self._exit.overruled.add(Check.PATCH)
        if begun := _begun_calls(noted):
            over = [it for it in saved.steps.values() if it.is_progress and it.kind is not StepKind.PATCH]
            passed = max([0, *(it.number for it in over if it.in_order)])
            done = {it.name for it in over if it.kind in CALLS}
            self.begun = {name: it for name, it in begun.items() if name not in done and it.number > passed}

    def note_begun(self, name: str, begun: Begun) -> None:
        """Note a call that the handler has come to. `save_begun` writes that, and so does a call's attachment."""
        self.begun[name] = begun
        self._has_new_begun = True

    def note_saved(self, step: Checkpoint) -> None:
        """Forget a begun call once it has its own row."""
        if step.kind in CALLS and step.is_over:
            self.begun.pop(step.name, None)

    def save_begun(self) -> None:
        """Write the calls that have begun. Raises `LeaseLost`."""
        if self._has_new_begun and self.begun:
            self._save(lambda: {notes.BEGUN: msgspec.json.encode(self.begun.copy()).decode()})

    def save_stop(self, check: Check) -> None:
        """Write that this check has stopped the job, so that a forced replay overrules it. Raises `LeaseLost`."""
        self._save(lambda: {notes.STOP: notes.STOPPED, STOPPED_BY: check.value})

    def _save(self, values: Callable[[], dict[str, str]]) -> None:
        perform(lambda conn: sql.note_of_run(conn, self._db, self._record, values), RunOn.OWN)


def _begun_calls(noted: Mapping[str, str]) -> dict[str, Begun]:
    begun: dict[str, Begun] = {}
    for name in (notes.RUNNING, notes.BEGUN):
        with suppress(msgspec.MsgspecError):  # a later release may have written it
            begun |= _BEGUN.decode(noted.get(name, "{}"))
    return begun
