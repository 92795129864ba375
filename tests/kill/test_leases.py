"""A healthy job never starts twice, however long it runs and whatever it does to its process (L4, L5)."""

import pytest
import sqlalchemy as sa

from support.story import Table, complaints, logged, mostly_slow, wait_logged

pytestmark = pytest.mark.usefixtures("bystanders")
SERVERS = pytest.mark.databases(
    "postgresql", "mariadb", "mysql", reason="L5: on SQLite the lease covers the timeout instead"
)


# contract: L4, L7, K3
@pytest.mark.alone
@mostly_slow("postgresql", ("postgresql", "mariadb", "mysql"))  # L5: SQLite's lease covers the timeout
def test_long_blocking_and_cpu_bound_handlers_keep_their_leases(kill_kit, engine: sa.Engine, dialect: str) -> None:
    kit = kill_kit(
        """
    options = {"max_attempts": 3, "timeout": 60, "lease": 1.5}

    def burn(seconds: float) -> None:
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            sum(range(1000))

    def sync(ctx: Context) -> None:
        note("start", ctx)
        time.sleep(5.2) if ctx.job == "sleeps" else burn(4.6)
        note("end", ctx)

    async def asynchronous(ctx: Context) -> None:
        note("start", ctx)
        if ctx.job == "waits":
            await asyncio.sleep(5.2)
        elif ctx.job == "fills":
            # Give the loop's default executor more calls than it has threads.
            loop = asyncio.get_running_loop()
            await asyncio.gather(*(loop.run_in_executor(None, time.sleep, 0.4) for _ in range(40)))
        else:
            await asyncio.to_thread(threading.Event().wait, 0.3)    # all have started
            burn(4.6)
        note("end", ctx)

    for name in ("sleeps", "burns"):
        jobs.job(name=name, **options)(sync)
    for name in ("waits", "fills", "blocks"):
        jobs.job(name=name, **options)(asynchronous)
    """,
        job={"workers": 8, "poll_ms": 50},
    )
    for job in kit.module.jobs.jobs:
        job.enqueue()
    table, worker = Table(engine), kit.start()
    kit.wait_for("start", 5)
    idle = kit.start().ready()
    kit.wait_for("end", 5, timeout=60)
    table.wait(lambda rows: all(row.state == "succeeded" for row in rows), story=kit.story)
    assert {row.attempt for row in table.rows()} == {1}
    assert {one.pid for one in kit.effects("start")} == {worker.pid}
    assert len(kit.effects("start")) == 5
    assert f"job {table.one('blocks').id} ('blocks')" in wait_logged(worker, "WARNING", "event loop blocked")
    assert len(logged([worker], "WARNING")) == 1
    assert not logged([idle], "WARNING")
    assert not complaints(kit.workers)


# contract: L5, L1
@pytest.mark.databases("sqlite", reason="L5: only on SQLite does a handler's write transaction block renewal")
@pytest.mark.alone
def test_a_handler_may_hold_sqlites_write_lock_for_nine_tenths_of_its_lease(kill_kit, engine: sa.Engine) -> None:
    kit = kill_kit(
        """
    import sqlite3

    @jobs.job(name="writes", max_attempts=3, timeout=4.9, lease=5)
    def writes(ctx: Context) -> None:
        begun = time.monotonic()
        note("start", ctx)
        connection = sqlite3.connect(os.environ["ROWLOCK_TEST_URL"].removeprefix("sqlite:///"), isolation_level=None)
        connection.execute("BEGIN IMMEDIATE")
        time.sleep(4.5 - (time.monotonic() - begun))
        connection.execute("COMMIT")
        connection.close()
        note("end", ctx)
    """,
        job={"poll_ms": 50},
    )
    kit.module.writes.enqueue()
    table = Table(engine)
    kit.start()
    kit.wait_for("start")
    kit.start()
    table.wait(lambda rows: rows[0].state == "succeeded", story=kit.story)
    assert table.one("writes").attempt == len(kit.effects("start")) == 1
    assert not complaints(kit.workers)


