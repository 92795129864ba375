"""Find out where a table's due rows are, without reading the rows that aren't due yet.

A query in claim order would scan all future rows that have a higher priority. An idle poll would scan every future row.
"""

from collections.abc import Sequence
from time import monotonic
from typing import Any, NamedTuple

import sqlalchemy as sa
from sqlalchemy import Column, ColumnElement
from sqlalchemy.engine import Connection

from rowlock.features.queue_tables.sql.dialects import table_dialect
from rowlock.features.queue_tables.sql.time_precision import now_for
from rowlock.store.sql_context import SqlContext

MAX_LEVELS = 24
"""The maximum number of distinct priorities to probe separately. Above this, claims use one ordered scan."""
SLOW_S = 0.02
"""After a claim slower than this, the next claims probe the index per priority to skip rows that aren't due."""
KEEP_PROBING_S = 60.0
"""How long claims keep probing per priority after a slow claim."""
REUSE_POLL_S = 0.1
"""A claim reuses the index ranges of a poll that is at most this old."""


class Span(NamedTuple):
    """An index range to claim from, as WHERE conditions and ORDER BY columns."""

    where: tuple[ColumnElement[bool], ...]
    order: tuple[ColumnElement[Any], ...]
    index_name: str | None = None
    """The name of the index that supports `order`."""


