"""Stored jobs for the rows that read them. They are written with SQL, because a worker would take too long."""

from typing import Any

import sqlalchemy as sa

from bench.features.harness import Run, finish, keys
from bench.places import settle_down
from rowlock import Job
from rowlock.store import schema

_ENDED = "attempt = 1, claimed_at = created_at, finished_at = created_at"
_ERROR = "error_category = 'failed', error_class = 'shop.Declined'"
STATES = {
    "due": "state = 'pending'",
    "succeeded": f"state = 'succeeded', {_ENDED}",
    "dead": f"state = 'dead', {_ENDED}, {_ERROR}",
    "due again": f"attempt = 1, claimed_at = created_at, {_ERROR}",
}


def add_jobs(run: Run, job: Job[..., Any], count: int, state: str) -> None:
    """Add jobs with the `keys` of that count, in one of the `STATES`."""
    first_id = min(each.id for each in run.app.enqueue_many([job.using(key=key).prepare(0) for key in keys(count)]))
    run.here.execute(f"UPDATE rowlock_job SET {STATES[state]} WHERE id >= {first_id}")
    settle_down(run.here)


def add_waiting_jobs(run: Run, count: int) -> None:
    """Write jobs as their waits leave them. A third each sleeps, waits for a signal, and waits for one shared child."""
    app = run.new_app()
    app.migrate()
    later = app.job(name="child")(finish).using(delay="1d")
    child = later.enqueue(0).id
    later.enqueue_many(range(count))
    job, batch = schema.job.c, schema.batch.c

    def copy(table: sa.Table, where: sa.ColumnElement[bool], **values: Any) -> sa.Insert:
        columns = [each if isinstance(each, sa.ColumnElement) else sa.literal(each) for each in values.values()]
        return table.insert().from_select(list(values), sa.select(*columns).where(where))

    sleeps, signals, parents = ((job.id > child) & (job.id % 3 == rest) for rest in range(3))
    step = {"job_id": job.id, "name": "wait", "number": 1, "status": "waiting"}
    step |= {"started_at": job.created_at, "saved_at": job.created_at}
    children = f'{{"jobs":["child"],"children":[[{child},0]],"failed":{{}}}}'
    engine = run.here.engine()
    with engine.connect() as conn:
        for statement in (
            schema.job.update().where(job.id > child).values(claimed_at=job.created_at),
            copy(
                schema.batch,
                parents,
                job=job.job,
                request="",
                parent_id=job.id,
                waits_for_id=child,
                created_at=job.run_at,
            ),
            copy(schema.batch_job, batch.waits_for_id == child, batch_id=batch.id, job_id=child),
            copy(schema.step, sleeps, **step, kind="sleep", value="null", until=job.run_at),
            copy(schema.step, signals, **step, kind="signal", value="null", until=job.run_at, signal_name="go"),
            copy(
                schema.step,
                parents & (batch.parent_id == job.id),
                **step,
                kind="children",
                value=children,
                batch_id=batch.id,
            ),
        ):
            conn.execute(statement)
    engine.dispose()
    settle_down(run.here)
