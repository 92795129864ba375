"""Save an enqueue, a signal or a cancel between steps with the next step or wait, and then return its saved result.

Until that step, the write is only kept in memory, and a later attempt repeats it, as in any job. So a job without steps
gets no notes, and a poller makes its call in each round. `write_kinds.py` has what is particular to each kind.

Such a write is no step. It has no place in the order and restarts no attempts, so a deploy can add or remove it.
While a saved step is still ahead, the handler surely repeats what it has done, so a different write stops the job.

Rowlock doesn't learn how a caller's transaction ends. So a write in one gets a second note there, which the step looks
for. Before the job's first step, and in another database, it looks for the write's own rows instead.
"""

import hashlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from contextvars import ContextVar
from functools import partial
from itertools import count
from typing import Any, NamedTuple, Protocol

import msgspec
from sqlalchemy.engine import Connection

from rowlock.features.steps import notes, sql
from rowlock.features.steps.rows import Checkpoint
from rowlock.model.attempts.steps import inside_step
from rowlock.model.helpers.batched import batched
from rowlock.store.connections.database import Database
from rowlock.store.connections.operation import RunOn, current_caller, perform
from rowlock.store.types.claims import Claimed
from rowlock.worker.attempts.stray_tasks import current, note_write

MAX_KEPT_BYTES = 2**20
"""The size of the notes that a job keeps in memory before its first step. That is about 5,000 enqueues."""
PAGE = 200
"""How many notes one transaction saves. It locks the job, whose lease can't be renewed meanwhile."""
_STEP_MARK = "+"
"""Stands before the last step in a note's name. Format 2 lacks both, and has notes of writes that no step followed."""
last_step: ContextVar[str] = ContextVar("rowlock_last_step", default="")
"""The step or wait that the current task has passed last."""
last_wait: ContextVar[str] = ContextVar("rowlock_last_wait", default="")
"""The wait that the current task has passed last. Another task's wait would come at another moment in each attempt."""


class Repeatable[T](NamedTuple):
    """An enqueue, a signal or a cancel."""

    labels: Sequence[str]
    """What it does, in words such as "enqueued 'payout'". The others say the same with the job's aliases."""
    content: Iterable[object]
    """What tells it from other writes with this label."""
    result_type: Any
    operation: Callable[[], T]
    is_visible: Callable[[T, Connection], bool]
    """Gets the result, and a connection of Rowlock's own. Returns whether the write has committed."""
    is_harmless: bool = False
    """Whether it has no effect if it is made again."""
    may_differ: bool = False
    """Whether it may take the place of a different saved write, without stopping the job."""
    has_all_content: bool = True
    """False if different writes can have the same `content`. They then count as equal only while a step is ahead."""
    is_void: Callable[[T], bool] = lambda _: False
    """Gets a saved result. Returns whether this attempt has undone the write, so that it must be made again."""

    def unsaved(self) -> T:
        """Make the write, and tell the attempt that a later one would repeat it."""
        result = self.operation()
        if result and not self.is_harmless:  # a cancel that has found no job is false
            note_write(self.labels[0])
        return result


class Place(Protocol):
    """Where the handler is. See `attempt/position.py`."""

    @property
    def is_leaving(self) -> bool:
        """Whether the attempt is ending."""
        ...

    def is_behind(self) -> bool:
        """Return whether a saved step is still ahead."""
        ...

    def next_step(self) -> Checkpoint:
        """Return that step."""
        ...

    def stop(self, why: str) -> None:
        """End the attempt, unless the checks are off."""


class _Earlier(NamedTuple):
    name: str
    wait: str
    content: str
    step: str
    """The digest of the step before it, or empty in format 2."""
    result: str


class _Unsaved(NamedTuple):
    db: Database
    result: str
    is_visible: Callable[[Connection], bool] | None
    """None if the write has committed by itself."""


