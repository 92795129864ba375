"""Two schedulers that race for a cursor enqueue no duplicate and log no error (T5, T7)."""

import threading
from concurrent.futures import Future
from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest

from rowlock import App
from rowlock.features.schedules import changes, sql
from rowlock.features.schedules.declarations import ScheduleDefinition
from rowlock.features.schedules.schedule import schedule_of
from rowlock.store.connections.database import Database as Store
from support.databases import Database
from support.jobtable import NOON, JobTable
from support.races import in_background, wait_for_waiters
from support.schedulers import dispatch, register, rows
from support.waiting import BOUND

MINUTE = timedelta(minutes=1)


def job(cron: str | None = "* * * * *", name: str = "tick", **options: Any) -> Any:
    @App().job(max_attempts=1, timeout=1, name=name, schedule=cron, **options)
    def tick() -> None: ...

    return tick


def begun(table: JobTable, tick: Any) -> None:
    """Register the schedule, and advance the clock so that three occurrences are due."""
    register(table.db, tick._definition.app())
    table.clock.move(minutes=3)


class Pass:
    """A pass of a scheduler of its own, that waits while it holds its rows."""

    def __init__(self, table: JobTable, tick: Any) -> None:
        self.db = table.another()
        self._tick = tick
        self._advanced, self._go = threading.Event(), threading.Event()
        self._failing: BaseException | None = None

    def run_until_locked(self) -> Future[Any]:
        future = in_background(self._run)
        assert self._advanced.wait(BOUND)
        return future

    def commit(self) -> None:
        self._go.set()

    def fail(self, error: BaseException) -> None:
        self._failing = error
        self._go.set()

    def _run(self) -> Any:
        return dispatch(self.db, self._tick, self._hold)

    def _hold(self) -> None:
        self._advanced.set()
        assert self._go.wait(BOUND)
        if self._failing is not None:
            raise self._failing


