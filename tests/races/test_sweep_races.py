"""Sweeps that race with replays, row locks and other sweeps (N2, N3, L2)."""

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
from sqlalchemy.exc import DBAPIError

from rowlock.features.retention import sql as sweep
from rowlock.features.retention import sweep_lease
from rowlock.features.retention.registry import Lifecycles
from rowlock.features.retention.tables import SweptTable
from rowlock.store.connections.database import Database as Store
from support.databases import Database
from support.jobtable import JobTable, statements
from support.races import Blocker, in_background, wait_for_waiters

pytestmark = pytest.mark.usefixtures("bystanders")
OLD = timedelta(days=8)
EVERY = timedelta(hours=1)


def subject(db: Store) -> SweptTable:
    found = Lifecycles({}, lambda: ["default"]).swept_tables(db, {}, [])
    return next(each for each in found if each.name == "rowlock_job")


def ended(table: JobTable, number: int) -> list[int]:
    at = table.now() - OLD
    return table.add(number, state="succeeded", created_at=at, run_at=at, finished_at=at, attempt=1)


def sweep_lease_of(table: JobTable) -> sweep_lease.SweepLease:
    taken = table.db.run(sweep_lease.take, "one", EVERY, early=True)
    assert taken is not None
    return taken


def remove(db: Store, keys: list[Any], taken: sweep_lease.SweepLease) -> Callable[[], int]:
    return lambda: db.run(sweep.remove_rows, subject(db), 0, keys, taken)


def left(table: JobTable) -> list[int]:
    return [row.id for row in table.rows()]


@pytest.mark.main
def test_a_record_that_is_replayed_between_check_and_deletion_survives(table: JobTable) -> None:
    # contract: N2, N3
    first, second, third = ended(table, 3)
    page = table.db.run(sweep.find_due, subject(table.db), 0, None)
    assert page.keys == [(first,), (second,), (third,)]
    table.change(first, state="pending", finished_at=None)
    table.change(second, finished_at=table.now())  # it ran again, and ended just now
    assert remove(table.db, page.keys, sweep_lease_of(table))() == 1
    assert left(table) == [first, second]


@pytest.mark.databases("postgresql", "mariadb", "mysql", reason="C7: on SQLite one transaction writes at a time")
@pytest.mark.main
def test_a_row_that_somebody_holds_is_skipped_and_waited_for_by_nobody(table: JobTable, database: Database) -> None:
    # contract: N3, L2
    # With only five rows, MariaDB would scan the table and wait.
    table.add(2_000, state="dead", finished_at=table.now())
    ids = ended(table, 5)
    page = table.db.run(sweep.find_due, subject(table.db), 0, None)
    with Blocker(database) as blocker:
        blocker.lock_row("rowlock_job", id=ids[2])
        assert remove(table.db, page.keys, sweep_lease_of(table))() == 4
        blocker.execute("UPDATE rowlock_job SET state = 'pending', finished_at = NULL WHERE id = :id", id=ids[2])
        blocker.commit()
    assert [row.id for row in table.rows() if row.state != "dead"] == [ids[2]]


@pytest.mark.databases("sqlite", reason="C7: other databases lock single rows")
def test_a_replay_that_holds_the_file_is_seen_by_the_deletion_that_waited_for_it(
    table: JobTable, database: Database
) -> None:
    # contract: N3, L2
    first, second = ended(table, 2)
    page = table.db.run(sweep.find_due, subject(table.db), 0, None)
    taken = sweep_lease_of(table)
    with Blocker(database) as blocker:
        blocker.execute("UPDATE rowlock_job SET state = 'pending', finished_at = NULL WHERE id = :id", id=first)
        late = in_background(remove(table.db, page.keys, taken))
        wait_for_waiters(database)
        blocker.commit()
        assert late.result(10) == 1
    assert left(table) == [first]
    assert second not in left(table)


def test_two_sweepers_at_once_delete_each_row_once(table: JobTable) -> None:
    # contract: N3
    ids = ended(table, 600)
    other, taken = table.another(), sweep_lease_of(table)
    keys = [(id_,) for id_ in ids]

    def all_of_them(db: Store, parts: list[list[Any]]) -> int:
        deleted = 0
        for part in parts:
            try:
                deleted += remove(db, part, taken)()
            except DBAPIError as error:  # MySQL's DELETE also locks neighbours, and a sweep repeats it after a deadlock
                if not db.dialect.errors.is_conflict(error):
                    raise
        return deleted

    parts = [keys[start : start + 50] for start in range(0, 600, 50)]
    one = in_background(lambda: all_of_them(table.db, parts))
    two = in_background(lambda: all_of_them(other, parts))
    deleted = one.result(60) + two.result(60)
    again = all_of_them(table.db, parts)  # any rows that were skipped because they were locked
    assert deleted + again == 600
    assert left(table) == []


@pytest.mark.main("sqlite")
def test_a_sweeper_that_lost_its_lease_deletes_nothing(table: JobTable) -> None:
    # contract: N3
    ids = ended(table, 3)
    mine = sweep_lease_of(table)
    table.db.run(sweep_lease.release, mine, timedelta(0))
    assert table.another().run(sweep_lease.take, "two", EVERY, early=True) is not None
    with pytest.raises(sweep_lease.SweepLeaseLost):
        remove(table.db, [(id_,) for id_ in ids], mine)()
    assert left(table) == ids


@pytest.mark.parametrize("has_ended_again", [False, True])
def test_a_batch_whose_jobs_were_all_replayed_sends_no_delete(table: JobTable, has_ended_again: bool) -> None:
    # contract: N3
    [id_] = ended(table, 1)
    taken = sweep_lease_of(table)
    if has_ended_again:
        table.change(id_, finished_at=table.now())
    else:
        table.change(id_, state="pending", finished_at=None)
    with statements(table.db.engine()) as sent:
        assert remove(table.db, [(id_,)], taken)() == 0
    assert not [each for each in sent if each.startswith("DELETE")]
    assert left(table) == [id_]
