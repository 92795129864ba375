"""A handler's SQL runs in the application's time zone, and Rowlock's own times are right in any zone (L8, Q13)."""

from collections.abc import Callable, Iterator
from contextlib import closing
from datetime import UTC, datetime, timedelta
from typing import Any
from unittest.mock import Mock

import pytest
import sqlalchemy as sa

from rowlock import AdvisoryLock, App, Context, Dead, Lease, QueueTable, Retry, RowLock
from rowlock.features.queue_tables.sql.lock_session import open_lock_session
from rowlock.store import schema
from rowlock.store.connections.handler_pool import HandlerPool
from support import pooler
from support.databases import Database
from support.suites import SERVERS
from support.zones import ZONED, ZONELESS, engine_in, instant

pytestmark = pytest.mark.databases(*SERVERS, reason="Q13: SQLite's sessions have no zone")

HOUR = timedelta(hours=1)
OFFSETS = {"Etc/GMT-12": 12, "Etc/GMT+11": -11}
EACH_ZONE = pytest.mark.parametrize("zone", OFFSETS)
CLAIMS = {"row lock": RowLock(), "advisory": AdvisoryLock("mail-{id}"), "lease": Lease()}
PAYMENT = sa.Table(
    "payment",
    sa.MetaData(),
    sa.Column("who", sa.String(20)),
    sa.Column("at", ZONELESS, server_default=sa.func.now()),
)


@pytest.fixture
def utc(migrated_database: Database) -> Iterator[sa.Connection]:
    """A session in UTC, in which the test sees what is stored."""
    with engine_in("UTC", migrated_database.sync_url).connect() as conn:
        PAYMENT.create(conn.execution_options(isolation_level="AUTOCOMMIT"))
        yield conn


def hours_ahead(at: datetime) -> int:
    return round((instant(at) - datetime.now(UTC)) / HOUR)


def payments(utc: sa.Connection) -> list[tuple[str, int]]:
    return sorted((row.who, hours_ahead(row.at)) for row in utc.execute(PAYMENT.select()))


def pay(who: str) -> sa.Insert:
    return PAYMENT.insert().values(who=who)


def own_times(utc: sa.Connection) -> dict[str, set[int]]:
    """Return how many hours ahead the times in Rowlock's tables are, for each column that has any."""
    times: dict[str, set[int]] = {}
    for table in set(schema.metadata.sorted_tables) - {schema.history}:  # its times are rounded down
        for row in utc.execute(table.select()).mappings():
            for name, value in row.items():
                if isinstance(value, datetime):
                    times.setdefault(f"{table.name}.{name}", set()).add(hours_ahead(value))
    return times


@EACH_ZONE
@pytest.mark.sql
def test_jobs_and_steps_write_the_same_time_as_a_view(
    app_factory: Callable[..., App], utc: sa.Connection, zone: str
) -> None:
    # contract: L8, Q13
    engine = engine_in(zone, utc.engine.url)
    app = app_factory(url=engine, max_attempts=2, timeout=60)

    @app.job
    def later() -> None: ...

    @app.job(transactional=True, keep_result="1h", dedupe_for="1h")
    def book(ctx: Context) -> int:
        ctx.connection.execute(pay("job"))
        ctx.progress(1, 2)
        later.using(delay="1h", expires="2h").enqueue()
        with app.batch(later) as batch:
            later.using(delay="1h", batch=batch).enqueue()
        return 7

    @app.job(transactional=True)
    async def abook(ctx: Context) -> Dead:
        await ctx.aconnection.execute(pay("async job"))
        return Dead("declined")

    @app.job
    def flow(ctx: Context) -> None:
        ctx.transaction("pay", lambda: ctx.connection.execute(pay("step")).close())
        ctx.sleep("wait", "1h")

    with engine.begin() as conn:
        conn.execute(pay("view"))
    with app.batch(later) as batch:
        later.using(delay="1h", batch=batch).enqueue()
    booked = book.using(key="a").enqueue().id
    abook.enqueue()
    flow.enqueue()
    app.run_burst()
    assert payments(utc) == [(who, OFFSETS[zone]) for who in ("async job", "job", "step", "view")]
    assert book.result(booked) == 7
    assert not book.using(key="a").enqueue().created
    times = own_times(utc)
    assert times["rowlock_job.finished_at"] == times["rowlock_job.created_at"] == {0}
    assert times["rowlock_job.run_at"] == {0, 1}
    assert {name: hours for name, hours in times.items() if not hours <= {0, 1, 2}} == {}


