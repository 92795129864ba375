"""An attempt ends although the database refuses its data, because of its encoding or its size (R8)."""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import App, Context, Dead
from rowlock.errors import ResultError, SafeError, StepFailed
from support.databases import Database
from support.live import Live
from support.waiting import wait_until_async

pytestmark = [
    pytest.mark.rest,
    pytest.mark.databases("postgresql", "mariadb", "mysql", reason="R8: SQLite stores every value that is allowed"),
]

LATIN1 = pytest.mark.databases("postgresql", reason="R8: only there do the tables have the database's encoding")
PACKET = 256 * 1024


@pytest.fixture
def database(database: Database, dialect: str, request: pytest.FixtureRequest) -> Iterator[Database]:
    """A database in LATIN1, or on a server with a small `max_allowed_packet`."""
    if dialect == "postgresql":
        name = f"{database.parsed.database}_latin1"
        database.server.run(f"CREATE DATABASE {name} ENCODING 'LATIN1' LOCALE 'C' TEMPLATE template0")
        yield type(database)(database.parsed.set(database=name), database.server)
        database.server.run(f"DROP DATABASE {name} WITH (FORCE)")
    else:
        own = request.getfixturevalue("own_database")
        own.server.run(f"SET GLOBAL max_allowed_packet = {PACKET}")
        yield own
        own.server.run("SET GLOBAL max_allowed_packet = DEFAULT")


