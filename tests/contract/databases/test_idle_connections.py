"""MySQL's limit for silent transactions also closes connections that are idle in a pool (C8)."""

from collections.abc import Callable

import pytest
import sqlalchemy as sa

from rowlock import App
from support.waiting import wait_until


@pytest.mark.rest
@pytest.mark.databases("mysql", reason="C8: the others have a limit for transactions alone")
def test_a_call_logs_in_again_after_the_server_has_closed_its_connection(
    app_factory: Callable[..., App], engine: sa.Engine
) -> None:
    # contract: C8
    app = app_factory(max_attempts=1, timeout=60)

    @app.job
    def send(order: int) -> None: ...

    def is_open(session: int) -> bool:
        with engine.connect() as conn:
            return session in conn.exec_driver_sql("SHOW PROCESSLIST").scalars().all()

    with app.batch(send.prepare(0)) as batch:
        send.using(batch=batch).enqueue(1)
    app.enqueue_many([send.prepare(2), send.prepare(3)])
    session = app.databases["default"].run(lambda conn, _: conn.scalar(sa.func.connection_id()))
    wait_until(lambda: not is_open(session), timeout=60)
    assert all(each.created for each in app.enqueue_many([send.prepare(4), send.prepare(5)]))
    with app.batch(send.prepare(6)) as batch:
        send.using(batch=batch).enqueue(7)
    assert len(app.jobs.list().items) == 6  # without the callbacks of the open batches
