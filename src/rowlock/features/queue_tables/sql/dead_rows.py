"""List a subscription's dead rows, and replay or purge them in chunks. `dead_row_changes.py` has the writes.

A chunk is one transaction, which locks its rows, checks that they are still dead, changes them, and adds them to the
audit row. So a kill loses and doubles nothing, and running the change again does the rest. The chunks follow the order
of the ids. A row that a worker gives up again in the meantime is therefore replayed only once.

Without an index on the id, each statement of a chunk reads the whole table. A chunk then has `PAGE` rows instead of
`BATCH`, so that the scans cost less than the writes.

The transactions are always Rowlock's own. A caller's snapshot could hide the rows that refer to a dead one, and a
deferred constraint refuses a row only at the commit.
"""

from collections import Counter
from collections.abc import Generator, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, NamedTuple, Protocol, cast

import msgspec
import sqlalchemy as sa
from sqlalchemy.engine import Connection
from sqlalchemy.exc import DBAPIError

from rowlock.errors import ArgumentError, DatabaseError, InvalidState
from rowlock.features.queue_tables.model.claim_forms import AdvisoryLock
from rowlock.features.queue_tables.model.dead_place import DeadPlace, dead_place
from rowlock.features.queue_tables.model.subscription import Subscription
from rowlock.features.queue_tables.sql import candidates, dead_row_changes
from rowlock.features.queue_tables.sql.advisory_keys import release_last_keys, try_key
from rowlock.features.queue_tables.sql.advisory_lock import keys_of
from rowlock.features.queue_tables.sql.candidates import Unreadable, by_ids, by_ids_where, read_ids
from rowlock.features.queue_tables.sql.counts import count_dead, running_condition
from rowlock.features.queue_tables.sql.dead_row_changes import Ignored
from rowlock.features.queue_tables.sql.dialects import table_dialect
from rowlock.features.queue_tables.sql.row_errors import is_refusal
from rowlock.features.queue_tables.sql.row_ids import checked_ids
from rowlock.features.queue_tables.sql.table_queue import TableQueue, Timing
from rowlock.store.admin.audit import Action, AuditContext, note_more, replace_detail
from rowlock.store.admin.bulk import AUDITED_IDS, BATCH, PAGE, ProgressCallback
from rowlock.store.admin.dead_rows import (
    DeadRow,
    DeadRowPage,
    Reference,
    RowSelection,
    RowsResult,
    id_text,
    sum_row_results,
)
from rowlock.store.admin.text_search import in_any_case
from rowlock.store.connections.database import Database
from rowlock.store.connections.operation import RunOn, perform
from rowlock.store.dialects.time_zones import as_utc
from rowlock.store.driver_errors import server_message


class ReadReferences(Protocol):
    """A function that returns what a DELETE in a table meets."""

    def __call__(self, conn: Connection, table: sa.Table, *, is_move: bool) -> Sequence[Reference]:
        """Return the references to the table. `is_move` means that its rows were copied first."""
        ...


class _Chunk(NamedTuple):
    """What became of some ids."""

    result: RowsResult
    entry: int | None
    """The id of the change's row in the audit table."""


@dataclass(slots=True)
class _Run:
    """One replay or purge, and what its committed chunks have done."""

    action: Action
    by: str | None
    references: Sequence[Reference]
    dry_run: bool
    limit: int | None
    given: Counter[Any] | None
    """How often the caller gave each id, and so how many rows with it may change. None for all dead rows."""
    entry: int | None = None
    count: int = 0
    results: list[RowsResult] = field(default_factory=list[RowsResult])

    def add(self, chunk: _Chunk) -> None:
        self.entry = chunk.entry
        self.count += chunk.result.count
        self.results.append(chunk.result)

    def has_room(self, rows: int) -> bool:
        """Return whether this many more rows are within the limit."""
        return self.limit is None or self.count + rows <= self.limit