@pytest.fixture
def refused(dialect: str) -> str:
    """A value that `database` refuses. On MySQL, only its escapes make it too long."""
    return "5 €" if dialect == "postgresql" else "'" * (PACKET // 2 + 100)


@pytest.fixture
def live(app_factory: Callable[..., App], database: Database, caplog: pytest.LogCaptureFixture) -> Iterator[Live]:
    made = Live(
        lambda *groups, **options: migrated(app_factory(*groups, migrate=False, **options)), database, workers=8
    )
    with made.store.engine().connect() as conn:
        conn.exec_driver_sql("CREATE TABLE receipt (n integer)")
    yield made
    assert not made.events_of("outage")
    assert not made.events_of("lost")
    assert not [line for line in caplog.get_records("call") if "is failing" in line.getMessage()]


def migrated(app: App) -> App:
    app.migrate()
    return app


def declare(live: Live, is_async: bool, act: Callable[[sa.Connection | None], Any], **options: Any) -> Any:
    """Declare a job that returns the answer of `act`, which gets the connection if the job has a transaction."""
    has_transaction = options.get("transactional")

    def work(ctx: Context) -> str | Dead:
        return act(ctx.connection if has_transaction else None)

    async def awork(ctx: Context) -> str | Dead:
        return await ctx.aconnection.run_sync(act) if has_transaction else act(None)

    return live.jobs.job(name="work", max_attempts=2, timeout=60, keep_result="1h", **options)(
        awork if is_async else work
    )


def write_receipt(conn: sa.Connection | None) -> None:
    if conn is not None:
        conn.exec_driver_sql("INSERT INTO receipt VALUES (1)")


def receipts(live: Live) -> int:
    with live.store.engine().connect() as conn:
        return conn.exec_driver_sql("SELECT count(*) FROM receipt").scalar_one()


KINDS = pytest.mark.parametrize("is_async", [False, True], ids=["sync", "async"])
TRANSACTIONS = pytest.mark.parametrize("transactional", [False, True], ids=["plain", "transactional"])


@KINDS
@TRANSACTIONS
async def test_a_refused_result_ends_its_job(live: Live, refused: str, is_async: bool, transactional: bool) -> None:
    # contract: R8
    failures: list[BaseException] = []
    live.app.on_failure(lambda error, _: failures.append(error))
    job = declare(live, is_async, lambda conn: write_receipt(conn) or refused, transactional=transactional)
    async with live.worker():
        record = await live.ended(job.enqueue())
    assert (record.state, record.attempt, record.error_class) == ("dead", 1, "rowlock.errors.ResultError")
    assert record.error_summary.startswith("The database refused the value")
    assert [type(error) for error in failures] == [ResultError]
    assert (len(live.events_of("claimed")), receipts(live)) == (1, 0)


async def test_the_other_settlements_of_a_group_are_written(live: Live, refused: str) -> None:  # contract: R8
    together = asyncio.Barrier(8)

    @live.jobs.job(max_attempts=2, timeout=60, keep_result="1h")
    async def work(number: int) -> str | Dead:
        await together.wait()
        return refused if number in (2, 5) else Dead("no") if number == 3 else f"café {number}"

    ids = [work.enqueue(number).id for number in range(8)]
    async with live.worker():
        records = [await live.ended(id_) for id_ in ids]
    ends = {number: record.category for number, record in enumerate(records) if record.state != "succeeded"}
    assert ends == {2: "failed", 3: "rejected", 5: "failed"}
    assert work.result(ids[7]) == "café 7"
    assert len(live.events_of("claimed")) == len(live.events_of("settled")) == 8


@pytest.mark.databases("mariadb", "mysql", reason="R8: `max_allowed_packet` is theirs")
async def test_a_result_below_the_limit_is_stored(live: Live) -> None:  # contract: R8
    value = "é" * (PACKET // 2 - 1024)
    job = declare(live, True, lambda _: value)
    async with live.worker():
        record = await live.ended(job.enqueue())
    assert job.result(record.id) == value


@LATIN1
@KINDS
@TRANSACTIONS
async def test_a_refused_reason_keeps_its_outcome(live: Live, is_async: bool, transactional: bool) -> None:
    # contract: R8, L8
    job = declare(live, is_async, lambda conn: write_receipt(conn) or Dead("above 5 €"), transactional=transactional)
    async with live.worker():
        record = await live.ended(job.enqueue())
    assert (record.state, record.attempt, record.category) == ("dead", 1, "rejected")
    assert record.error_summary.startswith("The database refused the text")
    assert receipts(live) == transactional


@LATIN1
async def test_a_failure_with_a_refused_text_is_retried_as_usual(live: Live) -> None:  # contract: R8
    def fail(_conn: object) -> None:
        raise type("Отказ", (SafeError,), {"__module__": "shop"})("above 5 €")

    job = declare(live, False, fail)
    async with live.worker():
        record = await live.ended(job.enqueue())
    assert (record.state, record.attempt, record.category) == ("dead", 2, "failed")
    assert record.error_class.startswith(r"shop.\u041e")
    assert record.error_summary.startswith("The database refused the text")


@LATIN1
async def test_refused_progress_holds_up_no_other(live: Live, caplog: pytest.LogCaptureFixture) -> None:
    # contract: R8
    shown = asyncio.Event()

    @live.jobs.job(max_attempts=1, timeout=60)
    async def work(ctx: Context, is_bad: bool) -> None:
        ctx.progress(1, 2, "5 €" if is_bad else "café")
        await shown.wait()

    bad, good = work.enqueue(True), work.enqueue(False)
    async with live.worker():
        assert (await live.until(good, lambda record: record.progress)).progress.note == "café"
        await wait_until_async(lambda: "refused the progress" in caplog.text)
        shown.set()
        assert (await live.ended(bad)).state == "succeeded"
    assert not [line for line in caplog.records if line.levelno >= logging.ERROR]


@KINDS
@pytest.mark.parametrize("kind", ["step", "transaction"])
async def test_a_step_with_a_refused_value_runs_once(live: Live, refused: str, kind: str, is_async: bool) -> None:
    # contract: R8
    calls: Counter[str] = Counter()

    def charge() -> str:
        calls["charge"] += 1
        return refused

    def work(ctx: Context) -> None:
        getattr(ctx, kind)("charge", charge)

    async def awork(ctx: Context) -> None:
        await getattr(ctx, f"a{kind}")("charge", charge)

    job = live.jobs.job(name="work", max_attempts=3, timeout=60)(awork if is_async else work)
    async with live.worker():
        record = await live.ended(job.enqueue())
    assert (record.state, record.error_class, calls["charge"]) == ("dead", "rowlock.errors.StepError", 1)
    assert "refused the name or the value of step 'charge'" in record.error_summary


@LATIN1
async def test_a_steps_failure_can_be_caught_whatever_its_text(live: Live) -> None:  # contract: R8
    def charge() -> None:
        raise Dead("above 5 €")

    @live.jobs.job(max_attempts=1, timeout=60, keep_result="1h")
    def work(ctx: Context) -> bool:
        try:
            ctx.step("charge", charge)
        except StepFailed as failure:
            ctx.sleep("pause", 0.01)
            return "5 €" in str(failure)
        return False

    async with live.worker():
        record = await live.ended(work.enqueue())
    assert work.result(record.id) is True


async def test_refused_arguments_for_the_next_run_end_the_job(live: Live, refused: str) -> None:  # contract: R8
    @live.jobs.job(max_attempts=2, timeout=60)
    def work(ctx: Context, text: str) -> None:
        ctx.continue_as_new(refused)

    async with live.worker():
        record = await live.ended(work.enqueue("first"))
    assert (record.state, record.error_class) == ("dead", "rowlock.errors.ResultError")
    assert len(live.events_of("claimed")) == 1


@pytest.mark.databases("postgresql", reason="R8: only PostgreSQL has a NOTIFY queue")
async def test_a_full_notify_queue_only_delays_a_result(app_factory: Callable[..., App], database: Database) -> None:
    # contract: R8
    live = Live(lambda *groups, **options: migrated(app_factory(*groups, migrate=False, **options)), database)
    with live.store.engine().connect() as conn:  # the first write gets the code of a full queue
        conn.exec_driver_sql("""
            CREATE SEQUENCE writes;
            CREATE FUNCTION fail_once() RETURNS trigger LANGUAGE plpgsql AS
                $$ BEGIN IF nextval('writes') = 1 THEN RAISE SQLSTATE '54000'; END IF; RETURN NEW; END $$;
            CREATE TRIGGER fail_once BEFORE INSERT ON rowlock_result FOR EACH ROW EXECUTE FUNCTION fail_once()
        """)
    job = declare(live, False, lambda _: "done")
    async with live.worker():
        record = await live.ended(job.enqueue())
    assert (record.state, record.attempt) == ("succeeded", 1)
