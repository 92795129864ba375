"""Let an enqueue or a signal between steps return its saved result, or stop the job before a different one repeats it.

Such a write is no step. It has no place in the order and restarts no attempts, so a deploy can add or remove it.
While a saved step is still ahead, the handler surely repeats what it has done. After its last saved step it may be
polling, so there a different write is a new one.

A write and its note commit together, with two exceptions. Before a job's first step, nothing tells it from an ordinary
job, which must get no notes. And a write into another database can't share a transaction with its note. Those are
kept in memory, and the next step saves the ones that it finds committed.
"""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from contextvars import ContextVar
from datetime import timedelta
from functools import partial
from itertools import count
from typing import Any, NamedTuple, Protocol, TypeAlias, TypeVar

import msgspec
from sqlalchemy import select
from sqlalchemy.engine import Connection

from rowlock.features.steps import notes
from rowlock.features.steps.rows import Checkpoint
from rowlock.model.attempts.settlement import State
from rowlock.model.attempts.steps import inside_step
from rowlock.model.jobs.enqueue_options import NO_ID, Enqueued
from rowlock.model.jobs.job import Call
from rowlock.store import schema
from rowlock.store.connections.database import Database
from rowlock.store.connections.operation import GET_CALLER, DbCall, Operation, RunOn
from rowlock.store.sql_context import database_now
from rowlock.store.types.claims import Claimed
from rowlock.worker.attempts.stray_tasks import current, note_write

T = TypeVar("T")
Note: TypeAlias = Callable[[Connection, T], None]
"""Saves a write's result. The write calls it in its transaction."""
MAX_KEPT_BYTES = 2**20
"""The size of the notes that an attempt keeps in memory. That is about 5,000 enqueues."""
CLOCK_SLACK = timedelta(seconds=1)
"""How much the times of one signal may differ between the host and the database, through rounding and latency."""
last_wait: ContextVar[str] = ContextVar("rowlock_last_wait", default="")
"""The wait that the current task has passed last. Another task's wait would come at another moment in each attempt."""


class Repeatable[T](NamedTuple):
    """An enqueue or a signal."""

    labels: Sequence[str]
    """What it does, in words such as "enqueued 'payout'". The others say the same with the job's aliases."""
    content: Iterable[object]
    """What tells it from other writes with this label."""
    result_type: Any
    operation: Callable[[Note[T] | None], Operation[T]]
    is_visible: Callable[[T, Connection], bool]
    """Gets the result, and a connection of Rowlock's own. Returns whether the write has committed."""
    is_harmless: bool
    """Whether it has no effect if it is made again."""
    has_all_content: bool = True
    """False if different writes can have the same `content`. They then count as equal only while a step is ahead."""
    is_void: Callable[[T, bool], Operation[bool]] | None = None
    """Gets a saved result, and whether a saved step is ahead. Returns whether the write must be made again."""

    def unsaved(self) -> Operation[T]:
        """Make the write, and tell the attempt that a later one would repeat it."""
        result = yield from self.operation(None)
        if not self.is_harmless:
            note_write(self.labels[0])
        return result


class Place(Protocol):
    """Where the handler is. See `attempt/position.py`."""

    @property
    def is_leaving(self) -> bool:
        """Whether the attempt is ending."""
        ...

    def is_behind(self, on: RunOn) -> Operation[bool]:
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
    result: str


class _Unsaved(NamedTuple):
    db: Database
    name: str
    result: str
    is_visible: Callable[[Connection], bool] | None
    """None if the write has committed by itself."""