class Writes:
    """The writes of one attempt outside of its steps. Each unsaved one is kept under the name of its note."""

    def __init__(self, record: Claimed, database: str) -> None:
        self._record = record
        self._database = database
        self._db: Database | None = None
        """The job's database, once the job is known to have steps."""
        self._position: Place | None = None
        self._earlier: dict[str, list[_Earlier]] | None = None
        """The writes of earlier attempts that this one hasn't come to, by the digest of their label."""
        self._since_step: dict[str, _Unsaved] = {}
        """The writes that no step has followed yet."""
        self._to_save: dict[str, _Unsaved] = {}
        self._uncommitted: dict[str, _Unsaved] = {}
        """The writes that their step has found uncommitted. `end` tries them again."""
        self._joined_notes: list[str] = []
        self._old_notes: list[str] = []
        """The notes of format 2 that the handler has come to since its last step."""
        self.cancelled: set[tuple[str, int]] = set()
        """The jobs that the handler has cancelled, by database and id."""
        self._kept_bytes = 0
        self._numbers = count()

    def begin_saving(self, db: Database, position: Place) -> None:
        """Note that the job has steps."""
        self._db = db
        self._position = position

    def once[T](self, db: Database, write: Repeatable[T]) -> T:
        """Run a write, unless an earlier attempt has saved it."""
        if self._position is not None and self._position.is_leaving:
            return write.unsaved()
        kinds = [self._digest((db.name, label)) for label in write.labels]
        wait = self._digest([last_wait.get()])
        step = self._digest([last_step.get()])
        content = self._digest(write.content)
        earlier = self._load(db)
        if any(earlier.values()):
            unmatched = [earlier[kind] for kind in kinds if kind in earlier]
            is_behind = self._position is not None and self._position.is_behind()
            can_match = is_behind or write.has_all_content
            saved = _take(unmatched, wait, step, content, is_behind=is_behind) if can_match else None
            if saved is not None:
                if not (is_behind or saved.step):
                    self._old_notes.append(saved.name)
                result = msgspec.json.decode(saved.result, type=write.result_type)
                return self._make(db, write, saved.name) if write.is_void(result) else result
            if is_behind and not (write.is_harmless or write.may_differ):
                self._refuse_repeat(write.labels[0], wait, unmatched)
        name = f"{notes.WRITE}{next(self._numbers):08}:{kinds[0]}:{wait}:{content}:{self._record.token}"
        return self._make(db, write, f"{name}{_STEP_MARK}{step}")

    def _make[T](self, db: Database, write: Repeatable[T], name: str) -> T:
        if self._db is None and self._kept_bytes >= MAX_KEPT_BYTES:
            return write.unsaved()
        result = write.operation()
        is_visible = None
        if current_caller() is not None:
            is_visible = self._join(db) if db is self._db else partial(write.is_visible, result)
        encoded = msgspec.json.encode(result).decode()
        self._since_step[name] = _Unsaved(db, encoded, is_visible)
        self._kept_bytes += len(name) + len(encoded)
        return result

    def _join(self, db: Database) -> Callable[[Connection], bool]:
        """Add a note to the caller's transaction. Return a function that tells whether it has committed."""
        name = f"{notes.JOINED}{next(self._numbers)}:{self._record.token}"
        self._joined_notes.append(name)
        perform(lambda conn: notes.add_joined(conn, db, self._record, name))
        return lambda conn: bool(notes.existing(conn, self._record.id, [name]))

    def _refuse_repeat(self, label: str, wait: str, unmatched: Iterable[list[_Earlier]]) -> None:
        """Stop the job if an earlier attempt has made another write of this kind here."""
        assert self._position is not None
        assert self._earlier is not None
        step = self._position.next_step()
        if step.is_taken_patch:  # this code may lack the patch, and its other branch may have written anything
            unmatched = self._earlier.values()
        if any(it.wait == wait for of_kind in unmatched for it in of_kind):
            self._position.stop(
                f"Before step {step.name!r}, the handler would have {label} outside of a step. An earlier attempt "
                "has made another call there, such as one with other arguments, or another key, batch or task id. If "
                "this call is no repeat, replay the job with --force. Otherwise move it into ctx.transaction, under "
                "`if ctx.patched(name):`, and replay the job. In a loop, give each round its own patch name, or this "
                "job skips all later rounds' calls."
            )

    def note_step(self) -> None:
        """Note that a step or a wait follows the writes so far, so that `save` takes them."""
        followed, self._since_step = self._since_step, {}
        self._to_save |= followed
        self._old_notes = []

    def save(self) -> None:
        """Save the writes that a step has followed, if they have committed. Raises `LeaseLost`."""
        for page in batched(list(self._to_save.items()), PAGE):
            committed: dict[str, str] = {}
            for name, write in page:
                if write.is_visible is None or perform(write.is_visible, RunOn.OWN, write.db):
                    committed[name] = write.result
                else:
                    self._uncommitted[name] = write
            if committed:
                perform(partial(self._add, committed), RunOn.OWN)
            for name, _ in page:
                self._to_save.pop(name, None)  # a parallel step may have been faster

    def end(self) -> None:
        """`save` at the end of an attempt, by when a transaction that was open at its step may have committed."""
        self._to_save |= self._uncommitted
        self.save()
        # A poller would pile up joined notes, and a note of format 2 would make it skip its call in every round.
        for page in batched(self._joined_notes + self._old_notes, PAGE):
            perform(partial(notes.forget, id=self._record.id, names=page))

    def _add(self, results: dict[str, str], conn: Connection) -> None:
        assert self._db is not None
        sql.save_writes(conn, self._db, self._record, results)

    def _load(self, db: Database) -> dict[str, list[_Earlier]]:
        record = self._record
        own_db = self._db or (db if db.name == self._database else None)
        # A job can have notes, but no saved step. `has_steps` misses those from format 2 and from later runs.
        may_have_notes = record.has_steps or record.attempt > 1 or record.run_number > 1
        if self._earlier is None and own_db is not None and may_have_notes:
            # On SQLite, only such a read gets past the caller's write lock.
            saved = perform(lambda conn: notes.writes(conn, record), RunOn.OUTSIDE_SNAPSHOT, own_db)
            earlier: dict[str, list[_Earlier]] = defaultdict(list)
            for name, result in sorted(saved.items()):
                _, kind, wait, content, _ = name.removeprefix(notes.WRITE).split(":", 4)
                earlier[kind].append(_Earlier(name, wait, content, name.partition(_STEP_MARK)[2], result))
            if self._earlier is None:  # otherwise a parallel write was faster
                self._earlier = earlier
                self._numbers = count(len(saved))
        return self._earlier or {}

    def _digest(self, values: Iterable[object]) -> str:
        digest = hashlib.sha256(ascii(self._record.nonce).encode())
        for value in values:
            digest.update(msgspec.msgpack.encode(value))
        return digest.hexdigest()[:16]


