"""Find out what is true of all jobs of a failure group, so that its newest job doesn't speak for the others.

The groups come from an index that has neither messages nor attempts. Reading every job would take several times as
long, so these queries read only the rare jobs that matter, and compare a limited number of errors.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from sqlalchemy import BigInteger, ColumnElement, Select, column, func, literal_column, select, text, union_all
from sqlalchemy.engine import Connection

from rowlock.model.attempts.settlement import State
from rowlock.store.admin import half_done
from rowlock.store.admin.by_state import FAILING_STATES, IS_FAILING, by_index, id_order
from rowlock.store.admin.causes import LOCATION, MESSAGE
from rowlock.store.admin.counts import OTHERS, FailureGroup
from rowlock.store.dialects.base import fetch
from rowlock.store.sql_context import SqlContext
from rowlock.store.types import IS_SAGA, as_str, uncached

MAX_COMPARED = 1_000
"""How many of the newest errors are compared in each state: once for the larger groups, and once for the others."""
_KEY = "job, error_category, error_class"
_HALF_DONE = "half done"
"""Stands in place of a `compensation` in the counts."""


def with_facts(conn: Connection, db: SqlContext, groups: Sequence[FailureGroup]) -> list[FailureGroup]:
    """Return the groups with their half done jobs, their sagas' phases, and whether their errors differ."""
    if not groups:
        return []
    counts = _count_rare_jobs(conn, db, groups)
    compared = _compare_errors(conn, db, [each for each in groups if each.job != OTHERS])
    described: list[FailureGroup] = []
    for group in groups:
        phases = counts[_key(group)]
        half_done_jobs = min(phases.pop(_HALF_DONE, 0), group.count)
        phases[None] = group.count - phases.total()
        facts: dict[str, Any] = {"half_done": half_done_jobs, "compensations": frozenset(+phases)}
        if errors := compared.get(group.latest_id):
            least, greatest = (errors.least_message, errors.least_place), (errors.last_message, errors.last_place)
            facts["errors_differ"] = least != greatest or (False if errors.jobs == group.count else None)
            facts["compared_error"] = least
        described.append(replace(group, **facts))
    return described


def _key(group: FailureGroup) -> tuple[Any, ...]:
    return group.state, group.job, group.category, group.error_class


def _count_rare_jobs(
    conn: Connection, db: SqlContext, groups: Sequence[FailureGroup]
) -> dict[tuple[Any, ...], Counter[str | None]]:
    """Count each group's sagas by their phase, and its half done jobs."""
    dead = " WHERE ".join(by_index(db, State.DEAD))
    sources = [
        (State.DEAD, f"'{_HALF_DONE}'", f"{dead} AND {half_done.was_interrupted('rowlock_job')}"),
        (State.DEAD, "compensation", f"{dead} AND compensation IS NOT NULL"),
        (State.BLOCKED, "compensation", f"{' WHERE '.join(by_index(db, State.BLOCKED))} AND compensation IS NOT NULL"),
        (
            State.PENDING,
            "compensation",
            f"rowlock_job WHERE {IS_SAGA} AND {db.dialect.is_still(*FAILING_STATES)} AND {IS_FAILING}",
        ),
    ]
    states = {each.state for each in groups}
    statement = " UNION ALL ".join(
        f"SELECT '{state}', {_KEY}, {kind}, COUNT(*) FROM {source} GROUP BY 2, 3, 4, 5"
        for state, kind, source in sources
        if state in states
    )
    rows: list[Sequence[Any]] = fetch(conn, text(statement))
    if states != {State.PENDING}:
        rows += [(state, *error, _HALF_DONE, 1) for _, state, *error in half_done.ancestors(conn, db)]
    keys = set(map(_key, groups))
    counts = defaultdict[tuple[Any, ...], Counter[str | None]](Counter)
    for *stored, kind, count in rows:
        key = tuple(map(as_str, stored))
        counts[key if key in keys else (key[0], OTHERS, None, None)][as_str(kind)] += count
    return counts


def _compare_errors(conn: Connection, db: SqlContext, groups: Sequence[FailureGroup]) -> dict[int, Any]:
    """Return the extremes of each group's newest messages and locations, by the id of its newest job."""
    alike = defaultdict[tuple[State, bool], list[FailureGroup]](list)
    for group in groups:  # a flood of one error must not use up the limit of the small groups
        alike[group.state, group.count > MAX_COMPARED].append(group)
    parts = [_comparison(db, state, members) for (state, _), members in alike.items()]
    return {row.latest_id: row for row in fetch(conn, union_all(*parts))} if parts else {}


def _comparison(db: SqlContext, state: State, groups: Sequence[FailureGroup]) -> Select[Any]:
    wanted: list[ColumnElement[Any]] = [
        _is_one_of(db, "job", {each.job for each in groups}),
        _is_one_of(db, "error_category", {each.category for each in groups}),
        _is_one_of(db, "error_class", {each.error_class for each in groups}),
    ]
    if state is State.PENDING:  # the index of pending jobs has no names, so this would read all their rows
        wanted = [literal_column(IS_FAILING), *wanted[1:2]]
    newest = [
        select(column("id", BigInteger).label("newest_id"))
        .select_from(text(table))
        .where(text(in_state), *wanted)
        .order_by(id_order(db, each).desc())
        .limit(literal_column(str(MAX_COMPARED)))
        .subquery()
        .select()
        for each in (FAILING_STATES if state is State.PENDING else [state])
        for table, in_state in [by_index(db, each)]
    ]
    errors = (
        select(text(f"id, {_KEY}, {MESSAGE} AS message, {LOCATION} AS place"))
        .select_from(union_all(*newest).subquery(), text("rowlock_job"))
        .where(text("id = newest_id"))
    )
    extremes = {
        "latest_id": "MAX(id)",
        "jobs": "COUNT(*)",
        "least_message": "MIN(message)",
        "last_message": "MAX(message)",
        "least_place": "MIN(place)",
        "last_place": "MAX(place)",
    }
    columns: list[ColumnElement[Any]] = [literal_column(sql).label(name) for name, sql in extremes.items()]
    return (
        select(*columns)
        .select_from(errors.subquery())
        .group_by(text(_KEY))
        .having(uncached(f"MAX(id) {db.dialect.in_ids([each.latest_id for each in groups])}"))
    )


def _is_one_of(db: SqlContext, name: str, values: set[str | None]) -> ColumnElement[bool]:
    if None in values:
        return func.coalesce(column(name), "").in_([db.dialect.as_text(each or "") for each in values])
    return column(name).in_([db.dialect.as_text(each or "") for each in values])