def mail_table(name: str, kind: Any) -> sa.Table:
    return sa.Table(
        name,
        sa.MetaData(),
        sa.Column("id", sa.Integer, primary_key=True),
        sa.Column("body", sa.String(20)),
        *(sa.Column(each, kind) for each in ("run_at", "until", "done_at")),
    )


def run_mails(app: App, utc: sa.Connection, zone: str, form: str, kind: Any, *, is_async: bool) -> None:
    """Run rows that end in each way, one after the other."""
    mail = mail_table("mail", kind)
    mail.create(utc)
    lease = "until" if form == "lease" else None
    claim = CLAIMS[form]
    rows = QueueTable(mail, id="id", payload="body", run_at="run_at", processed_at="done_at", lease=lease, claim=claim)
    seen = []

    def handle(conn: sa.Connection, body: str, ctx: Context) -> Retry | None:
        seen.append((body, hours_ahead(conn.scalar(sa.text("SELECT LOCALTIMESTAMP"))), hours_ahead(ctx.run_at)))
        conn.execute(pay(body))
        if body == "fails":
            raise ValueError
        return Retry("3h") if body == "again" else None

    def send(body: str, ctx: Context) -> Retry | None:
        return handle(ctx.connection, body, ctx)

    async def asend(body: str, ctx: Context) -> Retry | None:
        return await ctx.aconnection.run_sync(handle, body, ctx)

    app.subscribe(rows, transactional=True, workers=1, backoff="10m")(asend if is_async else send)
    now = datetime.now(UTC).replace(tzinfo=None) - timedelta(seconds=2)
    due = ["first", "again", "fails", "last"]
    utc.execute(mail.insert(), [{"body": body, "run_at": now} for body in due])
    utc.execute(mail.insert(), {"body": "early", "run_at": now + HOUR})
    app.run_burst()
    assert seen == [(body, OFFSETS[zone], 0) for body in due]
    assert payments(utc) == [("first", OFFSETS[zone]), ("last", OFFSETS[zone])]
    stored = {
        row.body: (hours_ahead(row.run_at), row.done_at and hours_ahead(row.done_at))
        for row in utc.execute(mail.select())
    }
    assert stored == {"first": (0, 0), "again": (3, None), "fails": (0, None), "last": (0, 0), "early": (1, None)}


@EACH_ZONE
@pytest.mark.sql
@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("kind", [ZONELESS, ZONED], ids=["zoneless", "zoned"])
def test_a_rows_handler_has_the_zone_and_its_settlement_is_in_utc(
    app_factory: Callable[..., App], utc: sa.Connection, zone: str, form: str, kind: Any, is_async: bool
) -> None:
    # contract: Q13
    run_mails(app_factory(url=engine_in(zone, utc.engine.url)), utc, zone, form, kind, is_async=is_async)


@EACH_ZONE
@pytest.mark.rest
@pytest.mark.databases("postgresql", reason="K3: only it has poolers")
def test_that_holds_behind_a_pooler(
    migrated_database: Database, utc: sa.Connection, zone: str, form: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: Q13
    pooler.require()
    monkeypatch.setenv("PGTZ", zone)
    mode = "session" if form == "advisory" else "transaction"
    with pooler.pgbouncer(migrated_database.url, pool_mode=mode, default_pool_size=20) as url, closing(App(url)) as app:
        run_mails(app, utc, zone, form, ZONELESS, is_async=False)


@pytest.mark.sql
def test_jobs_and_lock_sessions_take_turns_on_one_connection(
    app_factory: Callable[..., App], utc: sa.Connection, dialect: str
) -> None:
    # contract: L8, Q13
    app = app_factory(url=engine_in("Etc/GMT-12", utc.engine.url, pooled=True))
    source = Mock(counted=0, queue=Mock(fifo=False, subscription=Mock(timeout=HOUR)))
    session_id = sa.func.pg_backend_pid() if dialect == "postgresql" else sa.func.connection_id()
    sessions = set()

    def zone_of(conn: sa.Connection) -> int:
        sessions.add(conn.scalar(session_id))
        return hours_ahead(conn.scalar(sa.text("SELECT LOCALTIMESTAMP")))

    with closing(HandlerPool(app.databases["default"], 1)) as pool:
        for commits in (True, False, True):
            with pool.open(None, 60) as job:
                assert zone_of(job.sync) == 12
                if commits:
                    job.finish()
                    job.commit()
            lock_session = open_lock_session(pool, source)
            assert zone_of(lock_session.sync) == 0
            with lock_session.handler_transaction():
                assert zone_of(lock_session.sync) == 12
            assert zone_of(lock_session.sync) == 0
            lock_session.close()
    assert len(sessions) == 1
