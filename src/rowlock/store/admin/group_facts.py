"""Find out what is true of all jobs of a failure group, so that its newest job doesn't speak for the others.

The groups come from an index that has neither messages nor attempts. Reading every job would take several times as
long, so these queries read only the rare jobs that matter, and compare a limited number of errors.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Any

from sqlalchemy import BigInteger, ColumnElement, Select, column, func, literal_column, select, text, union_all
from sqlalchemy.engine import Connection

from rowlock.model.attempts.settlement import State
from rowlock.model.attempts.steps import Compensation
from rowlock.store.admin import half_done
from rowlock.store.admin.by_state import FAILING_STATES, IS_FAILING, by_index, by_recent_ids, id_order
from rowlock.store.admin.causes import LOCATION, MESSAGE
from rowlock.store.admin.counts import OTHERS, FailureGroup
from rowlock.store.dialects.base import fetch
from rowlock.store.job_sql import IS_SAGA
from rowlock.store.sql_context import SqlContext
from rowlock.store.sql_text import as_str, uncached

MAX_COMPARED = 1_000
"""How many of the newest errors are compared in each state: once for the larger groups, and once for the others."""
_KEY = "job, error_category, error_class"
_Key = tuple[Any, ...]
"""A group's state, followed by the columns `_KEY`."""


def with_facts(conn: Connection, db: SqlContext, groups: Sequence[FailureGroup]) -> list[FailureGroup]:
    """Return the groups with their half done jobs, their sagas' phases, and whether their errors differ."""
    if not groups:
        return []
    half_done_jobs = _count_half_done(conn, db, groups)
    sagas = _unfinished_sagas(conn, db, groups)
    compared = _compare_errors(conn, db, [each for each in groups if each.job != OTHERS])
    described: list[FailureGroup] = []
    for group in groups:
        facts: dict[str, Any] = {
            "half_done": min(half_done_jobs[_key(group)], group.count),  # more can have died since the survey
            "compensations": _compensations(group, sagas[_key(group)]),
        }
        if errors := compared.get(group.latest_id):
            least = (errors.least_message, errors.least_place)
            greatest = (errors.last_message, errors.last_place)
            facts["errors_differ"] = least != greatest or (False if errors.jobs == group.count else None)
            facts["compared_error"] = least
        described.append(replace(group, **facts))
    return described


def _key(group: FailureGroup) -> _Key:
    return group.state, group.job, group.category, group.error_class


def _by_group(groups: Sequence[FailureGroup], rows: Iterable[Sequence[Any]]) -> Iterator[tuple[_Key, Any]]:
    """Yield the key of each row's group, and the row's last value. The rows begin with the parts of a key."""
    keys = set(map(_key, groups))
    for *stored, value in rows:
        key = tuple(map(as_str, stored))
        yield key if key in keys else (key[0], OTHERS, None, None), value


def _count_half_done(conn: Connection, db: SqlContext, groups: Sequence[FailureGroup]) -> Counter[_Key]:
    if all(each.state is State.PENDING for each in groups):
        return Counter()
    dead = [each for each in groups if each.state is State.DEAD]
    is_cut = any(each.job == OTHERS for each in dead)
    errors = None if is_cut else [(each.category, each.error_class) for each in dead]
    rows: list[Sequence[Any]] = [(*key, 1) for _, *key in half_done.ancestors(conn, db, errors)]
    source = " WHERE ".join(by_index(db, State.DEAD))
    for condition in half_done.interruptions("rowlock_job", errors):
        rows += fetch(conn, text(f"SELECT 'dead', {_KEY}, COUNT(*) FROM {source} AND {condition} GROUP BY {_KEY}"))
    counts = Counter[_Key]()
    for key, count in _by_group(groups, rows):
        counts[key] += count
    return counts


def _unfinished_sagas(conn: Connection, db: SqlContext, groups: Sequence[FailureGroup]) -> dict[_Key, Counter[str]]:
    """Count each group's unfinished sagas by their phase. They have an index of their own."""
    sagas = defaultdict[_Key, Counter[str]](Counter)
    if not any(each.sagas > each.compensated for each in groups):
        return sagas
    is_retrying = f"{db.dialect.is_still(*FAILING_STATES)} AND {IS_FAILING}"
    statement = f"""
SELECT compensation, CASE WHEN state = 'running' THEN 'pending' ELSE state END, {_KEY}, COUNT(*) FROM rowlock_job
 WHERE {IS_SAGA} AND ({db.dialect.is_still(State.DEAD, State.BLOCKED)} OR ({is_retrying})) GROUP BY 1, 2, 3, 4, 5"""
    rows = [(*key, (as_str(phase), count)) for phase, *key, count in fetch(conn, text(statement))]
    for key, (phase, count) in _by_group(groups, rows):
        sagas[key][phase] += count
    return sagas


def _compensations(group: FailureGroup, unfinished: Counter[str]) -> frozenset[str | None]:
    counts = {
        None: group.count - group.sagas,
        Compensation.DONE.value: group.compensated,
        Compensation.DROPPED.value: group.sagas - group.compensated - unfinished.total(),
        **unfinished,
    }
    return frozenset(phase for phase, count in counts.items() if count > 0)


def _compare_errors(conn: Connection, db: SqlContext, groups: Sequence[FailureGroup]) -> dict[int, Any]:
    """Return the extremes of each group's newest messages and locations, by the id of its newest job."""
    alike = defaultdict[tuple[State, bool], list[FailureGroup]](list)
    for group in groups:  # a flood of one error must not use up the limit of the small groups
        alike[group.state, group.count > MAX_COMPARED].append(group)
    parts = [_comparison(db, state, members) for (state, _), members in alike.items()]
    return {row.latest_id: row for row in fetch(conn, union_all(*parts))} if parts else {}


def _comparison(db: SqlContext, state: State, groups: Sequence[FailureGroup]) -> Select[*tuple[Any, ...]]:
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
        .where(uncached(in_state), *wanted)
        .order_by(order.desc())
        .limit(literal_column(str(MAX_COMPARED)))
        .subquery()
        .select()
        for table, in_state, order in _sources(db, state, groups)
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


def _sources(db: SqlContext, state: State, groups: Sequence[FailureGroup]) -> list[tuple[str, str, ColumnElement[int]]]:
    """Return the table, the condition and the order of each read that finds these groups' newest jobs."""
    states = FAILING_STATES if state is State.PENDING else [state]
    if state is State.PENDING and groups[0].count > MAX_COMPARED:  # their index would have to sort the whole flood
        return [(*by_recent_ids(db, states, max(each.latest_id for each in groups)), column("id", BigInteger))]
    return [(*by_index(db, each), id_order(db, each)) for each in states]


def _is_one_of(db: SqlContext, name: str, values: set[str | None]) -> ColumnElement[bool]:
    if None in values:
        return func.coalesce(column(name), "").in_([db.dialect.as_text(each or "") for each in values])
    return column(name).in_([db.dialect.as_text(each or "") for each in values])
