"""One round of the waker treats each job by its own state and its own wait (U9, U10)."""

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


def insert(table: JobTable, into: sa.Table, rows: list[dict[str, Any]]) -> None:
    table.db.run(lambda conn, _: conn.execute(into.insert(), rows).close())


def signals(table: JobTable) -> dict[int, str]:
    query = sa.select(schema.signal.c.job_id, schema.signal.c.status)
    return table.db.run(lambda conn, _: {row.job_id: row.status for row in conn.execute(query)})


def due(table: JobTable) -> list[int]:
    return [row.id for row in table.rows() if row.run_at == NOON]


@pytest.mark.core
def test_a_signal_wakes_only_its_idle_job_and_stays_new_for_a_busy_one(
    frozen_table: JobTable, database: Database
) -> None:
    # contract: U9
    waits, waits_for_other, has_waited, locked = (frozen_table.add(run_at=LATER, queue=queue)[0] for queue in "abcd")
    [running], [ended] = [each.id for each in frozen_table.running(run_at=LATER)], frozen_table.add(state="succeeded")
    step = {"name": "s", "kind": "signal", "number": 1, "value": "", "started_at": NOON, "saved_at": NOON}
    steps = dict.fromkeys((waits, locked, running), ("paid", "waiting"))
    steps |= {waits_for_other: ("shipped", "waiting"), has_waited: ("paid", "done")}
    insert(
        frozen_table,
        schema.step,
        [step | {"job_id": id, "signal_name": n, "status": s} for id, (n, s) in steps.items()],
    )
    signal = {"name": "paid", "status": "new", "value": "1", "sent_at": NOON}
    insert(frozen_table, schema.signal, [signal | {"job_id": id} for id in (*steps, ended, ended + 1)])
    expected = dict.fromkeys((waits, waits_for_other, has_waited), "seen") | {running: "new", ended: "reported"}

    with ExitStack() as other_worker:
        if is_locked := database.dialect != "sqlite":
            other_worker.enter_context(Blocker(database)).lock_row("rowlock_job", id=locked)
        woken = frozen_table.db.run(waking.wake)

    assert signals(frozen_table) == expected | {locked: "new" if is_locked else "seen"}
    assert (woken.queues, due(frozen_table)) == (({"a"}, [waits]) if is_locked else ({"a", "d"}, [waits, locked]))


def test_a_parent_that_is_still_running_is_woken_after_it_has_left(frozen_table: JobTable) -> None:
    # contract: U10
    [idle] = frozen_table.add(run_at=LATER, queue="a")
    frozen_table.add(run_at=LATER)
    [leaving] = frozen_table.running(run_at=LATER)

    with frozen_table.db.engine().connect() as conn, frozen_table.db.transaction(conn):
        assert waking.wake_parents(conn, frozen_table.db, [idle, leaving.id]) == {"a"}

    assert (due(frozen_table), signals(frozen_table)) == ([idle], {leaving.id: "new"})
