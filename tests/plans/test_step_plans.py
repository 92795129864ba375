"""After a burst of workflows, no query reads all waits for each job, although the statistics are old (D7, S5)."""

from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock.features.steps.cancelling import cancelled_parents
from rowlock.features.steps.inspection import stuck_waits
from rowlock.features.steps.positions import count_positions
from rowlock.features.steps.waking import find_unread_of, wake
from rowlock.model.attempts.settlement import Phase, State
from rowlock.store import schema
from rowlock.store.admin import orphans, relatives
from rowlock.store.admin.by_state import NEAR
from rowlock.store.admin.counts import count_jobs
from rowlock.store.admin.records import Filter, list_
from rowlock.store.admin.scan import scan_jobs
from rowlock.store.jobs.sagas import held_up_by_descendant
from support.databases import Database
from support.jobtable import NOON, JobTable
from support.plans import measure

JOBS = 2_000
KEEP_STATISTICS = {
    "postgresql": "ALTER TABLE rowlock_step SET (autovacuum_enabled = false)",
    **dict.fromkeys(("mariadb", "mysql"), "ALTER TABLE rowlock_step STATS_AUTO_RECALC = 0"),
}
QUERIES: dict[str, Callable[[sa.Connection, Any], object]] = {
    "positions": lambda conn, db: count_positions(conn, db, 50),
    "step": lambda conn, db: list_(conn, db, Filter(State.PENDING, values={"step": "rare"}), limit=50, after=None),
    "scheduled": lambda conn, db: list_(conn, db, Filter(State.PENDING, Phase.SCHEDULED), limit=50, after=None),
    "stuck": lambda conn, db: list(stuck_waits(conn, db)),
    "held up": lambda conn, db: held_up_by_descendant(conn, db, range(1, 201)),
    "wake": wake,
    "cancelled": lambda conn, db: cancelled_parents(conn, db, [1, JOBS - 1]),
    "unread": lambda conn, db: find_unread_of(conn, db, [1, JOBS - 1]),
}


@pytest.fixture
def frozen_table(database: Database) -> Iterator[JobTable]:
    with JobTable(database, wait_ms=60_000) as made:
        yield made


def test_a_jobs_wait_is_found_by_its_id(
    frozen_table: JobTable, engine: sa.Engine, dialect: str
) -> None:  # contract: D7, S5
    ids, job = frozen_table.add(JOBS), schema.job.c
    step = {"number": 0, "value": "null", "started_at": NOON, "saved_at": NOON, "batch_id": None}
    done = [step | {"job_id": id, "name": "first", "kind": "step", "status": "done"} for id in ids]
    waits = [
        step
        | {"job_id": id, "name": "wait", "status": "waiting", "kind": "children" if id % 2 else "sleep", "batch_id": id}
        for id in ids
    ]
    batches = [{"id": id, "job": "", "request": "", "created_at": NOON, "waits_for_id": ids[1]} for id in ids]
    signals = [{"job_id": id, "name": "go", "status": "new", "value": "1", "sent_at": NOON} for id in ids[:200]]
    with engine.begin() as conn:
        if dialect in KEEP_STATISTICS:
            conn.exec_driver_sql(KEEP_STATISTICS[dialect])
        conn.execute(schema.job.update().values(claimed_at=NOON, run_at=NOON + timedelta(days=9_999)))
        conn.execute(schema.job.update().where(job.id % 2 == 1).values(hold="children", wait_key="held", run_at=None))
        for each, rows in ((schema.step, done + waits), (schema.batch, batches), (schema.signal, signals)):
            conn.execute(each.insert(), rows)

    def cost(conn: sa.Connection, db: Any, name: str) -> int:
        read = measure(conn, lambda: QUERIES[name](conn, db))
        return max(read.rows, read.pages)

    costs = {name: frozen_table.db.run(cost, name) for name in QUERIES}
    assert max(costs.values()) <= 25 * JOBS, costs
    assert max(costs["cancelled"], costs["unread"]) <= JOBS / 8, costs