class DueIndex:
    """A finder of due rows that probes the table's index once per priority.

    `open` has the conditions for rows that aren't done, `order` is the claim order, and `equality_columns` names the
    columns that a claim compares for equality.
    """

    def __init__(
        self,
        id_column: Column[Any],
        priority: Column[Any] | None,
        run_at: Column[Any] | None,
        *,
        open: tuple[ColumnElement[bool], ...],
        order: tuple[ColumnElement[Any], ...],
        equality_columns: frozenset[str],
    ) -> None:
        self._id = id_column
        self._priority = priority
        self._run_at = run_at
        self._table = id_column.table
        self._open = open
        self._claim_order = order
        self._equality_columns = equality_columns
        self._index_order: tuple[ColumnElement[Any], ...] | None = None
        """The columns of the index for finding due rows. Empty without such an index, and None before the lookup."""
        self._index_name: str | None = None
        self._levels: tuple[Any, ...] = ()
        """The priorities seen in the last poll. Discovering a new priority costs another query."""
        self._last_poll: tuple[float, list[Span]] = (float("-inf"), [])
        self._probes_until = float("-inf")
        self._skip_other_formats_until = float("-inf")
        """The monotonic time until which polls skip timestamps in non-standard formats, after a slow scan."""
        self._last_probe_count = 0
        """The number of subqueries in the last poll."""

    def due(self, conn: Connection, db: SqlContext, conditions: Sequence[ColumnElement[bool]]) -> list[Span] | None:
        """Return the index ranges that contain due rows, in claim order.

        Return None without a suitable index, or once there are more than `MAX_LEVELS` priorities (levels).
        """
        if self._run_at is None:
            return None
        if self._index_order is None:
            self._index_order, self._index_name = self._find_index(conn, db)
        order = self._index_order
        if not order:
            return None
        due_ranges = self._due_ranges(db, self._run_at)
        while True:
            known_levels = self._levels  # read once, because another thread's poll can replace it
            level_ranges = self._level_ranges(known_levels)
            spans = [Span((*level, due), order, self._index_name) for level in level_ranges for due in due_ranges]
            # Any due row is enough, but without ORDER BY the database may scan the whole table to find one.
            row_probes = [
                self._first_value(db, sa.literal_column("1"), *conditions, *span.where, order=order[:-1])
                for span in spans
            ]
            values = self._probe(conn, [*row_probes, *self._level_probes(db, order, known_levels)])
            due_rows = values[: len(spans)]
            levels = values[len(spans) :]

            current_levels = tuple(sorted(set(levels) - {None}))
            if len(current_levels) > MAX_LEVELS:
                # From now on, act as if there were no index.
                self._levels = ()
                self._index_order = ()
                return None
            self._levels = current_levels
            if not set(current_levels).issubset(known_levels):
                continue  # no span has covered the new priority, and more priorities may follow it
            due_spans = [span for span, row in zip(spans, due_rows, strict=True) if row is not None]
            self._last_poll = monotonic(), due_spans
            return due_spans

    def _level_ranges(self, levels: Sequence[Any]) -> list[tuple[ColumnElement[bool], ...]]:
        """Return the conditions for each known priority, in claim order. A table without priorities is one range."""
        priority = self._priority
        if priority is None:
            return [()]
        ranges: list[tuple[ColumnElement[bool], ...]] = [(priority == level,) for level in levels]
        if priority.nullable:
            ranges.insert(0, (priority.is_(None),))
        return ranges

    def _level_probes(
        self, db: SqlContext, order: Sequence[ColumnElement[Any]], levels: Sequence[Any]
    ) -> list[ColumnElement[Any]]:
        """Return subqueries for the smallest priority of the open rows, and for the next one after each known one."""
        priority = self._priority
        if priority is None:
            return []
        up_to_priority = order[:-2]  # without `run_at` and the id
        starts = [priority.is_not(None), *(priority > level for level in levels)]
        return [self._first_value(db, priority, *self._open, start, order=up_to_priority) for start in starts]

    def _probe(self, conn: Connection, probes: Sequence[ColumnElement[Any]]) -> Sequence[Any]:
        """Return the values of these subqueries, from one statement.

        If it is slow, polls leave out the ranges for timestamps in non-standard formats for a while.
        """
        started_at = monotonic()
        values = conn.execute(sa.select(*(probe.label(f"rl_{n}") for n, probe in enumerate(probes)))).one()
        duration_s = monotonic() - started_at
        is_repeated = (
            len(probes) == self._last_probe_count
        )  # a statement's first run is mostly SQLAlchemy's compile time
        self._last_probe_count = len(probes)
        if is_repeated and duration_s > SLOW_S:
            self._skip_other_formats_until = monotonic() + 50 * duration_s  # so slow scans take 2% of the time
        return values

    def _due_ranges(self, db: SqlContext, run_at: Column[Any]) -> list[ColumnElement[bool]]:
        """Return conditions for the index ranges in which `run_at` can be due, starting with NULL."""
        ranges: list[ColumnElement[bool]] = [run_at.is_(None)] if run_at.nullable else []
        ranges.append(run_at <= now_for(db, run_at))
        if db.clock.bound is not None or monotonic() >= self._skip_other_formats_until:
            ranges += db.dialect.time_columns.other_format_ranges(run_at, db.clock.host_now())
        return ranges

    def for_claim(self, conn: Connection, db: SqlContext, conditions: Sequence[ColumnElement[bool]]) -> list[Span]:
        """Return the index ranges to claim from.

        Reuse the ranges of a very recent poll. After a slow claim, probe each priority. Otherwise return one
        unrestricted range.
        """
        (polled_at, polled_spans), self._last_poll = self._last_poll, (float("-inf"), [])
        if polled_spans and monotonic() - polled_at < REUSE_POLL_S:
            return polled_spans
        if monotonic() < self._probes_until and (spans := self.due(conn, db, conditions)) is not None:
            return spans
        return [Span((), self._claim_order)]

    @property
    def is_plain(self) -> bool:
        """Whether a claim should use one query in claim order, instead of probing each priority."""
        if self._run_at is None:
            return True
        now = monotonic()
        polled_at, spans = self._last_poll
        return now >= self._probes_until and not (spans and now - polled_at < REUSE_POLL_S)

    def note_claim_duration(self, seconds: float) -> None:
        """Record the duration of a claim's query. After a slow query, claims probe each priority for a minute."""
        if seconds > SLOW_S:
            self._probes_until = monotonic() + KEEP_PROBING_S

    def _first_value(
        self, db: SqlContext, column: ColumnElement[Any], *where: ColumnElement[bool], order: Sequence[Any]
    ) -> ColumnElement[Any]:
        statement = sa.select(column).select_from(self._table).where(*where).order_by(*order)
        limited = statement.limit(sa.literal_column("1", sa.Integer()))
        return table_dialect(db).with_index_hint(limited, self._table, self._index_name).scalar_subquery()

    def _find_index(self, conn: Connection, db: SqlContext) -> tuple[tuple[ColumnElement[Any], ...], str | None]:
        """Return the columns and the name of an index in claim order, or no columns if there is none."""
        table = self._table
        order = [column.name for column in (self._priority, self._run_at) if column is not None]
        by_name = {column.name: column for column in table.c}
        for index in sa.inspect(conn).get_indexes(table.name, schema=conn.schema_for_object(table)):
            names = [name or "" for name in index["column_names"]]
            order_start = names.index(order[0]) if order[0] in names else 0
            if names[order_start : order_start + len(order)] == order and self._equality_columns.issuperset(
                names[:order_start]
            ):
                start = 0 if table_dialect(db).orders_nulls else order_start
                return (*(by_name[name] for name in names[start : order_start + len(order)]), self._id), index["name"]
        return (), None