class Writes:
    """The enqueues and signals of one attempt outside of its steps."""

    def __init__(self, record: Claimed, database: str) -> None:
        self._record = record
        self._database = database
        self._db: Database | None = None
        """The job's database, once the job is known to have steps."""
        self._position: Place | None = None
        self._earlier: dict[str, list[_Earlier]] | None = None
        """The writes of earlier attempts that this one hasn't come to, by the digest of their label."""
        self.missed_receivers: set[str] = set()
        """The names of the jobs that a signal hasn't found. The handler may start such a job again."""
        self._unsaved: list[_Unsaved] = []
        self._uncommitted: list[_Unsaved] = []
        self._kept_bytes = 0
        self._numbers = count()

    def begin_saving(self, db: Database, position: Place) -> None:
        """Note that the job has steps."""
        self._db = db
        self._position = position

    def once(self, db: Database, write: Repeatable[T]) -> Operation[T]:
        """Run a write, unless an earlier attempt has made it."""
        if self._position is not None and self._position.is_leaving:
            return (yield from write.unsaved())
        # On SQLite, only such a read gets past the caller's write lock.
        on = RunOn.OWN if (yield GET_CALLER) is None else RunOn.OUTSIDE_SNAPSHOT
        kinds = [self._digest((db.name, label)) for label in write.labels]
        wait = self._digest([last_wait.get()])
        content = self._digest(write.content)
        earlier = yield from self._load(db, on)
        if any(earlier.values()):
            unmatched = [earlier[kind] for kind in kinds if kind in earlier]
            is_behind = self._position is not None and (yield from self._position.is_behind(on))
            saved = _take(unmatched, wait, content, is_behind=is_behind) if is_behind or write.has_all_content else None
            if saved is not None:
                result = msgspec.json.decode(saved.result, type=write.result_type)
                if write.is_void and db is self._db and (yield from write.is_void(result, is_behind)):
                    return (yield from write.operation(partial(self._replace, saved.name)))
                return result
            if is_behind and not write.is_harmless:
                self._refuse_repeat(write.labels[0], wait, unmatched)
        name = f"{notes.WRITE}{next(self._numbers):08}:{kinds[0]}:{wait}:{content}:{self._record.token}"
        return (yield from self._make(db, write, name))

    def _make(self, db: Database, write: Repeatable[T], name: str) -> Operation[T]:
        if db is self._db:
            return (
                yield from write.operation(lambda conn, it: notes.add_write(conn, db, self._record, name, _json(it)))
            )
        if self._kept_bytes >= MAX_KEPT_BYTES:
            return (yield from write.unsaved())
        result = yield from write.operation(None)
        is_visible = None if (yield GET_CALLER) is None else partial(write.is_visible, result)
        self._unsaved.append(unsaved := _Unsaved(db, name, _json(result), is_visible))
        self._kept_bytes += len(name) + len(unsaved.result)
        return result

    def _replace(self, name: str, conn: Connection, result: object) -> None:
        notes.replace_write(conn, self._record, name, _json(result))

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

    def save(self, *, is_last: bool = False) -> Operation[None]:
        """Save the writes that are kept in memory. One whose transaction is still open is tried again at the end."""
        if not (self._unsaved or is_last):
            return
        fresh = self._unsaved[:]
        committed: list[_Unsaved] = []
        uncommitted: list[_Unsaved] = []
        for write in fresh + (self._uncommitted if is_last else []):
            is_committed = write.is_visible is None or (yield DbCall(write.is_visible, RunOn.OWN, write.db))
            (committed if is_committed else uncommitted).append(write)
        if committed:
            yield DbCall(partial(self._add, committed))
        self._uncommitted = uncommitted if is_last else self._uncommitted + uncommitted
        done = {it.name for it in fresh}  # a parallel task may have added or saved others meanwhile
        self._unsaved = [it for it in self._unsaved if it.name not in done]

    def _add(self, writes: list[_Unsaved], conn: Connection) -> None:
        assert self._db is not None
        for write in writes:
            notes.add_write(conn, self._db, self._record, write.name, write.result)

    def _load(self, db: Database, on: RunOn) -> Operation[dict[str, list[_Earlier]]]:
        record = self._record
        own_db = self._db or (db if db.name == self._database else None)
        # A retry may follow a first step that has failed, so that the job has notes, but no saved step.
        if self._earlier is None and own_db is not None and (record.has_steps or record.attempt > 1):
            saved: dict[str, str] = yield DbCall(lambda conn: notes.writes(conn, record), on, own_db)
            earlier: dict[str, list[_Earlier]] = defaultdict(list)
            for name, result in sorted(saved.items()):
                _, kind, wait, content, _ = name.removeprefix(notes.WRITE).split(":", 4)
                earlier[kind].append(_Earlier(name, wait, content, result))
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


def once[T](db: Database, write: Repeatable[T]) -> Operation[T]:
    """Return the operation of a write. In a handler, outside of its steps, it leaves out what is already done."""
    attempt = current.get()
    if attempt is None or inside_step.get() is not None:
        return write.operation(None)
    can_have_steps = attempt._is_in_handler and attempt.transaction is None and not attempt.record.is_row  # noqa: SLF001
    return writes_of(attempt).once(db, write) if can_have_steps and attempt.ended is None else write.unsaved()