def minutes(table: JobTable) -> list[int]:
    return [(row.run_at - NOON) // MINUTE for row in table.rows()]


@pytest.mark.databases("postgresql", "mariadb", "mysql", reason="T5: on SQLite, the second scheduler waits (see below)")
@pytest.mark.main
def test_a_second_scheduler_skips_a_cursor_that_is_held(frozen_table: JobTable) -> None:
    # contract: T5
    tick = job()
    begun(frozen_table, tick)
    first = Pass(frozen_table, tick)
    future = first.run_until_locked()
    assert dispatch(frozen_table.db, tick) is None
    first.commit()
    made = future.result(BOUND)
    assert made is not None
    assert len(made.ids) == 3
    assert dispatch(frozen_table.db, tick) is None
    assert minutes(frozen_table) == [1, 2, 3]


@pytest.mark.databases("sqlite", reason="T5: on other databases, the second scheduler skips the cursor (see above)")
@pytest.mark.main
def test_a_second_scheduler_waits_for_the_file_and_finds_nothing_left(
    frozen_table: JobTable, database: Database
) -> None:
    # contract: T5
    tick = job()
    begun(frozen_table, tick)
    first = Pass(frozen_table, tick)
    future = first.run_until_locked()
    second = in_background(lambda: dispatch(frozen_table.db, tick))
    first.commit()
    made = future.result(BOUND)
    assert made is not None
    assert second.result(BOUND) is None
    assert minutes(frozen_table) == [1, 2, 3]


def test_a_pass_that_fails_leaves_all_of_it_to_the_next(frozen_table: JobTable) -> None:
    # contract: T5, C3
    tick = job()
    begun(frozen_table, tick)
    first = Pass(frozen_table, tick)
    future = first.run_until_locked()
    first.fail(RuntimeError("ended"))
    with pytest.raises(RuntimeError, match="ended"):
        future.result(BOUND)
    assert minutes(frozen_table) == []
    assert rows(frozen_table.db)["tick"].cursor_at == NOON
    made = dispatch(frozen_table.db, tick)
    assert made is not None
    assert minutes(frozen_table) == [1, 2, 3]


def test_concurrent_registrations_create_one_cursor(frozen_table: JobTable) -> None:
    # contract: T4
    tick = job()
    other = frozen_table.another()
    register(frozen_table.db, tick._definition.app())
    frozen_table.clock.move(minutes=5)
    change(other, changes.create, tick._definition.app()._schedules.get("tick"))
    assert rows(frozen_table.db)["tick"].cursor_at == NOON


def test_a_change_waits_for_a_running_pass_and_retires_the_old_expression(
    frozen_table: JobTable, database: Database
) -> None:
    # contract: T7
    old, new = job("* * * * *"), job("*/2 * * * *")
    begun(frozen_table, old)
    other = frozen_table.another()
    first = Pass(frozen_table, old)
    future = first.run_until_locked()
    accepting = in_background(lambda: change(other, changes.accept, new._definition.app()._schedules.get("tick"), None))
    if database.dialect != "sqlite":
        wait_for_waiters(database)
    first.commit()
    assert future.result(BOUND) is not None
    assert accepting.result(BOUND) is True
    frozen_table.clock.move(minutes=3)
    assert dispatch(frozen_table.db, old) is None
    made = dispatch(other, new)
    assert made is not None
    assert minutes(frozen_table) == [1, 2, 3, 4, 6]


@pytest.mark.databases("postgresql", "mariadb", "mysql", reason="T5: SQLite has one writer")
@pytest.mark.main
def test_the_cursors_of_name_and_alias_are_locked_together(frozen_table: JobTable) -> None:
    # contract: J4, T5: a program of the earlier name is in the middle of a pass
    old, new = job(name="old"), job(name="new", aliases=("old",))
    begun(frozen_table, old)
    register(frozen_table.db, new._definition.app())
    first = Pass(frozen_table, old)
    future = first.run_until_locked()
    assert dispatch(frozen_table.db, new) is None
    first.commit()
    assert future.result(BOUND) is not None
    dispatch(frozen_table.db, new)  # only moves the new name's cursor up to the alias's
    assert minutes(frozen_table) == [1, 2, 3]
    frozen_table.clock.move(minutes=1)
    assert dispatch(frozen_table.db, new) is not None
    assert dispatch(frozen_table.db, old) is None
    assert minutes(frozen_table) == [1, 2, 3, 4]


@pytest.mark.main("sqlite")
@pytest.mark.parametrize(("alias", "name"), [("a", "b"), ("b", "a")])
def test_overlap_sees_the_last_run_under_an_alias(frozen_table: JobTable, alias: str, name: str) -> None:
    # contract: J4, T6
    old, new = job(name=alias, overlap="skip"), job(name=name, aliases=(alias,), overlap="skip")
    begun(frozen_table, old)
    register(frozen_table.db, new._definition.app())
    dispatch(frozen_table.db, old)
    dispatch(frozen_table.db, new)
    frozen_table.clock.move(minutes=1)
    dispatch(frozen_table.db, new)
    assert minutes(frozen_table) == [1]


def run_time(table: JobTable) -> tuple[Any, ScheduleDefinition]:
    """A run-time schedule with three due runs."""
    tick = job(None)
    definition = ScheduleDefinition(
        ("s",), tick, schedule_of("* * * * *", {}, where=""), tick.prepare, "", declared=False
    )
    change(table.db, changes.put, definition)
    table.clock.move(minutes=3)
    return tick, definition


def change(db: Store, function: Any, *args: Any) -> Any:
    with db.engine().connect() as conn, db.transaction(conn):
        return function(conn, db, *args)


def test_a_delete_waits_for_a_running_pass(frozen_table: JobTable, database: Database) -> None:
    # contract: T10
    tick, _ = run_time(frozen_table)
    first, other = Pass(frozen_table, tick), frozen_table.another()
    future = first.run_until_locked()
    deleting = in_background(lambda: (change(other, changes.delete, "s", None), minutes(frozen_table)))
    if database.dialect != "sqlite":
        wait_for_waiters(database)
    first.commit()
    assert deleting.result(BOUND) == (True, [1, 2, 3])
    assert future.result(BOUND) is not None
    frozen_table.clock.move(minutes=3)
    assert dispatch(frozen_table.db, tick) is None


def test_an_edit_during_a_pass_repeats_no_run(frozen_table: JobTable, database: Database) -> None:
    # contract: T10
    tick, definition = run_time(frozen_table)
    first, other = Pass(frozen_table, tick), frozen_table.another()
    future = first.run_until_locked()
    edited = replace(definition, schedule=schedule_of("*/2 * * * *", {}, where=""))
    putting = in_background(lambda: change(other, changes.put, edited))
    if database.dialect != "sqlite":
        wait_for_waiters(database)
    first.commit()
    assert (future.result(BOUND) is not None, putting.result(BOUND)) == (True, False)
    frozen_table.clock.move(minutes=3)
    dispatch(frozen_table.db, tick)
    assert minutes(frozen_table) == [1, 2, 3, 4, 6]


# contract: T6, L2
@pytest.mark.main("sqlite")
def test_a_scheduler_that_stalls_before_its_lock_enqueues_the_latest_run(frozen_table: JobTable, monkeypatch) -> None:
    tick, lock_due = job(catch_up="latest"), sql.lock_due
    begun(frozen_table, tick)

    def stall(*arguments: Any) -> Any:
        frozen_table.clock.move(minutes=2)
        return lock_due(*arguments)

    monkeypatch.setattr(sql, "lock_due", stall)
    dispatch(frozen_table.db, tick)
    assert rows(frozen_table.db)["tick"].last_run_at == NOON + 5 * MINUTE
