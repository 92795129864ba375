"""What operators ask about records, and do to them: `app.records`."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any, Unpack, overload

from rowlock.admin.filters import (
    ChangeOptions,
    RecordFilter,
    checked_after,
    checked_by,
    checked_filter,
    checked_id,
    checked_ids,
    checked_limit,
    checked_most,
)
from rowlock.connections import Async, Sync, arun, run
from rowlock.databases import pick
from rowlock.errors import FilterError
from rowlock.model.settlement import State
from rowlock.model.validation import shown
from rowlock.store.admin import bulk, records
from rowlock.store.admin.audit import Action
from rowlock.store.admin.bulk import Done
from rowlock.store.admin.cancel import cancel_all, cancel_one
from rowlock.store.admin.counts import Count, counts
from rowlock.store.admin.explain import Explanation, explain
from rowlock.store.admin.failures import Failure, failures
from rowlock.store.admin.records import Filter, Page, Record
from rowlock.store.admin.release import Known, Release
from rowlock.store.admin.replay import Purge, Replay
from rowlock.store.database import Database
from rowlock.store.db import in_snapshot
from rowlock.store.failed_attempts import FailedAttempt, last_of
from rowlock.store.operation import Operation
from rowlock.store.payload_schemas import with_schemas
from rowlock.store.results import stored
from rowlock.store.types import JobVersion
from rowlock.worker.application import Program
from rowlock.worker.registry import KnownPairs


class Records:
    """The records of an application, for operators.

    `database` is the name of a configured database. It can be left out if there is only one, and for the one named
    "default".

    `replay`, `purge`, `release` and `cancel` take one record by its `id`, or all that match every given filter, oldest
    first and 200 in a transaction. `ChangeOptions` has the filters and the other options. With `connection`, which can
    be everything that an enqueue takes, the change is part of that transaction. They raise FilterError, and for an `id`
    NotFound and InvalidState.
    """

    def __init__(self, program: Program) -> None:
        self._program = program

    def get(self, id: int, *, database: str | None = None) -> Record:
        """Return one record, without its payload. Raises NotFound."""
        return self._database(database).run(in_snapshot(records.get), checked_id(id))

    async def aget(self, id: int, *, database: str | None = None) -> Record:
        """`get` from a coroutine."""
        return await self._database(database).aread(in_snapshot(records.get), checked_id(id))

    def payload(self, id: int, *, database: str | None = None) -> bytes:
        """Return one record's payload as it is stored. It may contain secrets. Raises NotFound."""
        return self._database(database).run(records.payload, checked_id(id))

    async def apayload(self, id: int, *, database: str | None = None) -> bytes:
        """`payload` from a coroutine."""
        return await self._database(database).aread(records.payload, checked_id(id))

    def result(self, id: int, *, database: str | None = None) -> bytes | None:
        """Return one record's result as it is stored, None if there is none. It may contain secrets.

        `job.result(id)` returns it with its type.
        """
        return self._database(database).run(stored, checked_id(id))

    async def aresult(self, id: int, *, database: str | None = None) -> bytes | None:
        """`result` from a coroutine."""
        return await self._database(database).aread(stored, checked_id(id))

    def list(
        self, *, limit: int = 50, after: int | None = None, database: str | None = None, **filter: Unpack[RecordFilter]
    ) -> Page:
        """Return a page of the records that match every given filter, newest first.

        `limit` is 1..1,000. The page has `.items`, and `.next`, which is the `after` of the next page, or None on the
        last one. Raises FilterError.
        """
        wanted, limit, after = checked_filter(**filter), checked_limit(limit), checked_after(after)
        return self._database(database).run(in_snapshot(records.list_), wanted, limit=limit, after=after)

    async def alist(
        self, *, limit: int = 50, after: int | None = None, database: str | None = None, **filter: Unpack[RecordFilter]
    ) -> Page:
        """`list` from a coroutine."""
        wanted, limit, after = checked_filter(**filter), checked_limit(limit), checked_after(after)
        return await self._database(database).aread(in_snapshot(records.list_), wanted, limit=limit, after=after)

    def counts(self, *, states: Collection[State] = tuple(State), database: str | None = None) -> tuple[Count, ...]:
        """Return how many records each queue has in each of these states. Pending ones that are due are counted apart.

        More than 10,000 succeeded or cancelled records are estimated. `count.estimated` says so.
        """
        return tuple(self._database(database).run(in_snapshot(counts), states))

    async def acounts(
        self, *, states: Collection[State] = tuple(State), database: str | None = None
    ) -> tuple[Count, ...]:
        """`counts` from a coroutine."""
        return tuple(await self._database(database).aread(in_snapshot(counts), states))

    def failures(self, *, database: str | None = None) -> tuple[Failure, ...]:
        """Return dead and blocked records in groups with the same job and error, the last failure first.

        Of each state, only the newest 10,000 records are looked at.
        """
        return tuple(self._database(database).run(in_snapshot(failures)))

    async def afailures(self, *, database: str | None = None) -> tuple[Failure, ...]:
        """`failures` from a coroutine."""
        return tuple(await self._database(database).aread(in_snapshot(failures)))

    def explain(self, id: int, *, error_text: bool = True, database: str | None = None) -> Explanation:
        """Say why a record isn't running, or how it ended: a fixed word, a sentence, and the facts.

        `error_text=False` hides the text of the last error, which can contain arguments. Raises NotFound.
        """
        db = self._database(database)
        return db.run(in_snapshot(explain), checked_id(id), *self._known(db), error_text=error_text)

    async def aexplain(self, id: int, *, error_text: bool = True, database: str | None = None) -> Explanation:
        """`explain` from a coroutine."""
        db = self._database(database)
        return await db.aread(in_snapshot(explain), checked_id(id), *self._known(db), error_text=error_text)

    def attempts(self, id: int, *, limit: int = 10, database: str | None = None) -> tuple[FailedAttempt, ...]:
        """Return the last attempts of a record that didn't succeed, newest first. `limit` is 1..1,000."""
        return tuple(self._database(database).run(last_of, checked_id(id), checked_limit(limit)))

    async def aattempts(self, id: int, *, limit: int = 10, database: str | None = None) -> tuple[FailedAttempt, ...]:
        """`attempts` from a coroutine."""
        return tuple(await self._database(database).aread(last_of, checked_id(id), checked_limit(limit)))

    def replay(
        self, id: int | None = None, *, connection: Sync | None = None, **options: Unpack[ChangeOptions]
    ) -> Done:
        """Run dead and blocked records again: they become pending, with all their attempts, and due now.

        Id, key, queue, priority and headers stay. The last failure stays visible until the record ends again.

        Returns `Done(count, conflicts, unknown)`. `conflicts` is the number of records that stay as they are, because
        another pending or running record has taken their key. `unknown` is how many of the replayed records wait for a
        program that knows their job and input. If none comes, they are blocked again. For an `id`, a conflict raises
        KeyTaken.
        """
        return run(*self._change(Action.REPLAY, id, **options), connection, who="records.replay")

    async def areplay(
        self, id: int | None = None, *, connection: Async | None = None, **options: Unpack[ChangeOptions]
    ) -> Done:
        """`replay` from a coroutine."""
        return await arun(*self._change(Action.REPLAY, id, **options), connection, who="records.areplay")

    def purge(self, id: int | None = None, *, connection: Sync | None = None, **options: Unpack[ChangeOptions]) -> Done:
        """Delete dead and blocked records. Returns `Done(count, 0)`."""
        return run(*self._change(Action.PURGE, id, **options), connection, who="records.purge")

    async def apurge(
        self, id: int | None = None, *, connection: Async | None = None, **options: Unpack[ChangeOptions]
    ) -> Done:
        """`purge` from a coroutine."""
        return await arun(*self._change(Action.PURGE, id, **options), connection, who="records.apurge")

    def release(
        self, id: int | None = None, *, connection: Sync | None = None, **options: Unpack[ChangeOptions]
    ) -> Done:
        """Make blocked records pending again that this program can run now. They are due now and lose no attempt.

        Without an `id` or a filter, all of them. Returns what `replay` returns.
        """
        return run(*self._change(Action.RELEASE, id, **options), connection, who="records.release")

    async def arelease(
        self, id: int | None = None, *, connection: Async | None = None, **options: Unpack[ChangeOptions]
    ) -> Done:
        """`release` from a coroutine."""
        return await arun(*self._change(Action.RELEASE, id, **options), connection, who="records.arelease")

    @overload
    def cancel(self, id: int, *, connection: Sync | None = None, **options: Unpack[ChangeOptions]) -> State: ...
    @overload
    def cancel(self, *, connection: Sync | None = None, **options: Unpack[ChangeOptions]) -> Done: ...
    def cancel(
        self, id: int | None = None, *, connection: Sync | None = None, **options: Unpack[ChangeOptions]
    ) -> State | Done:
        """Cancel pending and running records.

        A pending record is cancelled at once, and its key is free. For a running one, its worker is asked to stop the
        handler. It sees this within one poll: `ctx.stopping` is set, and an async handler is cancelled at its next
        await. The record is then cancelled and never tried again, unless the handler has completed its work.

        For an `id`, returns the state that the record has now: cancelled or running. Otherwise returns
        `Done(count, 0)`, which counts both. A record whose row is locked at that moment counts as running.
        """
        return run(*self._change(Action.CANCEL, id, **options), connection, who="records.cancel")

    @overload
    async def acancel(self, id: int, *, connection: Async | None = None, **options: Unpack[ChangeOptions]) -> State: ...
    @overload
    async def acancel(self, *, connection: Async | None = None, **options: Unpack[ChangeOptions]) -> Done: ...
    async def acancel(
        self, id: int | None = None, *, connection: Async | None = None, **options: Unpack[ChangeOptions]
    ) -> State | Done:
        """`cancel` from a coroutine."""
        return await arun(*self._change(Action.CANCEL, id, **options), connection, who="records.acancel")

    # --- inside -------------------------------------------------------------------------------------------

    def _database(self, name: str | None) -> Database:
        return pick(self._program.databases, name)

    def _known(self, db: Database) -> tuple[Mapping[JobVersion, Known], int]:
        """Return the jobs and inputs that this program knows, and `job.unknown_ms`."""
        program = self._program
        return KnownPairs(program, db), program.settings.job.unknown_ms

    def _change(
        self,
        action: Action,
        id: int | None,
        *,
        ids: Collection[int] | None = None,
        limit: int | None = None,
        dry_run: bool = False,
        by: str | None = None,
        database: str | None = None,
        **filter: Unpack[RecordFilter],
    ) -> tuple[Database, Operation[Any]]:
        """Check the options that all changes share. Returns the operation, and the database that it is for."""
        db, wanted = self._database(database), replace(checked_filter(**filter), ids=checked_ids(ids))
        by, limit = checked_by(by), checked_most(limit)
        if id is not None and (wanted != Filter() or limit is not None):
            raise FilterError(f"{action} is given an id ({shown(id)}) and filters or a limit; give one or the other")
        if id is None and wanted == Filter() and action is not Action.RELEASE:
            # An id that is None by mistake must not stand for all records.
            state = State.PENDING if action is Action.CANCEL else State.DEAD
            raise FilterError(
                f"{action} is given neither an id nor a filter; for all {state} records, say state={state.value!r}"
            )
        if action is Action.CANCEL:
            if id is None:
                return db, cancel_all(db, wanted, limit=limit, by=by, dry_run=dry_run)
            return db, cancel_one(db, checked_id(id), by=by, dry_run=dry_run)
        if action is Action.PURGE:
            changing = Purge(db)
        else:
            changing = (Replay if action is Action.REPLAY else Release)(db, KnownPairs(self._program, db))
        if id is None:
            operation = bulk.many(changing, wanted, limit=limit, dry_run=dry_run, by=by)
        else:
            operation = bulk.one(changing, checked_id(id), dry_run=dry_run, by=by)
        return db, operation if action is Action.PURGE else with_schemas(db, operation)