# contract: L4, L1
@SERVERS
@pytest.mark.slow
def test_holding_the_gil_past_the_lease_settles_nothing_twice(kill_kit, engine: sa.Engine) -> None:
    kit = kill_kit(
        """
    import ctypes

    @jobs.job(name="work", max_attempts=3, timeout=60, lease=1)
    def work(ctx: Context) -> None:
        note("start", ctx)
        if ctx.attempt == 1:
            ctypes.PyDLL(None).usleep(3_000_000)    # holds the GIL
            note("late", ctx)
            return
        hold("second", ctx)
    """,
        job={"poll_ms": 50},
    )
    kit.module.work.enqueue()
    table, worker = Table(engine), kit.start()
    kit.wait_for("start")
    kit.start()
    kit.wait_for("second")
    kit.wait_for("late")
    wait_logged(worker, "WARNING", "attempt 1 lost its claim")
    assert (table.one("work").state, table.one("work").attempt) == ("running", 2)
    kit.release("second")
    table.wait(lambda rows: rows[0].state == "succeeded", story=kit.story)
    assert len(kit.effects("start")) == 2


# contract: L4, L7
@SERVERS
@pytest.mark.slow
def test_twenty_jobs_each_outlast_ten_lease_periods(kill_kit, engine: sa.Engine) -> None:
    kit = kill_kit(
        """
    @jobs.job(name="work", max_attempts=3, timeout=60, lease=2)
    def work(ctx: Context) -> None:
        note("start", ctx)
        time.sleep(20)
    """,
        job={"workers": 20, "poll_ms": 50},
    )
    kit.module.work.enqueue_many([None] * 20)
    table, worker = Table(engine), kit.start()
    kit.wait_for("start", 20)
    kit.start()
    table.wait(lambda rows: all(row.state == "succeeded" for row in rows), 60, kit.story)
    assert {one.pid for one in kit.effects("start")} == {worker.pid}
    assert len(kit.effects("start")) == 20
    assert not complaints(kit.workers)


HOLDS_THE_GIL = """
    import ctypes

    @jobs.job(name="report", max_attempts=1, timeout=600, lease={lease})
    def report(ctx: Context) -> None:
        end = time.monotonic() + {seconds}
        while time.monotonic() < end:
            ctypes.PyDLL(None).usleep({call_ms} * 1000)
            ctx.progress(1)
"""


# contract: L4, P2
@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_handler_that_holds_the_gil_keeps_the_default_lease(kill_kit, engine: sa.Engine) -> None:
    # Several such handlers get the GIL in a random order, so `bench/gil.py` measures them.
    kit = kill_kit(HOLDS_THE_GIL.format(lease=None, seconds=100, call_ms=1_000), job={"workers": 4, "lease_ms": 60_000})
    kit.module.report.enqueue()
    worker = kit.start()
    table = Table(engine)
    table.wait(lambda rows: all(row.finished_at for row in rows), 200, kit.story)
    assert {row.state for row in table.rows()} == {"succeeded"}
    assert not logged([worker], "WARNING", "is failing")


# contract: L4
@SERVERS
@pytest.mark.slow
@pytest.mark.alone
@pytest.mark.parametrize(
    ("lease", "calls"),
    [(30, [(0.6, 3.3), (26.5, 1)]), (9, [(held, 1.3) for held in (0.6, 0.6, 4, 0.6, 0.6, 0.6, 4)])],
    ids=["a long call after a short one", "many calls"],
)
def test_early_renewals_keep_a_lease_through_stalls(
    kill_kit, engine: sa.Engine, lease: int, calls: list[tuple[float, float]]
) -> None:
    kit = kill_kit(
        f"""
    import ctypes

    @jobs.job(name="parse", max_attempts=1, timeout=120, lease={lease})
    def parse(ctx: Context) -> None:
        time.sleep(0.5)
        for held_s, pause_s in {calls}:
            ctypes.PyDLL(None).usleep(round(held_s * 1e6))    # holds the GIL
            time.sleep(pause_s)
    """
    )
    kit.module.parse.enqueue()
    kit.start()
    table = Table(engine)
    table.wait(lambda rows: rows[0].finished_at, 90, kit.story)
    assert table.one("parse").state == "succeeded"


# contract: L4
@pytest.mark.usefixtures("database")
def test_a_call_that_holds_the_gil_for_a_whole_lease_is_named_in_the_log(kill_kit) -> None:
    kit = kill_kit(HOLDS_THE_GIL.format(lease=4, seconds=1, call_ms=6_000))
    kit.module.report.enqueue()
    worker = kit.start()
    line = wait_logged(worker, "WARNING", "lost its claim")
    assert "GIL" in line
    assert 'executor="process"' in line
    assert not logged([worker], "WARNING", "is failing")
