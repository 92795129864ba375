"""How long a cancel takes to reach a child beside many waiting parents, and what an idle worker reads meanwhile.

It runs on PostgreSQL. The other parents are copies of a real one.
"""

from __future__ import annotations

import logging
import time
from contextlib import closing

import sqlalchemy as sa

from bench.places import place
from bench.steps import metered
from rowlock import App, Context

PARENTS = 100_000
IDLE_S = 20
STATISTICS_DELAY_S = 11
MAX_WAIT_S = 30
IDS = {"id", "job_id", "batch_id", "parent_id", "waits_for_id"}
BUFFERS = sa.text(
    "SELECT sum(heap_blks_hit + heap_blks_read + idx_blks_hit + idx_blks_read) FROM pg_statio_user_tables"
)


def seconds_until(conn: sa.Connection, rows: str) -> str:
    """Wait until such a row exists, and return how long that took."""
    began = time.monotonic()
    while not conn.exec_driver_sql(f"SELECT 1 FROM {rows}").first():
        if time.monotonic() - began > MAX_WAIT_S:
            return f"more than {MAX_WAIT_S} s"
        time.sleep(0.02)
    return f"{time.monotonic() - began:.2f} s"


def copy_family(conn: sa.Connection) -> None:
    """Copy the only parent and its child. Parents get odd ids, and each child the next one."""
    for table in ("rowlock_job", "rowlock_step", "rowlock_batch", "rowlock_batch_job"):
        names = conn.exec_driver_sql(f"SELECT * FROM {table}").keys()
        values = ", ".join(f"{name} + 2 * i" if name in IDS else name for name in names)
        copies = f"SELECT {values} FROM {table}, generate_series(1, {PARENTS - 1}) i"
        conn.exec_driver_sql(f"INSERT INTO {table} OVERRIDING SYSTEM VALUE {copies}")
        conn.exec_driver_sql(f"VACUUM ANALYZE {table}")


def main() -> None:
    logging.disable()  # a parent fails on purpose
    with (
        place("postgresql") as here,
        closing(App(here.url, max_attempts=1, timeout=60)) as app,
        here.engine().connect() as conn,
        metered(here) as usage,
    ):

        @app.job(name="ship")
        def ship() -> None: ...

        @app.job(name="order")
        def order(ctx: Context) -> None:
            ctx.child("ship", ship.using(delay="14d").prepare())

        app.migrate()
        order.enqueue()
        with app.worker_thread():
            seconds_until(conn, "rowlock_batch WHERE waits_for_id IS NOT NULL")
        copy_family(conn)

        with app.worker_thread():
            time.sleep(STATISTICS_DELAY_S)
            buffers = conn.scalar(BUFFERS)
            statements = usage().statements
            time.sleep(IDLE_S)
            print(f"idle: {(usage().statements - statements) / IDLE_S:.1f} statements a second")
            print(f"idle: {(conn.scalar(BUFFERS) - buffers) / IDLE_S:.0f} buffers a second")

            child = 2 * PARENTS
            app.jobs.cancel(child - 1)
            print("parent to child:", seconds_until(conn, f"rowlock_job WHERE id = {child} AND state = 'cancelled'"))
            parent = child - 3
            app.jobs.cancel(parent + 1)
            print("child to parent:", seconds_until(conn, f"rowlock_job WHERE id = {parent} AND hold IS NULL"))


if __name__ == "__main__":
    main()
