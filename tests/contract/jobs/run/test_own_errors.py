"""Only an error of the job's own connection can be an outage, and only if its code means one (L8, U4)."""

from collections.abc import Callable

import pytest
import sqlalchemy as sa

from rowlock import Context
from support.live import Live
from support.queue_tables import Queue
from support.waiting import wait_until_async

pytestmark = [
    pytest.mark.rest,
    pytest.mark.databases("postgresql", "mariadb", "mysql", reason="L8: SQLite's errors are never an outage"),
]

KINDS = pytest.mark.parametrize("kind", ["sync", "async", "step", "async step"])
Act = Callable[[sa.Connection], object]


def fail_with(conn: sa.Connection, state: str, number: int, message: str = "planted") -> None:
    """Let the server raise an error with PostgreSQL's `state`, or MySQL's `number`."""
    if conn.dialect.name == "postgresql":
        conn.exec_driver_sql(f"DO $$ BEGIN RAISE SQLSTATE '{state}'; END $$")
    conn.exec_driver_sql(f"SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = {number}, MESSAGE_TEXT = '{message}'")


def write_to_replica(engine: sa.Engine) -> None:
    with engine.connect() as replica:
        replica.exec_driver_sql("SET TRANSACTION READ ONLY")
        replica.exec_driver_sql("DELETE FROM rowlock_result")


async def is_failure(live: Live, kind: str, act: Act) -> bool:
    """Run a job whose first start calls `act`. Return whether that was a failure, rather than an outage."""
    starts: list[None] = []
    failures: list[BaseException] = []
    live.app.on_failure(lambda error, _: failures.append(error))

    def once(conn: sa.Connection) -> None:
        starts.append(None)
        if len(starts) == 1:
            act(conn)

    def work(ctx: Context) -> None:
        ctx.transaction("write", lambda: once(ctx.connection)) if "step" in kind else once(ctx.connection)

    async def awork(ctx: Context) -> None:
        if "step" in kind:
            await ctx.atransaction("write", lambda: ctx.aconnection.run_sync(once))
        else:
            await ctx.aconnection.run_sync(once)

    declare = live.jobs.job(name="work", max_attempts=2, backoff=600, timeout=60, transactional="step" not in kind)
    job = declare(awork if "async" in kind else work)
    async with live.worker():
        record = await live.until(job.enqueue(), lambda record: record.category or record.state == "succeeded")
    if record.state == "succeeded":
        assert (record.attempt, len(starts), failures) == (1, 2, [])
        return False
    assert (record.state, record.attempt, len(starts), len(failures)) == ("pending", 1, 1, 1)
    assert record.error_class.startswith("sqlalchemy.exc.")
    return True


@KINDS
async def test_an_error_of_another_connection_is_a_failure(live: Live, engine: sa.Engine, kind: str) -> None:
    # contract: L8, U4
    assert await is_failure(live, kind, lambda _: write_to_replica(engine))


@KINDS
@pytest.mark.parametrize(
    ("state", "number", "message"),
    [("25006", 1290, "running with the --super-read-only option"), ("53100", 1021, "disk full")],
    ids=["read-only", "disk full"],
)
async def test_a_failing_server_is_an_outage(live: Live, kind: str, state: str, number: int, message: str) -> None:
    # contract: L8, U4, V2
    assert not await is_failure(live, kind, lambda conn: fail_with(conn, state, number, message))


async def test_an_outage_stays_one_if_the_cleanup_fails_on_another_connection(live: Live, engine: sa.Engine) -> None:
    # contract: L8
    def act(conn: sa.Connection) -> None:
        try:
            fail_with(conn, "53100", 1021)
        finally:
            write_to_replica(engine)

    assert not await is_failure(live, "sync", act)


@pytest.mark.databases("postgresql", reason="L8: the codes are its own")
@pytest.mark.parametrize("kind", ["sync", "async"])
@pytest.mark.parametrize("state", ["08001", "08003", "08006", "57P01", "53300", "58P01", "58P02"])
async def test_a_foreign_server_or_a_missing_file_is_a_failure(live: Live, kind: str, state: str) -> None:
    # contract: L8: dblink and postgres_fdw pass such codes on, and the session stays open
    assert await is_failure(live, kind, lambda conn: fail_with(conn, state, 0))


@pytest.mark.databases("mariadb", "mysql", reason="L8: the code is theirs")
async def test_a_forbidden_file_is_a_failure(live: Live) -> None:  # contract: L8
    message = "running with the --secure-file-priv option"
    assert await is_failure(live, "sync", lambda conn: fail_with(conn, "", 1290, message))


@pytest.mark.parametrize("is_own", [False, True], ids=["another connection", "own connection"])
async def test_a_row_follows_the_same_rule(live: Live, engine: sa.Engine, form: str, is_own: bool) -> None:
    # contract: L8
    mail = Queue(live, form, "attempt", "run_at")
    attempts: list[int] = []
    failures: list[BaseException] = []
    live.app.on_failure(lambda error, _: failures.append(error))

    def send(body: str, ctx: Context) -> None:
        attempts.append(ctx.attempt)
        if len(attempts) == 1:
            fail_with(ctx.connection, "53100", 1021) if is_own else write_to_replica(engine)

    mail.subscribe(transactional=True)(send)
    mail.add("hello")
    async with live.worker():
        await wait_until_async(lambda: len(attempts) == 2)
        await mail.until_empty()
    assert (attempts, len(failures)) == (([1, 1], 0) if is_own else ([1, 2], 1))
