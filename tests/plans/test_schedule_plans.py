"""A scheduler pass reads only its schedule's cursor and last job, however large the tables are (S5, T5, T6)."""

from datetime import timedelta

import pytest
import sqlalchemy as sa

from rowlock import App
from rowlock.features.schedules import sql
from rowlock.features.schedules.dispatch import Dispatcher
from rowlock.features.schedules.resolver import Resolver
from rowlock.store import schema
from support.jobtable import NOON, JobTable
from support.plans import measure
from support.schedulers import dispatch, register

CURSORS = 5_000
RECORDS = 2_000


def analyze(engine: sa.Engine) -> None:
    with engine.begin() as connection:
        for table in ("rowlock_job", "rowlock_schedule"):
            mysql = engine.name in {"mysql", "mariadb"}
            connection.exec_driver_sql(f"ANALYZE TABLE {table}" if mysql else f"ANALYZE {table}")


@pytest.mark.parametrize("fresh", [False, True], ids=["old statistics", "fresh statistics"])
def test_a_pass_reads_one_cursor_and_one_record(frozen_table: JobTable, engine: sa.Engine, fresh: bool) -> None:
    # contract: S5, T5, T6
    jobs = App()

    @jobs.job(max_attempts=1, timeout=1, name="n" * 1_000, aliases=("older",), schedule="* * * * *", overlap="skip")
    def tick() -> None: ...

    analyze(engine)
    register(frozen_table.db, jobs)
    with engine.begin() as connection:
        times = {"cursor_at": NOON, "updated_at": NOON, "next_at": NOON + timedelta(days=1)}
        row = {"request": "", "timing": "", "backlog": "", **times}
        connection.execute(schema.schedule.insert(), [{"id": sql.id_of(str(n)), **row} for n in range(CURSORS)])
    frozen_table.add(RECORDS, job="n" * 1_000)
    frozen_table.clock.move(minutes=1)
    assert dispatch(frozen_table.db, tick) is not None
    if fresh:
        analyze(engine)
    frozen_table.db.close()
    frozen_table.clock.move(minutes=1)
    dispatcher = Dispatcher(Resolver(jobs, frozen_table.db), [tick], lambda call: call._request)
    with frozen_table.db.engine().connect() as conn:
        read = measure(conn, lambda: (sql.poll(conn, frozen_table.db), dispatcher.dispatch(conn, frozen_table.db))[1])
    assert read.answer.overlapped == {tick.name: 1}
    assert read.rows <= 100, read
    assert read.complaints == [], read
