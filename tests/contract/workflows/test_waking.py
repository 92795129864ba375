"""One round of the waker treats each job by its own state and its own wait (U9, U10)."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from datetime import timedelta
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock.features.steps import waking
from rowlock.store import schema
from support.databases import Database
from support.jobtable import NOON, JobTable
from support.races import Blocker

LATER = NOON + timedelta(days=1)


@pytest.fixture
def jobs(migrated_database: Database) -> Iterator[JobTable]:
    with JobTable(migrated_database) as made:
        yield made


def insert(jobs: JobTable, table: sa.Table, rows: list[dict[str, Any]]) -> None:
    jobs.db.run(lambda conn, _: conn.execute(table.insert(), rows).close())


def signals(jobs: JobTable) -> dict[int, str]:
    query = sa.select(schema.signal.c.job_id, schema.signal.c.status)
    return jobs.db.run(lambda conn, _: {row.job_id: row.status for row in conn.execute(query)})


def due(jobs: JobTable) -> list[int]:
    return [row.id for row in jobs.rows() if row.run_at == NOON]


@pytest.mark.core
def test_a_signal_wakes_only_its_idle_job_and_stays_new_for_a_busy_one(jobs: JobTable, database: Database) -> None:
    # contract: U9
    waits, waits_for_other, has_waited, locked = (jobs.add(run_at=LATER, queue=queue)[0] for queue in "abcd")
    [running], [ended] = [each.id for each in jobs.running(run_at=LATER)], jobs.add(state="succeeded")
    step = {"name": "s", "kind": "signal", "number": 1, "value": "", "started_at": NOON, "saved_at": NOON}
    steps = dict.fromkeys((waits, locked, running), ("paid", "waiting"))
    steps |= {waits_for_other: ("shipped", "waiting"), has_waited: ("paid", "done")}
    insert(jobs, schema.step, [step | {"job_id": id, "signal_name": n, "status": s} for id, (n, s) in steps.items()])
    signal = {"name": "paid", "status": "new", "value": "1", "sent_at": NOON}
    insert(jobs, schema.signal, [signal | {"job_id": id} for id in (*steps, ended, ended + 1)])
    expected = dict.fromkeys((waits, waits_for_other, has_waited), "seen") | {running: "new", ended: "reported"}

    with ExitStack() as other_worker:
        if is_locked := database.dialect != "sqlite":
            other_worker.enter_context(Blocker(database)).lock_row("rowlock_job", id=locked)
        woken = jobs.db.run(waking.wake)

    assert signals(jobs) == expected | {locked: "new" if is_locked else "seen"}
    assert (woken.queues, due(jobs)) == (({"a"}, [waits]) if is_locked else ({"a", "d"}, [waits, locked]))


def test_a_parent_that_is_still_running_is_woken_after_it_has_left(jobs: JobTable) -> None:
    # contract: U10
    [idle], [_], [leaving] = jobs.add(run_at=LATER, queue="a"), jobs.add(run_at=LATER), jobs.running(run_at=LATER)

    with jobs.db.engine().connect() as conn, jobs.db.transaction(conn):
        assert waking.wake_parents(conn, jobs.db, [idle, leaving.id]) == {"a"}

    assert (due(jobs), signals(jobs)) == ([idle], {leaving.id: "new"})