def writes_of(attempt: Any) -> Writes:
    """Return the writes of an attempt."""
    if attempt._writes is None:  # noqa: SLF001
        attempt._writes = Writes(attempt.record, attempt.database)  # noqa: SLF001
    return attempt._writes  # noqa: SLF001


def once[T](db: Database, write: Repeatable[T]) -> Callable[[], T]:
    """Return the operation of a write. In a handler, outside of its steps, it leaves out what is already saved."""
    attempt = current.get()
    if attempt is None or inside_step.get() is not None:
        return write.operation
    can_have_steps = attempt._is_in_handler and attempt.transaction is None and not attempt.record.is_row  # noqa: SLF001
    return partial(writes_of(attempt).once, db, write) if can_have_steps and attempt.ended is None else write.unsaved


def _take(unmatched: list[list[_Earlier]], wait: str, step: str, content: str, *, is_behind: bool) -> _Earlier | None:
    """Remove and return an equal write after the same wait. A handler that is behind may have lost or moved a wait.

    One that isn't behind may be polling, so there the write must also follow the same step.
    """
    for any_wait in (False, True) if is_behind else (False,):
        for of_kind in unmatched:
            for index, it in enumerate(of_kind):
                if it.content == content and (any_wait or it.wait == wait) and (is_behind or it.step in {step, ""}):
                    return of_kind.pop(index)
    return None
