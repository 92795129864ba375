"""Results of jobs whose workers are killed (P1)."""

from typing import Any

import pytest
import sqlalchemy as sa

from support.kill import only_in_workers
from support.story import Table
from support.waiting import wait_until

SOURCE = """
from rowlock.worker.attempts import attempt

@jobs.job(name="count", max_attempts=5, timeout=60, keep_result="1h")
async def count(ctx: Context) -> int:
    note("start", ctx)
    return ctx.attempt

# Between the end of the handler and its settlement, the first worker stands still until it is killed.
end = attempt.Attempt.close
def close(self, how):
    if self.record.attempt == 1:
        note("ended", self.context())
        return
    end(self, how)
""" + only_in_workers("attempt.Attempt.close = close")


# contract: P1, L1
@pytest.mark.sql("postgresql")
def test_a_worker_that_dies_before_the_settlement_leaves_no_result(kill_kit: Any, engine: sa.Engine) -> None:
    kit = kill_kit(SOURCE, job={"poll_ms": 20})
    record = kit.module.count.enqueue().id
    first = kit.start()
    kit.wait_for("ended")
    assert kit.module.app.jobs.result(record) is None
    first.kill()
    Table(engine).end_leases()
    for _ in range(2):
        kit.start().ready()
    wait_until(lambda: kit.module.app.jobs.get(record).state == "succeeded", 30, kit.story)
    assert kit.module.count.result(record) == 2
    assert [effect.attempt for effect in kit.effects("start")] == [1, 2]