class TableDeadRows:
    """The dead rows of one subscription. `everyone` has the application's subscriptions.

    With `error`, they are only those whose error contains that text.
    """

    def __init__(
        self,
        db: Database,
        subscription: Subscription[Any],
        everyone: Sequence[Subscription[Any]],
        read_references: ReadReferences,
        error: str | None,
    ) -> None:
        self._db = db
        self._read_references = read_references
        self._place = _with_error(db, dead_place(subscription, everyone), error)
        self._queue = TableQueue(db, subscription, Timing(0, 0))
        self._dead = TableQueue(db, replace(subscription, table=self._place.description), Timing(0, 0))
        """The table that has the dead rows. Unless there is a dead-letter table, it is that of `_queue`."""
        self._has_own_table = self._dead.table is not self._queue.table
        self._is_indexed = True
        """Whether an index finds a dead row by its id. Only a change looks that up."""
        self._driver = ""

    @property
    def warning(self) -> str | None:
        """The sentences that say which other subscriptions the rows may belong to. None if there are none."""
        sentences = list[str]()
        if sharers := _names(self._place.sharers):
            sentences.append(
                f"{self._queue.name!r} shares its dead letter with {sharers}. The rows don't say where they came from, "
                f"so they may have died in {sharers}."
            )
        if consumers := _names(self._place.consumers):
            sentences.append(f"These rows also wait for {consumers}, and may never have failed.")
        return " ".join(sentences) or None

    # --- the list -----------------------------------------------------------------------------------------

    def page(self, *, limit: int, after: object, payloads: bool) -> DeadRowPage:
        """Return the rows behind the id `after`, or from the start if that is None."""

        def read(conn: Connection) -> DeadRowPage:
            with self._explaining_refusals("read"):
                cursor = [] if after is None else checked_ids(conn, self._dead, [after])
                ids = self._ids_after(cursor[0] if cursor else None, limit + 1, conn)
                rows = self._read_rows(conn, ids[:limit], payloads=payloads) if ids else []
                total = count_dead(conn, self._place) if after is None else None
            last = ids[limit - 1] if len(ids) > limit else None
            return DeadRowPage(rows, last, self._dead.description.name, self.warning, total)

        return perform(read, RunOn.OWN)

    def _ids_after(self, after: Any, limit: int, conn: Connection) -> list[Any]:
        """Return the next ids, each once. A dead-letter table without a primary key can have one several times."""
        id_ = self._dead.id
        cursor_type: Any = sa.BigInteger() if type(after) is int and isinstance(id_.type, sa.Integer) else id_.type
        is_next = id_.is_not(None) if after is None else id_ > sa.literal(after, cursor_type)
        statement = sa.select(id_).distinct().where(*self._place.conditions, is_next).order_by(id_).limit(limit)
        return read_ids(conn, self._dead, statement)

    def _read_rows(self, conn: Connection, ids: Sequence[Any], *, payloads: bool) -> list[DeadRow]:
        dead = self._dead
        payload = dead.column("payload")
        columns: list[Any] = [dead.selected(role) for role in ("id", "run_at", "error")]
        if payloads and payload is not None:
            columns.append(table_dialect(self._db).as_stored(payload).label("rl_payload"))
        elif payloads and dead.subscription._definition.takes_row:
            columns += [each.label(f"rl_column_{n}") for n, each in enumerate(dead.table.c)]
        statement: Any = sa.select(*columns).where(self._among(ids)).order_by(dead.id)
        rows = candidates.read(conn, dead, statement)
        return [
            DeadRow(row.rl_id, as_utc(row.rl_run_at), self._input_text(conn, row), row.rl_error or None) for row in rows
        ]

    def _input_text(self, conn: Connection, row: Any) -> str | None:
        if isinstance(row, Unreadable) or not (values := row[3:]):
            return None
        try:
            if self._dead.column("payload") is None:
                value = {f"{column.name}": each for column, each in zip(self._dead.table.c, values, strict=True)}
            else:
                value = self._dead.payload_of(conn, row)
            if isinstance(value, str | None):
                return value
            is_binary = isinstance(value, bytes | memoryview)
            stored = cast("bytes", value) if is_binary else msgspec.json.encode(value, enc_hook=str)
        except Exception:  # noqa: BLE001 - a user's own column type can raise anything on a value that it can't read
            return None
        return bytes(stored).decode(errors="backslashreplace")

    def _among(self, ids: Sequence[Any]) -> sa.ColumnElement[bool]:
        """Return the condition for the rows with these ids that are dead."""
        if not self._is_indexed:
            return sa.and_(
                table_dialect(self._db).in_long_list(self._dead.id, ids, self._driver), *self._place.conditions
            )
        return by_ids_where(self._db, self._dead, ids, self._place.conditions)

    @contextmanager
    def _explaining_refusals(self, verb: str) -> Generator[None]:
        """Explain the failure of statements that no row's values can have caused."""
        try:
            yield
        except DBAPIError as error:
            if not is_refusal(self._db, error):
                raise
            tables = " and ".join(dict.fromkeys(repr(each.description.name) for each in (self._queue, self._dead)))
            raise DatabaseError(
                f"Rowlock can't {verb} the dead rows of {self._queue.name!r} ({server_message(error)}). Check the "
                f"columns of {tables}, and the permissions of the database user."
            ) from error

    # --- replay and purge ---------------------------------------------------------------------------------

    def change(
        self,
        action: Action,
        selection: RowSelection,
        *,
        dry_run: bool,
        by: str | None,
        progress: ProgressCallback | None,
    ) -> RowsResult:
        """Replay or purge rows, and audit it. Run this on Rowlock's own connections."""
        self._refuse_guesses(action, selection)
        given, references = perform(partial(self._prepare, action, selection.ids), RunOn.OWN)
        ids = None if given is None else list(given)
        run = _Run(action, by, references, dry_run, selection.limit, given)
        if ids is None:
            page = perform(partial(self._ids_after, None, PAGE), RunOn.OWN)
            while page and self._change_in_chunks(run, page, progress):
                page = perform(partial(self._ids_after, page[-1], PAGE), RunOn.OWN)
        else:
            self._change_in_chunks(run, ids, progress)
            if not ids:  # the table is empty
                ids = list(selection.ids or ())
                run.results.append(RowsResult(0, not_dead=len(ids)))
        result = sum_row_results(run.results)
        changed = {id_text(each) for each in result.ids}
        skipped_ids = tuple(each for each in ids or () if id_text(each) not in changed)
        return replace(result, effect=self._effect(action, references), skipped_ids=skipped_ids)

    def _refuse_guesses(self, action: Action, selection: RowSelection) -> None:
        name = self._queue.name
        for consumer in self._place.consumers:
            statuses = consumer.table._definition.status_values
            shows_running = statuses is not None and statuses.running != statuses.waiting
            if isinstance(consumer.table.claim, AdvisoryLock) and not (self._db.holds_by_session or shows_running):
                raise InvalidState(
                    f"{consumer.name!r} takes the dead letters of {name!r}, and on {self._db.dialect.label} only its "
                    "worker knows which ones it is running. Give it claim=Lease(…), or a status column."
                )
        if selection.ids is None and (warning := self.warning):
            raise InvalidState(
                f"{warning} To {action} those of {name!r}, choose them by their ids. "
                f"`{self._db.program} queues dead` lists them."
            )

    def _prepare(
        self, action: Action, ids: Sequence[object] | None, conn: Connection
    ) -> tuple[Counter[Any] | None, Sequence[Reference]]:
        """Return how often each id is given, and the references to the rows if the action deletes them."""
        is_move = action is Action.REPLAY and self._has_own_table
        deletes = is_move or action is Action.PURGE
        with self._explaining_refusals("read"):
            self._ids_after(None, 0, conn)
            self._is_indexed = not self._has_own_table or _has_index(conn, self._dead.id)
            self._driver = conn.dialect.driver
            checked = None if ids is None else Counter(checked_ids(conn, self._dead, ids))
            return checked, self._read_references(conn, self._dead.table, is_move=is_move) if deletes else ()

    def _change_in_chunks(self, run: _Run, ids: Sequence[Any], progress: ProgressCallback | None) -> bool:
        """Change the rows with these ids. Return False once the limit is reached."""
        rest = list(ids)
        while rest and run.has_room(1):
            size = BATCH if self._is_indexed else PAGE
            size = size if run.limit is None else min(size, run.limit - run.count)
            if not self._try_chunk(run, rest[:size]):
                perform(partial(self._check_statements, run.action))
                self._change_halves(run, rest[:size])
            del rest[:size]
            if progress is not None:
                progress(run.count)
        return run.has_room(1)

    def _change_halves(self, run: _Run, refused: Sequence[Any]) -> None:
        """Try each half of a refused chunk, so that one row doesn't keep the others dead."""
        if not (half := len(refused) // 2):
            run.results.append(RowsResult(0, conflicts=1))
            return
        for ids in (refused[:half], refused[half:]):
            if not self._try_chunk(run, ids):
                self._change_halves(run, ids)

    def _try_chunk(self, run: _Run, ids: Sequence[Any]) -> bool:
        """Change rows in one transaction. Return False if the database has refused that, so that nothing changed."""
        try:
            chunk = perform(partial(self._change_chunk, run, ids), RunOn.OWN if run.dry_run else RunOn.CALLER)
        except Ignored:
            return False
        except DBAPIError as error:
            if not is_refusal(self._db, error):
                raise
            return False
        run.add(chunk)
        if run.action is Action.REPLAY and chunk.result and not run.dry_run:
            self._db.wakeups.wake({self._queue.name})
        return True

    def _check_statements(self, action: Action, conn: Connection) -> None:
        """Raise `DatabaseError` if the database refuses the change whatever its rows are."""
        with self._explaining_refusals(action):
            self._write(conn, action, [None])

    def _change_chunk(self, run: _Run, ids: Sequence[Any], conn: Connection) -> _Chunk:
        if not run.dry_run:
            self._db.dialect.connector.share_transaction(conn, self._db)
        with self._explaining_refusals(run.action):
            result = self._choose(conn, run, ids)
        if run.dry_run or not result:
            return _Chunk(result, run.entry)
        self._write(conn, run.action, result.ids)
        if conn.execute(sa.select(self._dead.stored_id).where(self._among(result.ids)).limit(1)).first():
            raise Ignored
        return _Chunk(result, self._audit(conn, run, result))

    def _audit(self, conn: Connection, run: _Run, chunk: RowsResult) -> int:
        """Add a chunk to the audit row, which names the changed rows while they are few. Return that row's id."""
        detail: dict[str, object] = {"queue": self._queue.name, "table": self._dead.description.name}
        if run.count + chunk.count <= AUDITED_IDS:
            detail["rows"] = [id_text(each) for result in (*run.results, chunk) for each in result.ids]
        if run.entry is not None and run.count <= AUDITED_IDS:
            replace_detail(conn, self._db, run.entry, detail)
        return note_more(conn, self._db, run.action, AuditContext(detail, run.by), run.entry, chunk.count)

    def _write(self, conn: Connection, action: Action, ids: Sequence[Any]) -> None:
        if action is Action.PURGE:
            if dead_row_changes.delete(conn, self._dead, self._among(ids)) > len(ids):
                raise Ignored
        else:
            dead_row_changes.replay(conn, self._db, self._queue, self._dead, ids, self._among(ids))

    def _choose(self, conn: Connection, run: _Run, ids: Sequence[Any]) -> RowsResult:
        """Lock the dead rows among these, unless it is a dry run. Return which can be changed, and why others can't."""
        select_dead = sa.select(self._dead.id).where(self._among(ids))
        is_running = running_condition(self._db, self._dead)
        select_free = select_dead if is_running is None else select_dead.where(sa.case((is_running, 1), else_=0) == 0)
        free = Counter(conn.scalars(select_free if run.dry_run else select_free.with_for_update(skip_locked=True)))
        rows = Counter(conn.scalars(select_dead))
        not_dead = max(0, len(ids) - len(rows))

        def leave_out(skipped: set[Any]) -> int:
            return sum(rows.pop(each, 0) for each in skipped)

        held = leave_out({each for each in rows if free[each] != rows[each]})
        for consumer in self._place.consumers:
            held += leave_out(set(self._held_by(conn, consumer, list(rows))))
        conflicts = 0
        repeated = 0
        if run.given is not None:  # a statement can't tell the rows with one id apart
            repeated += leave_out({each for each, copies in rows.items() if copies > max(run.given[each], 1)})
        if rows and run.action is Action.REPLAY and self._has_own_table:
            taken = conn.scalars(sa.select(self._queue.id).where(by_ids(self._db, self._queue, list(rows))))
            conflicts = leave_out(set(taken))
            repeated += leave_out({each for each, copies in rows.items() if copies > 1})
        referenced = Counter[str]()
        for table, keeps in run.references:
            if rows and keeps is not None:
                chosen = sa.select(self._dead.id).where(self._among(list(rows)))
                referenced[str(table)] += leave_out(set(conn.scalars(chosen.where(keeps(chosen)))))
        changed, too_many = _within_limit(run, ids, rows)
        return RowsResult(len(changed), conflicts, held, dict(+referenced), not_dead, repeated + too_many, changed)

    def _held_by(self, conn: Connection, consumer: Subscription[Any], ids: Sequence[Any]) -> Iterator[Any]:
        """Yield the ids of the rows that a consumer of the dead letters is running.

        It can't claim a row that this transaction has locked. So a key that is free now needn't stay locked.
        """
        if not ids:
            return
        queue = TableQueue(self._db, consumer, Timing(0, 0))
        id_type: Any = sa.BigInteger() if isinstance(self._dead.id.type, sa.Integer) else self._dead.id.type
        id_ = sa.column(self._dead.id.name, id_type)  # the consumer can have another id column
        rows = sa.select(id_).select_from(queue.table).where(id_.in_(ids), *queue.open)
        if (is_running := running_condition(self._db, queue)) is not None:
            yield from conn.scalars(rows.where(is_running)).all()
        if isinstance(queue.claim, AdvisoryLock) and self._db.holds_by_session:
            statement = candidates.select_candidates(queue).add_columns(id_).where(id_.in_(ids), *queue.open)
            for row in conn.execute(statement).all():
                keys = keys_of(queue, candidates.Candidate(row.rl_id, queue.mutex_values_of(row)))
                if not all(self._is_free(conn, key) for key in keys):
                    yield row[-1]

    def _is_free(self, conn: Connection, key: str) -> bool:
        if is_free := try_key(conn, self._db, key):
            release_last_keys(conn, self._db)
        return is_free

    def _effect(self, action: Action, references: Sequence[Reference]) -> str:
        table = self._dead.description.name
        warning = "" if self.warning is None else f"{self.warning} "
        if action is Action.PURGE:
            effect = f"{warning}The rows are deleted permanently from your table {table!r}."
            if reached := ", ".join(repr(str(each.table)) for each in references if each.keeps is None):
                effect += f" Foreign keys also delete or change the rows that refer to them, in {reached}."
            return effect
        effect = f"{warning}The rows"
        if self._has_own_table:
            effect += f" move from table {table!r} to {self._queue.description.name!r}. They"
        effect += " are due again, with all their attempts. Their work may be half done."
        if warning:
            effect += f" The handler of {self._queue.name!r} runs them, wherever they came from."
        if self._queue.fifo:
            effect += " Each goes ahead of the newer rows of its group, although some of those may have run already."
        return effect


def _with_error(db: Database, place: DeadPlace, text: str | None) -> DeadPlace:
    """Return the rows whose error contains `text`, or all for None. Raises `ArgumentError`."""
    if text is None:
        return place
    if (column := place.description._definition.roles.get("error")) is None:
        raise ArgumentError(
            f"Table {place.description.name!r} stores no errors, so its rows can't be selected by one. Choose them "
            "by their ids, or set error= in the QueueTable."
        )
    return replace(place, conditions=(*place.conditions, db.dialect.contains([column.name], in_any_case(text))))


def _has_index(conn: Connection, column: sa.Column[Any]) -> bool:
    inspector = sa.inspect(conn)
    table = column.table.name, conn.schema_for_object(column.table)
    keys = [
        each["column_names"] for each in (*inspector.get_indexes(*table), *inspector.get_unique_constraints(*table))
    ]
    return any(key[:1] == [column.name] for key in (*keys, inspector.get_pk_constraint(*table)["constrained_columns"]))


def _within_limit(run: _Run, ids: Sequence[Any], rows: Counter[Any]) -> tuple[tuple[Any, ...], int]:
    """Return the id of each row that fits the limit, in the order of `ids`.

    The rows with one id change together. Also return the number of those that would have crossed the limit.
    """
    in_order = {id_: n for n, id_ in enumerate(ids)}
    chosen = list[Any]()
    too_many = 0
    for id_ in sorted(rows, key=lambda each: in_order.get(each, 0)):
        if run.has_room(len(chosen) + rows[id_]):
            chosen += [id_] * rows[id_]
        elif run.has_room(len(chosen) + 1):
            too_many += rows[id_]
    return tuple(chosen), too_many


def _names(subscriptions: Sequence[Subscription[Any]]) -> str:
    return " or ".join(repr(each.name) for each in subscriptions)