@pytest.mark.parametrize("statistics", ["old", "new"])
def test_a_claimed_childs_parents_are_found_by_its_id(
    frozen_table: JobTable, engine: sa.Engine, dialect: str, statistics: str
) -> None:  # contract: U11, S5
    """Each job is the only child of the one before, except every third, which begins a workflow."""
    ids, job = frozen_table.add(3 * JOBS), schema.job.c
    parents = [id for id in ids[:-1] if id % 3]
    batches = [{"id": id, "job": "", "request": "", "created_at": NOON, "parent_id": id} for id in parents]
    members = [{"batch_id": id, "job_id": id + 1} for id in parents]
    step = {"name": "c", "kind": "children", "status": "waiting", "number": 0, "value": "null"}
    steps = [step | {"job_id": id, "batch_id": id, "started_at": NOON, "saved_at": NOON} for id in parents]
    requests = [{"job_id": id, "asked_at": NOON} for id in ids if id % 6 == 1]
    with engine.begin() as conn:
        if dialect in KEEP_STATISTICS:
            conn.exec_driver_sql(KEEP_STATISTICS[dialect])
        for each, rows in ((schema.batch, batches), (schema.batch_job, members), (schema.step, steps)):
            conn.execute(each.insert(), rows)
        conn.execute(schema.cancel.insert(), requests)
        conn.execute(schema.job.update().where(job.id % 3 != 1).values(batch_id=job.id - 1))
    if statistics == "new":
        with frozen_table.db.engine().connect() as conn:
            for each in (schema.job, schema.batch, schema.batch_job, schema.step, schema.cancel):
                conn.exec_driver_sql(f"ANALYZE {'TABLE ' * (dialect in {'mariadb', 'mysql'})}{each.name}")

    read = frozen_table.db.run(lambda conn, db: measure(conn, lambda: orphans.find(conn, db, [ids[602], ids[605]])))
    assert read.answer.keys() == {ids[601], ids[602]}
    assert max(read.rows, read.pages) <= JOBS / 8, read.plans

    for find, relative in (
        (relatives.cancelled_with, 602),
        (relatives.replayed_with, None),
        (relatives.waiting_parents, 600),
    ):
        read = frozen_table.db.run(lambda conn, db, find=find: measure(conn, lambda: find(conn, db, [ids[601]])))
        assert read.answer == (set() if relative is None else {ids[relative]})
        assert max(read.rows, read.pages) <= JOBS / 8, read.plans


@pytest.mark.sql("mariadb", "mysql")
def test_the_children_of_a_first_fan_out_are_checked_without_their_siblings(
    frozen_table: JobTable, engine: sa.Engine, dialect: str
) -> None:  # contract: U11, S5
    if dialect in {"mariadb", "mysql"}:  # keep the statistics of empty tables
        with engine.begin() as conn:
            for each in (schema.batch, schema.batch_job, schema.step):
                conn.exec_driver_sql(f"ALTER TABLE {each.name} STATS_AUTO_RECALC = 0")
                conn.exec_driver_sql(f"ANALYZE TABLE {each.name}")
    parent, *children = frozen_table.add(3 * JOBS)
    step = {"name": "c", "kind": "children", "status": "waiting", "number": 0, "value": "null"}
    with engine.begin() as conn:
        conn.execute(schema.batch.insert().values(id=7, job="", request="", created_at=NOON, parent_id=parent))
        conn.execute(schema.batch_job.insert(), [{"batch_id": 7, "job_id": id} for id in children])
        conn.execute(schema.step.insert().values(job_id=parent, batch_id=7, started_at=NOON, saved_at=NOON, **step))
        conn.execute(schema.cancel.insert().values(job_id=parent, asked_at=NOON))
        conn.execute(schema.job.update().where(schema.job.c.id != parent).values(batch_id=7))
        if dialect == "postgresql":  # it takes no index hint, so a claim of 64 reads all members until autovacuum comes
            conn.exec_driver_sql("ANALYZE rowlock_job, rowlock_batch, rowlock_batch_job")

    def check(conn: sa.Connection, db: Any, claimed: list[int]) -> None:
        read = measure(conn, lambda: orphans.find(conn, db, claimed))
        assert read.answer.keys() == set(claimed)
        assert read.rows <= 15 * len(claimed), read.plans

    for size in (1, 4, 16, 64):
        frozen_table.db.run(check, children[600 : 600 + size])


@pytest.mark.databases("postgresql", reason="S5: its plan for a join changes with the data")
def test_counting_sleeping_workflows_reads_no_finished_job(frozen_table: JobTable) -> None:  # contract: S5, H6
    sleeping = 1_500
    jobs = f"""
INSERT INTO rowlock_job (job, fingerprint, payload, max_attempts, timeout_ms, state, run_at, finished_at)
SELECT 'a', 'f', '{{}}', 3, 1000, CASE WHEN mod(n, 10) = 0 THEN 'pending' ELSE 'succeeded' END, '2999-01-01',
       CASE WHEN mod(n, 10) > 0 THEN now() END FROM generate_series(1, {10 * sleeping}) n"""
    steps = """
INSERT INTO rowlock_step (job_id, name, kind, number, status, value, started_at, saved_at)
SELECT id, 'nap', 'sleep', 1, CASE state WHEN 'pending' THEN 'waiting' ELSE 'done' END, 'null', now(), now()
  FROM rowlock_job ORDER BY id"""
    with frozen_table.db.engine().connect() as conn:
        for statement in (jobs, steps, "VACUUM ANALYZE rowlock_job, rowlock_step"):
            conn.exec_driver_sql(statement)
        read = measure(conn, lambda: count_jobs(conn, frozen_table.db, [State.PENDING]))
        of_other_job = Filter(values={"waiting": True, "job": "other"})
        listed = measure(conn, lambda: list_(conn, frozen_table.db, of_other_job))
        scanned = measure(
            conn, lambda: scan_jobs(conn, frozen_table.db, of_other_job, limit=50, after=None, timeout_s=60)
        )
    assert [each.waiting for each in read.answer] == [sleeping]
    assert read.rows <= 2 * sleeping, read.plans
    assert listed.answer.items == []
    assert listed.rows <= NEAR + 2 * sleeping, listed.plans
    assert scanned.answer.items == []
    assert scanned.rows <= listed.rows, scanned.plans
