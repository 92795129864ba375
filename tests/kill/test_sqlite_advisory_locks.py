"""On SQLite, advisory locks live in one process. A second process is refused until the first is gone (C6)."""

import time

import pytest
import sqlalchemy as sa

from support.kill_tables import TABLES, Rows
from support.waiting import wait_until

pytestmark = pytest.mark.databases("sqlite", reason="C6: other databases use real advisory locks")

VIDEOS = """
videos = queue("videos", AdvisoryLock("one"))
jobs.subscribe(videos, max_attempts=3, dead_letter=metadata.tables["dead_videos"], timeout=30)
"""
SOURCE = f"""{TABLES}
async def cut(ctx: Context) -> None:
    note("start", ctx)
    await ahold("middle", ctx)

{VIDEOS.strip()}(cut)

@jobs.job(name="mail", max_attempts=3, timeout=30, queue="mails")
def mail(ctx: Context) -> None:
    note("mail", ctx)
"""


# contract: C6
@pytest.mark.foundation("On SQLite, one process serves advisory locks")
def test_one_process_at_a_time_serves_keyed_tables_of_a_file(kill_kit, engine: sa.Engine) -> None:
    kit = kill_kit(SOURCE)
    rows = Rows(kit, engine)
    first = kit.start().ready()
    rows.add("videos", {"id": 1, "attempt": 1}, {"id": 2, "attempt": 1})
    kit.wait_for("start")

    second = kit.start()
    assert second.wait() != 0
    assert f"process {first.pid} already serves queue tables" in second.stderr
    assert "this worker can't serve 'videos'" in second.stderr
    assert "--queue" in second.stderr

    kit.start("--queue", "mails").ready()  # any worker can serve a queue without advisory locks
    kit.module.mail.enqueue()
    kit.wait_for("mail")
    assert len(kit.effects("start")) == 1

    first.kill()
    killed = time.monotonic()
    kit.release("middle")
    third = kit.start().ready()
    again = kit.wait_for("start", 3)[1:]  # without waiting for the lease, which covers the 30 s timeout
    assert {(each.pid, each.record, each.attempt) for each in again} == {(third.pid, 1, 2), (third.pid, 2, 1)}
    assert time.monotonic() - killed < 15
    third.term()
    assert third.wait() == 0
    kit.start().ready()


# contract: C6
def test_a_dead_workers_child_does_not_keep_the_file_lock(kill_kit, engine: sa.Engine) -> None:
    kit = kill_kit(
        f"""{TABLES}
def fork(ctx: Context) -> None:
    child = os.fork()
    if child == 0:
        time.sleep(60)
        os._exit(0)
    note(f"child {{child}}", ctx)
    time.sleep(60)

{VIDEOS.strip()}(fork)
"""
    )
    rows = Rows(kit, engine)
    first = kit.start().ready()
    rows.add("videos", {"id": 1, "attempt": 1})
    wait_until(kit.effects)
    first.kill()
    kit.start().ready()
