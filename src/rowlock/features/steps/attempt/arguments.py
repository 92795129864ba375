"""Decide which steps have their arguments compared with an earlier attempt's: loops, children, and what follows a race.

Other steps are known by their name alone, so that a deploy can change their arguments.
"""

import threading
from collections import defaultdict
from collections.abc import Callable, Container, Iterable
from functools import cached_property
from itertools import islice, zip_longest
from typing import Any, cast

from rowlock.features.steps.attempt import digests
from rowlock.features.steps.attempt.digests import NOTHING, Digester, Reading
from rowlock.features.steps.attempt.exits import Check, Exit
from rowlock.features.steps.attempt.journal import Journal
from rowlock.features.steps.attempt.loops import Loop, Round, loop_of
from rowlock.features.steps.rows import Checkpoint, Key, StepKind, key_of
from rowlock.model.jobs.job import Call, Job
from rowlock.worker.attempts.running_job import RunningJob

MAX_COMPARED_CHILDREN = 1_000
"""How many of a step's children are compared."""


class Arguments:
    """The arguments that one attempt gives its steps. Thread-safe. Call `Journal.load` first."""

    def __init__(self, job: Job[Any, Any], running: RunningJob, journal: Journal, exit: Exit) -> None:
        self._job = job
        self._running = running
        self._journal = journal
        self._exit = exit
        self._lock = threading.Lock()
        self._loops: dict[str, Loop] = defaultdict(lambda: Loop(exit))
        self._unsettled: set[Loop] = set()
        self._unsaved: dict[Key, str | None] = {}
        self._gone: set[str] = set()

    @cached_property
    def _digester(self) -> Digester:
        record = self._running.record
        return Digester(self._running.context.idempotency_key if record.nonce else str(record.id))

    def column_of(self, key: Key) -> str | None:
        """Return the column `digests` for a step that this attempt saves."""
        return self._unsaved.get(key)

    def compare(self, name: str, read: Callable[[Digester], Reading], *, follows_race: bool) -> None:
        """End the attempt if a call gets arguments that show that the handler has gone another way."""
        loop = loop_of(name)
        if (loop is None and not follows_race) or Check.ARGUMENTS in self._exit.overruled:
            return
        now, values = read(self._digester)
        column = digests.encode([now])
        step = self._journal.get(key := key_of(name, StepKind.STEP))
        if step is None:
            self._unsaved[key] = column
            saved = begun.digests if (begun := self._journal.notes.begun.get(name)) else None
        else:
            saved = step.digests
        before = now if saved == column else digests.decode(saved)[0]
        if follows_race and step is not None and any(now.get(place, it) != it for place, it in before.items()):
            self._exit.refuse_unless_forced(
                f"Step {name!r} follows parallel steps, and now gets other arguments than in an earlier attempt. "
                "Those steps may have ended in another order. Use the list that ctx.agather returns, or run a race "
                "inside one step. Read values that change inside the step's function. Put the new code under "
                "ctx.patched, and keep the old code under `else:`. If the change is harmless, replay the job with "
                "--force. Otherwise replay it with --restart, which repeats every step."
            )
        if loop is not None:
            returned_none = step is not None and step.value == "null"
            self._compare(loop, Round(name, before, now, values, step is not None, returned_none))

    def note_children(self, name: str, calls: Iterable[object]) -> None:
        """Note the calls with which a step starts its children."""
        self._unsaved[key_of(name, StepKind.CHILDREN)] = digests.encode([it.digests for it in self.of_children(calls)])

    def of_children(self, calls: Iterable[object]) -> list[Reading]:
        """Read the calls that are compared."""
        return [self._of_child(call) for call in islice(calls, MAX_COMPARED_CHILDREN)]

    def _of_child(self, call: object) -> Reading:
        if not isinstance(call, Call):
            return NOTHING
        child = cast("Call[Any]", call)
        # The digests are in the parent's rows, so only the parent's `drop_arguments` erases them.
        return NOTHING if child.job.drop_arguments and not self._job.drop_arguments else self._digester.of_child(child)

    def compare_children(self, step: Checkpoint, calls: list[Reading]) -> None:
        """End the attempt if the handler would pair the results of these children with other items."""
        loop = Loop(self._exit)
        for number, (before, now) in enumerate(zip_longest(digests.decode(step.digests), calls)):
            reading = now or NOTHING
            loop.compare(Round(f"{step.name}[{number}]", before or {}, reading.digests, reading.values))
        loop.settle()

    def note_gone(self, visited: Container[Key]) -> None:
        """Compare the begun calls that the handler hasn't come to. A shorter list gives their items to saved steps."""
        for name, begun in list(self._journal.notes.begun.items()):
            loop = loop_of(name)
            if loop is not None and name not in self._gone and key_of(name, StepKind.STEP) not in visited:
                self._gone.add(name)
                self._compare(loop, Round(name, digests.decode(begun.digests)[0], *NOTHING, is_saved=False))

    def settle(self) -> None:
        """See `Loop.settle`."""
        with self._lock:
            while self._unsettled:
                self._unsettled.pop().settle()

    def _compare(self, name: str, call: Round) -> None:
        with self._lock:
            loop = self._loops[name]
            self._unsettled.add(loop)
            loop.compare(call)