def enqueue_once(
    db: Database,
    calls: Sequence[Call],
    enqueue: Callable[[Database, Sequence[Call], Note[list[Enqueued]] | None], Operation[list[Enqueued]]],
) -> Operation[list[Enqueued]]:
    """`once` for an enqueue."""
    if (attempt := current.get()) is None:
        return enqueue(db, calls, None)
    job = calls[-1].job
    columns = schema.job.c

    names = [call.job._definition.names for call in calls]  # a kept write must not keep its payloads

    def is_visible(results: list[Enqueued], conn: Connection) -> bool:
        of_job, result = max(zip(names, results, strict=True), key=lambda pair: pair[1].created)
        is_it = (columns.id == result.id) & columns.job.in_(of_job)
        return result.id == NO_ID or conn.scalar(select(1).where(is_it)) is not None

    def is_void(results: list[Enqueued], is_behind: bool) -> Operation[bool]:
        """Return whether the earlier job can't stand for this call. Only the handler's own cancel counts for that."""
        void: set[str | None] = set() if is_behind else {State.DEAD.value}
        if attempt.write_outside_steps is not None:
            void.add(State.CANCELLED.value)
        if not is_behind and job.name in writes_of(attempt).missed_receivers:
            void |= {State.SUCCEEDED.value, State.CANCELLED.value, None}
        if not void or len(results) > 1:
            return False
        return (
            yield DbCall(lambda conn: conn.scalar(select(columns.state).where(columns.id == results[0].id)))
        ) in void

    write = Repeatable(
        [f"enqueued {name!r}" for name in job._definition.names],
        (_content_of(call, is_named=call.job is not job) for call in calls),
        list[Enqueued],
        partial(enqueue, db, calls),
        is_visible,
        is_harmless=all(map(_is_deduplicated, calls)),
        # The digest would give away arguments that the job erases.
        has_all_content=not any(call.job.drop_arguments for call in calls),
        is_void=is_void,
    )
    return once(db, write)


def signal_once(
    db: Database,
    labels: Sequence[str],
    name: str,
    content: Iterable[object],
    send: Callable[[Note[int] | None], Operation[int]],
    *,
    has_dedupe: bool,
) -> Operation[int]:
    """`once` for a signal. The operation returns the receiver's id."""

    began_at = db.clock.host_now()

    def is_visible(receiver: int, conn: Connection) -> bool:
        # The signal's id would take a read on the caller's connection, whose role may only insert.
        since = database_now(conn, db) - (db.clock.host_now() - began_at) - CLOCK_SLACK
        signal = schema.signal.c
        is_it = (signal.job_id == receiver) & (signal.name == name) & (signal.sent_at >= since)
        return conn.scalar(select(1).where(is_it).limit(1)) is not None

    labels = [f"made a change ({label})" for label in labels]
    return once(db, Repeatable(labels, content, int, send, is_visible, is_harmless=has_dedupe))


def note_missed_receiver(job: str) -> None:
    """Tell the current attempt, if any, that its signal has found no call of this job."""
    if (attempt := current.get()) is not None and inside_step.get() is None:
        writes_of(attempt).missed_receivers.add(job)


def noting[T](write: Callable[[Connection], T], note: Note[T] | None) -> Callable[[Connection], T]:
    """Return a function that makes a write, and saves its result on the same connection."""

    def write_and_note(conn: Connection) -> T:
        result = write(conn)
        if note is not None:
            note(conn, result)
        return result

    return write_and_note


def _take(unmatched: list[list[_Earlier]], wait: str, content: str, *, is_behind: bool) -> _Earlier | None:
    """Remove and return an equal write after the same wait. A handler that is behind may have lost or moved a wait."""
    for any_wait in (False, True) if is_behind else (False,):
        for of_kind in unmatched:
            for index, it in enumerate(of_kind):
                if it.content == content and (any_wait or it.wait == wait):
                    return of_kind.pop(index)
    return None


def _content_of(call: Call, *, is_named: bool) -> object:
    request = call._request
    payload = None if call.job.drop_arguments else request.payload
    return call.job.name if is_named else None, request.key, payload, request.batch and request.batch.id


def _is_deduplicated(call: Call) -> bool:
    """Return whether `dedupe_for` keeps this call from running twice. An adapter's key is new in each call."""
    request = call._request
    return bool(request.key and call.job.dedupe_for and not (request.has_new_key or request.debounce_ms))


def _json(result: object) -> str:
    return msgspec.json.encode(result).decode()
