"""One retention sweep of a database. It deletes pages round-robin across tables, until it is done or out of time."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from time import monotonic
from typing import Any

from sqlalchemy.exc import DBAPIError, IntegrityError

from rowlock.errors import DatabaseUnavailable, LoginRefused
from rowlock.features.retention.archive import Moved, TargetFailed, move
from rowlock.features.retention.pace import MIN_CHUNK, Pace
from rowlock.features.retention.reports import SweepReport, TableSweep
from rowlock.features.retention.sql import BATCH, Cursor, KeyPage, find_due, key_of, last_job_id, remove, rows_of
from rowlock.features.retention.sweep_lease import SweepLease, SweepLeaseLost
from rowlock.features.retention.tables import Guard, SweptTable
from rowlock.features.retention.time_zone_margin import Margins, may_need_margin
from rowlock.model.helpers.batched import batched
from rowlock.model.messages.error_text import error_class
from rowlock.store.connections.database import Database
from rowlock.store.connections.query_priority import QueryPriority
from rowlock.store.dialects.time_columns import Key
from rowlock.store.driver_errors import is_outage
from rowlock.worker.runtime import fault_points
from rowlock.worker.runtime.timeouts import with_timeout

Blocking = Callable[[Callable[[], Any]], Awaitable[Any]]
"""Runs code that may take long (a user's guard, a copy to another database) outside of the event loop."""

TRIES = 3
"""How often a DELETE is tried if it deadlocks."""
MAX_REFUSED = 20
TIMEOUT_S = 60.0
"""The statement timeout. Finding due rows is slow in a table without an index."""


class TableFailed(Exception):  # noqa: N818 - named after the event
    """The whole table can't be swept, because it is gone or read-only."""


class GuardFailed(Exception):  # noqa: N818 - named after the event
    """A user's guard raised an exception, or returned something that isn't allowed."""


class Scan:
    """A sweep's cursor and counters for one entry of a table's `SweptTable.branches`."""

    def __init__(self, subject: SweptTable, branch: int, position: Mapping[str, Any]) -> None:
        self.subject = subject
        self.branch = branch
        self.name = f"{subject.name}#{branch}"
        at = position.get(self.name)
        self.after = None if at is None else Cursor(at, None)
        self.lacks_margin = may_need_margin(subject)
        self.chunk = MIN_CHUNK
        """The number of rows in the next transaction."""
        self.ended = False
        self.refused = 0
        """The number of consecutive rows that failed, not counting constraint violations."""
        self.swept = 0
        self.skipped = 0

    def count_deletion(self, gone: int, *, tried: int) -> None:
        """Count the rows of one commit. They stay in the report even if the rest of their batch fails."""
        self.swept += gone
        self.skipped += tried - gone
        if gone:
            self.refused = 0

    def count_failure(self, error: BaseException) -> None:
        """Count a row that can't be deleted. Raise `TableFailed` after too many consecutive failures."""
        self.skipped += 1
        self.refused += not isinstance(error, IntegrityError)
        if self.refused > MAX_REFUSED:
            raise TableFailed from error


class Sweep:
    """One retention sweep of a database. `databases` is used to find archives. `until` is a monotonic deadline."""

    def __init__(
        self,
        db: Database,
        subjects: Sequence[SweptTable],
        lease: SweepLease,
        *,
        databases: Mapping[str, Database],
        blocking: Blocking,
        until: float,
        pace: Pace,
        paced: bool = True,
    ) -> None:
        self._db = db
        self._lease = lease
        self._databases = databases
        self._margins = Margins(db, subjects, databases)
        self._blocking = blocking
        self._until = until
        self._paced = paced
        self._pace = pace
        self._errors: Counter[str] = Counter()
        self._scans = [
            Scan(subject, branch, lease.position)
            for subject in subjects
            if subject.window is not None
            for branch in range(len(subject.branches))
        ]

    async def run(self) -> None:
        """Sweep until nothing is due or the time is up. Raise `SweepLeaseLost` or a database error."""
        left = self._scans
        while left and self._has_time():
            for scan in left:  # one page per table, so that a large table doesn't starve the others
                if not self._has_time():
                    return
                await self._guarded_page(scan)
            left = [scan for scan in left if not scan.ended]

    def report(self) -> SweepReport:
        """Return what was done so far."""
        tables: dict[str, TableSweep] = {}
        for scan in self._scans:
            was = tables.get(scan.subject.name) or TableSweep(self._db.name, scan.subject.name)
            tables[scan.subject.name] = TableSweep(
                was.database, was.table, was.swept + scan.swept, was.skipped + scan.skipped, was.finished and scan.ended
            )
        return SweepReport(
            swept=sum(each.swept for each in tables.values()),
            skipped=sum(each.skipped for each in tables.values()),
            errors=tuple(f"{text} ({count} times)" if count > 1 else text for text, count in self._errors.items()),
            finished=all(each.finished for each in tables.values()),
            tables=tuple(tables.values()),
        )

    def position(self) -> dict[str, Any]:
        """Return where the next sweep resumes. Empty if this one is finished."""
        places = {scan.name: scan.after.at for scan in self._scans if scan.after is not None and not scan.ended}
        return {name: at for name, at in places.items() if isinstance(at, str | int | float)}

    # --- a page --------------------------------------------------------------------------------------------

    async def _guarded_page(self, scan: Scan) -> None:
        """Sweep a page. If only this table fails, the others go on. If the database is down, the sweep ends."""
        try:
            await self._page(scan)
        except (SweepLeaseLost, DatabaseUnavailable, LoginRefused, OSError):
            raise
        except Exception as error:
            if isinstance(error, DBAPIError) and self._ends_the_sweep(error):
                raise
            scan.ended = True
            cause = error.__cause__ if isinstance(error, TableFailed) else None
            self._record_error(
                scan,
                f"was skipped until the next sweep, because sweeping it failed with {_error_classes(cause or error)}",
            )

    async def _page(self, scan: Scan) -> None:
        if scan.lacks_margin:
            await self._add_margin(scan)
        page: KeyPage = await self._read(find_due, scan.subject, scan.branch, scan.after)
        if page.full:  # otherwise the table is about to be done
            self._pace.count_enqueues(await self._read(last_job_id))
        done = 0
        while done < len(page.keys):
            if not self._has_time():
                return
            size = BATCH if scan.subject.guards else scan.chunk
            keys = page.keys[done : done + size]
            await self._batch(scan, keys)
            done += len(keys)
            scan.after = page.cursor_after(done)
        if not page.full:
            scan.ended = True

    async def _add_margin(self, scan: Scan) -> None:
        """Find the table's margin. Raise `TableFailed` if it stays unknown, so that no row is deleted on a guess."""
        work = partial(self._margins.add_to, scan.subject)
        try:
            scan.subject = await with_timeout(self._db, self._blocking(work), TIMEOUT_S)
        except (DatabaseUnavailable, LoginRefused) as error:  # the sweep's own connections may still work
            raise TableFailed from error
        scan.lacks_margin = False

    async def _batch(self, scan: Scan, keys: Sequence[Key]) -> None:
        allowed = await self._allowed(scan, keys) if scan.subject.guards else keys
        scan.skipped += len(keys) - len(allowed)
        if not allowed:  # reading the rows was work, too
            await self._pause()
        for chunk in batched(allowed, scan.chunk):
            before_s = self._pace.worked_s
            await self._take(scan, chunk)
            scan.chunk = self._pace.next_chunk(
                scan.chunk, self._pace.worked_s - before_s, self._max_chunk(scan.subject)
            )
            await self._pause()

    def _max_chunk(self, subject: SweptTable) -> int:
        """Return the most rows for one transaction. Only integer keys are cheap enough to send by the thousand."""
        limits = [self._db.dialect.max_sweep_chunk]
        if subject.archive is not None:
            limits += [BATCH, self._databases[subject.archive.database].dialect.max_sweep_chunk]
        if not subject.has_integer_key:
            limits.append(BATCH)
        return min(limits)

    async def _pause(self) -> None:
        if self._paced:
            await self._pace.pause(self._until)

    async def _allowed(self, scan: Scan, keys: Sequence[Key]) -> Sequence[Key]:
        """Return the keys of the rows that every guard allows to be deleted."""
        rows: list[Any] = await self._read(rows_of, scan.subject, scan.branch, keys)
        for guard in scan.subject.guards:
            if not rows:
                break
            fault_points.hit("sweeper")
            try:
                rows = await self._blocking(partial(_apply_guard, guard, rows))
            except GuardFailed as failure:
                name = getattr(guard, "__qualname__", type(guard).__name__)
                why = _error_classes(failure.__cause__ or failure)
                self._record_error(scan, f"kept expired rows, because guard {name} failed with {why}")
                return []
        return [key_of(scan.subject, row) for row in rows]

    async def _take(self, scan: Scan, keys: Sequence[Key]) -> None:
        """Delete or archive these rows. On an error, bisect them, so that only the failing row stays."""
        for left in reversed(range(TRIES)):
            try:
                gone = await self._take_all(scan, keys)
            except (DBAPIError, TargetFailed) as error:
                if isinstance(error, DBAPIError):
                    if self._ends_the_sweep(error):
                        raise
                    if self._db.dialect.errors.is_conflict(error) and left:
                        continue
                if len(keys) == 1:
                    self._skip_row(scan, error.__cause__ if isinstance(error, TargetFailed) else error)
                    return
                break
            else:
                scan.count_deletion(gone, tried=len(keys))
                self._pace.count_deletion(gone)
                return
        if not self._has_time():
            scan.skipped += len(keys)
            return
        half = len(keys) // 2
        await self._take(scan, keys[:half])
        await self._take(scan, keys[half:])

    def _skip_row(self, scan: Scan, error: BaseException | None) -> None:
        """Report a row that can't be deleted. Raise `TableFailed` after too many consecutive failures."""
        assert error is not None
        scan.count_failure(error)
        self._record_error(
            scan, f"kept an expired row, because deleting or archiving it failed with {_error_classes(error)}"
        )

    async def _take_all(self, scan: Scan, keys: Sequence[Key]) -> int:
        subject = scan.subject
        args = (subject, scan.branch, keys, self._lease)
        timed = self._pace.write
        fault_points.hit("sweeper")
        if subject.archive is None:
            return await with_timeout(self._db, self._db.arun(timed, remove, *args), TIMEOUT_S, QueryPriority.UPKEEP)
        target = self._databases[subject.archive.database]
        if target is self._db:
            moved: Moved = await with_timeout(
                self._db, self._db.arun(timed, move, *args, None), TIMEOUT_S, QueryPriority.UPKEEP
            )
        else:
            server = self._db if self._db.dialect.has_server else target
            moved = await with_timeout(
                server, self._blocking(lambda: self._db.run(timed, move, *args, target)), TIMEOUT_S
            )
        for _ in range(moved.taken):
            self._record_error(
                scan,
                f"kept an expired row, because the archive {subject.archive.table.fullname!r} has another row with "
                "its key",
            )
        return moved.moved

    # --- helpers --------------------------------------------------------------------------------------------

    async def _read(self, function: Callable[..., Any], *args: Any) -> Any:
        fault_points.hit("sweeper")
        return await with_timeout(
            self._db, self._db.aread(self._pace.read, function, *args), TIMEOUT_S, QueryPriority.UPKEEP
        )

    def _has_time(self) -> bool:
        return monotonic() < self._until

    def _ends_the_sweep(self, error: DBAPIError) -> bool:
        """Whether the error affects all tables: a database outage, or a timeout on SQLite's write lock."""
        dialect = self._db.dialect
        return is_outage(self._db, error) or (not dialect.has_server and dialect.errors.is_lock_timeout(error))

    def _record_error(self, scan: Scan, what: str) -> None:
        self._errors[f"table {scan.subject.name!r} of database {self._db.name!r} {what}"] += 1


def _apply_guard(guard: Guard, rows: list[Any]) -> list[Any]:
    """Return the rows that the guard allows to be deleted, in their order. Raise `GuardFailed`."""
    try:
        return _checked_guard_result(guard(tuple(rows)), rows)
    except BaseException as error:  # a user's code: even its SystemExit must not end the sweeper
        raise GuardFailed from error


def _checked_guard_result(answer: Any, rows: list[Any]) -> list[Any]:
    if answer is None:
        raise TypeError("A guard must return the rows that may be deleted, but this one returned None.")
    chosen = {id(row) for row in answer}
    allowed = [row for row in rows if id(row) in chosen]
    if len(allowed) != len(chosen):
        raise ValueError("A guard must return some of the rows that it received, but this one returned something else.")
    return allowed


def _error_classes(error: BaseException) -> str:
    """Return the class names of the error and its driver error. Omit the message, which could contain row data."""
    original: object = getattr(error, "orig", None)
    name = error_class(error)
    return f"{name} ({error_class(original)})" if isinstance(original, BaseException) else name
