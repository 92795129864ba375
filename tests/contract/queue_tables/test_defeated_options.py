"""A queue table does what was asked, or the start is refused (Q6, Q9, Q13)."""

import asyncio
import uuid
from collections.abc import Callable
from contextlib import closing, nullcontext
from datetime import UTC, datetime
from itertools import count
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, Mapped, MappedAsDataclass, mapped_column

from rowlock import AdvisoryLock, App, Dead, Lease, QueueTable
from rowlock.errors import StartRefused
from rowlock.features.queue_tables.sql import local_defaults
from support.databases import Database
from support.suites import SERVERS
from support.zones import EAST, WEST, ZONED, ZONELESS, Unchanged, UnixTime, engine_in, process_in

on_sqlite = pytest.mark.databases("sqlite", reason="Q6: the declaration alone decides")
ROLES = {"id": "id", "payload": "body", "lease": "until", "claim": Lease()}


def mail_table(*columns: sa.Column[Any]) -> sa.Table:
    """Return a table with these columns, and with those of `ROLES` that they don't replace."""
    usual = [sa.Column("id", sa.Integer, primary_key=True), sa.Column("body", sa.Text), sa.Column("until", ZONELESS)]
    return sa.Table("mail", sa.MetaData(), *{column.name: column for column in (*usual, *columns)}.values())


def fill(engine: sa.Engine, table: sa.Table, *bodies: str, **values: Any) -> None:
    with engine.begin() as conn:
        table.create(conn)
        for body in bodies:
            conn.execute(table.insert().values(body=body, **values))


def run(app: App, queue: QueueTable, **options: Any) -> list[str]:
    """Run the due rows, and return their payloads in that order."""
    seen: list[str] = []

    @app.subscribe(queue, **options)
    def send(body: str) -> Dead | None:
        seen.append(body)
        if body == "busy":
            raise ConnectionError
        return Dead("no such address") if body == "hopeless" else None

    app.run_burst()
    return seen


# --- attempts ---------------------------------------------------------------------------------------------------------


@on_sqlite
def test_max_attempts_needs_a_counter(app: App, engine: sa.Engine) -> None:
    # contract: Q6
    fill(engine, table := mail_table(sa.Column("status", sa.Text)), "busy", status="waiting")
    with pytest.raises(StartRefused, match=r"max_attempts=2 needs a column.*Set attempt="):
        run(app, QueueTable(table, status="status", **ROLES), max_attempts=2)
    assert "columns" in [finding.code for finding in app.check()]


@pytest.mark.parametrize(("options", "busy"), [({}, "new"), ({"max_attempts": 1}, "failed")])
def test_a_table_without_a_counter_can_have_a_dead_letter(
    app: App, engine: sa.Engine, options: dict[str, Any], busy: str
) -> None:
    # contract: Q6
    fill(engine, table := mail_table(sa.Column("kind", sa.String(9))), "hopeless", "busy", "fine", kind="new")
    run(app, QueueTable(table, group="kind", **ROLES), group="new", dead_letter="failed", **options)
    with engine.connect() as conn:
        assert dict(conn.execute(sa.select(table.c.body, table.c.kind)).all()) == {"hopeless": "failed", "busy": busy}


@pytest.mark.sql
@pytest.mark.parametrize("start", [0, 1])
@pytest.mark.parametrize("where", ["database", "python"])
def test_max_attempts_needs_the_counters_real_start(
    app_factory: Callable[..., App], engine: sa.Engine, where: str, start: Any
) -> None:
    # contract: Q6
    def table(**default: Any) -> sa.Table:
        return mail_table(sa.Column("tries", sa.Integer, **default), sa.Column("status", sa.String(9)))

    fill(
        engine, table(server_default=str(start)) if where == "database" else table(default=start), "a", status="waiting"
    )
    declared = table() if where == "database" else table(default=start)
    roles = {"attempt": "tries", "status": "status", **ROLES}
    with pytest.raises(StartRefused, match=f"'tries' starts at {start}.*Set attempt_from={start}"):
        run(app_factory(), QueueTable(declared, attempt_from=1 - start, **roles), max_attempts=2)
    assert run(app_factory(), QueueTable(declared, attempt_from=start, **roles), max_attempts=2) == ["a"]


def test_a_dataclass_does_not_hide_the_counters_start(app_factory: Callable[..., App], engine: sa.Engine) -> None:
    # contract: Q6
    class Base(MappedAsDataclass, DeclarativeBase):
        pass

    class Mail(Base):
        __tablename__ = "mail"
        id: Mapped[int] = mapped_column(primary_key=True)
        body: Mapped[str] = mapped_column(sa.Text)
        status: Mapped[str] = mapped_column(sa.String(9))
        until: Mapped[datetime | None] = mapped_column(ZONELESS)
        tries: Mapped[int] = mapped_column(server_default="0", init=False)

    fill(engine, Mail.__table__, "a", status="waiting")
    roles = {"attempt": "tries", "status": "status", **ROLES}
    with pytest.raises(StartRefused, match=r"subscription '.*'tries' starts at 0.*Set attempt_from=0"):
        run(app_factory(), QueueTable(Mail, **roles), max_attempts=3)
    assert run(app_factory(), QueueTable(Mail, attempt_from=0, **roles), max_attempts=3) == ["a"]


@pytest.mark.databases("postgresql", reason="Q6: only PostgreSQL keeps such a cast in a default")
@pytest.mark.parametrize("is_declared", [False, True])
@pytest.mark.parametrize("default", ["0::smallint", "'0'::bigint", "CAST(0 AS smallint)"])
def test_a_counter_may_start_with_a_cast(
    app_factory: Callable[..., App], engine: sa.Engine, default: str, is_declared: bool
) -> None:
    # contract: Q6
    status = sa.Column("status", sa.Text)
    table = mail_table(sa.Column("tries", sa.SmallInteger, server_default=sa.text(default)), status)
    fill(engine, table, "a", status="waiting")
    if not is_declared:
        table = mail_table(sa.Column("tries", sa.SmallInteger), sa.Column("status", sa.Text))
    roles = {"attempt": "tries", "status": "status", **ROLES}
    with pytest.raises(StartRefused, match="'tries' starts at 0"):
        run(app_factory(), QueueTable(table, **roles), max_attempts=3)
    assert run(app_factory(), QueueTable(table, attempt_from=0, **roles), max_attempts=3) == ["a"]


@on_sqlite
@pytest.mark.parametrize(("default", "is_zero"), [(int, True), (sa.text("0 + 1"), False), (lambda: 1, False)])
def test_a_counter_may_start_with_int(app: App, engine: sa.Engine, default: Any, is_zero: bool) -> None:
    # contract: Q6
    table = mail_table(sa.Column("tries", sa.Integer, default=default), sa.Column("status", sa.Text))
    fill(engine, table, "a", status="waiting")
    with pytest.raises(StartRefused, match="'tries' starts at 0") if is_zero else nullcontext():
        assert run(app, QueueTable(table, attempt="tries", status="status", **ROLES), max_attempts=3) == ["a"]


# --- order ------------------------------------------------------------------------------------------------------------


def outbox(id_type: Any, **default: Any) -> sa.Table:
    numbers = count()
    return mail_table(
        sa.Column("id", id_type, primary_key=True, **default),
        sa.Column("customer", sa.Integer, default=7),
        sa.Column("number", sa.Integer, default=lambda: next(numbers)),
    )


@on_sqlite
@pytest.mark.parametrize("role", ["group", "partition"])
def test_an_order_needs_more_than_random_ids(app_factory: Callable[..., App], engine: sa.Engine, role: str) -> None:
    # contract: Q9
    fill(engine, table := outbox(sa.Uuid, default=uuid.uuid4), *"abcdefgh")
    roles = {role: "customer", **ROLES}
    with pytest.raises(StartRefused, match=r'random UUIDs. Set priority=.*AdvisoryLock\("{customer}"\)'):
        run(app_factory(), QueueTable(table, **roles), fifo=role == "group")
    assert run(app_factory(), QueueTable(table, priority="number", **roles), fifo=role == "group") == [*"abcdefgh"]


@on_sqlite
@pytest.mark.parametrize("priority", [None, "number"])
@pytest.mark.parametrize("role", ["group", "partition"])
def test_an_order_by_the_ids_of_another_function_gets_a_warning(
    app: App, engine: sa.Engine, role: str, priority: str | None, caplog: pytest.LogCaptureFixture
) -> None:
    # contract: Q9
    fill(engine, table := outbox(sa.String(36), default=lambda: str(uuid.uuid4())), "a")
    assert run(app, QueueTable(table, priority=priority, **{role: "customer"}, **ROLES), fifo=role == "group") == ["a"]
    assert ("random UUIDs run in a random order" in caplog.text) == (priority is None)


def ranked(id_type: Any, id_default: Any, *counter: Any, **default: Any) -> sa.Table:
    return mail_table(
        sa.Column("id", id_type, primary_key=True, default=id_default),
        sa.Column("customer", sa.Integer, default=7),
        sa.Column("urgency", sa.Integer, *counter, **default),
    )


@pytest.mark.sql
@pytest.mark.parametrize("where", ["database", "python"])
@pytest.mark.parametrize("role", ["group", "partition"])
def test_a_constant_priority_gives_random_ids_no_order(app: App, engine: sa.Engine, where: str, role: str) -> None:
    # contract: Q9
    fill(engine, ranked(sa.Uuid, uuid.uuid4, server_default="100" if where == "database" else None), "a")
    table = ranked(sa.Uuid, uuid.uuid4, default=100 if where == "python" else None)
    with pytest.raises(StartRefused, match=r"random UUIDs.*no constant default"):
        run(app, QueueTable(table, priority="urgency", **{role: "customer"}, **ROLES), fifo=role == "group")


@on_sqlite
@pytest.mark.parametrize("is_random", [False, True])
def test_a_constant_priority_leaves_the_order_to_the_ids(
    app: App, engine: sa.Engine, is_random: bool, caplog: pytest.LogCaptureFixture
) -> None:
    # contract: Q9
    ids = (sa.String(36), lambda: str(uuid.uuid4())) if is_random else (sa.Integer, None)
    fill(engine, table := ranked(*ids, default=100), "a")
    assert run(app, QueueTable(table, priority="urgency", group="customer", **ROLES), fifo=True) == ["a"]
    assert ("random UUIDs run in a random order" in caplog.text) == is_random


@pytest.mark.databases("postgresql", reason="Q9: only PostgreSQL has a counter beside the primary key")
def test_a_sequence_orders_random_ids(app: App, engine: sa.Engine) -> None:
    # contract: Q9
    fill(engine, table := ranked(sa.Uuid, uuid.uuid4, sa.Identity()), *"abcdefgh")
    assert run(app, QueueTable(table, priority="urgency", group="customer", **ROLES), fifo=True) == [*"abcdefgh"]


@on_sqlite
def test_random_ids_can_take_turns(app: App, engine: sa.Engine) -> None:
    # contract: Q9
    fill(engine, table := outbox(sa.Uuid, default=uuid.uuid4), *"abc")
    assert sorted(run(app, QueueTable(table, id="id", payload="body", claim=AdvisoryLock("{customer}")))) == [*"abc"]


@on_sqlite
def test_ids_that_only_end_with_a_random_uuid_have_an_order(app: App, engine: sa.Engine) -> None:
    # contract: Q9
    numbers = count()
    fill(engine, table := outbox(sa.String(40), default=lambda: f"{next(numbers)}-{uuid.uuid4()}"), *"abcdefgh")
    assert run(app, QueueTable(table, group="customer", **ROLES), fifo=True) == [*"abcdefgh"]


@pytest.mark.databases("postgresql", reason="Q9: only PostgreSQL has this function")
def test_random_ids_of_the_server_are_refused(app: App, engine: sa.Engine) -> None:
    # contract: Q9
    fill(engine, outbox(sa.Uuid, server_default=sa.func.gen_random_uuid()), "a")
    with pytest.raises(StartRefused, match="random UUIDs"):
        run(app, QueueTable(outbox(sa.Uuid), group="customer", **ROLES), fifo=True)


@on_sqlite
def test_random_ids_of_a_dataclass_are_refused(app: App) -> None:
    # contract: Q9
    class Base(MappedAsDataclass, DeclarativeBase):
        pass

    class Mail(Base):
        __tablename__ = "mail"
        body: Mapped[str] = mapped_column(sa.Text)
        customer: Mapped[int] = mapped_column(sa.Integer)
        id: Mapped[uuid.UUID] = mapped_column(primary_key=True, default_factory=uuid.uuid4)

    with pytest.raises(StartRefused, match="random UUIDs"):
        run(app, QueueTable(Mail, id="id", payload="body", group="customer", claim=AdvisoryLock("{id}")), fifo=True)


# --- times ------------------------------------------------------------------------------------------------------------


def run_in_zones(database: Database, machine: str, session: str, column: sa.Column[Any]) -> list[str]:
    """Insert and run a row, with a `run_at` or an `until` of the caller's."""
    table = mail_table(sa.Column("run_at", ZONELESS), column)
    with process_in(machine), closing(App(engine := engine_in(session, database.sync_url))) as app:
        fill(engine, table, "a")
        with engine.begin() as conn:  # MySQL rounds a time up to the next second
            if database.dialect in ("mysql", "mariadb") and not isinstance(column.type, UnixTime):
                conn.exec_driver_sql(f"UPDATE mail SET `{column.name}` = `{column.name}` - INTERVAL 1 SECOND")
        return run(app, QueueTable(table, run_at="run_at", **ROLES))


def local_now(dialect: str, *, later: bool = False) -> Any:
    if dialect == "sqlite":
        return sa.func.datetime("now", "localtime", *["+1 hour"] * later)
    hour = "interval '1 hour'" if dialect == "postgresql" else "interval 1 hour"
    return sa.text(f"(now() + {hour})") if later else sa.func.now()


def utc_now() -> datetime:
    return datetime.now(UTC).replace(tzinfo=None)


@pytest.mark.sql
@pytest.mark.parametrize("name", ["run_at", "until"])
@pytest.mark.parametrize("where", ["server_default", "default"])
def test_the_databases_local_time_is_refused_in_the_east(migrated_database: Database, name: str, where: str) -> None:
    # contract: Q13
    column = sa.Column(name, ZONELESS, **{where: local_now(migrated_database.dialect)})
    with pytest.raises(StartRefused, match=f"column '{name}' has no time zone.*Change the default"):
        run_in_zones(migrated_database, EAST, EAST, column)


def test_the_databases_local_time_runs_at_once_in_the_west(migrated_database: Database) -> None:
    # contract: Q13
    column = sa.Column("run_at", ZONELESS, server_default=local_now(migrated_database.dialect))
    assert run_in_zones(migrated_database, WEST, WEST, column) == ["a"]


@on_sqlite
def test_a_zone_that_cannot_be_read_is_logged(
    migrated_database: Database, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    # contract: Q13
    def refuse(_db: object) -> None:
        raise ConnectionError

    assert run_in_zones(migrated_database, WEST, WEST, sa.Column("run_at", ZONELESS, default=datetime.now)) == ["a"]
    assert "couldn't read the time zone" not in caplog.text
    monkeypatch.setattr(local_defaults, "session_offsets", refuse)
    with process_in(WEST), closing(App(migrated_database.sync_url)) as app:
        run(app, QueueTable(mail_table(sa.Column("run_at", ZONELESS, default=datetime.now)), run_at="run_at", **ROLES))
    assert "couldn't read the time zone of database 'default' (ConnectionError)" in caplog.text


def test_a_delay_in_local_time_is_refused_in_the_west(migrated_database: Database) -> None:
    # contract: Q13
    column = sa.Column("run_at", ZONELESS, server_default=local_now(migrated_database.dialect, later=True))
    with pytest.raises(StartRefused, match="column 'run_at' has no time zone"):
        run_in_zones(migrated_database, WEST, WEST, column)


@pytest.mark.parametrize("kind", [ZONELESS, sa.DateTime(timezone=True), Unchanged()], ids=repr)
@pytest.mark.parametrize("default", [datetime.now, datetime.today])
def test_the_machines_local_time_is_refused_in_the_east(migrated_database: Database, kind: Any, default: Any) -> None:
    # contract: Q13
    with pytest.raises(StartRefused, match=r"'run_at' defaults to a time without a zone.*hours late"):
        run_in_zones(migrated_database, EAST, "UTC", sa.Column("run_at", kind, default=default))


@pytest.mark.databases(*SERVERS, reason="Q13: SQLite's sessions have no zone")
@pytest.mark.filterwarnings("ignore:datetime.datetime.utcnow:DeprecationWarning")
def test_a_naive_utc_is_refused_if_a_western_session_reads_it(migrated_database: Database) -> None:
    # contract: Q13
    with pytest.raises(StartRefused, match=r"hours late.*func.now\(\)"):
        run_in_zones(migrated_database, "UTC", WEST, sa.Column("run_at", ZONED, default=datetime.utcnow))


@pytest.mark.parametrize(
    ("zone", "kind", "default"),
    [
        pytest.param(EAST, ZONELESS, utc_now, id="the advice"),
        pytest.param(EAST, ZONED, sa.func.now(), id="the advice with a zone"),
        pytest.param(EAST, ZONELESS, datetime.utcnow, id="utcnow"),
        pytest.param(EAST, UnixTime(), datetime.now, id="a type that converts"),
        pytest.param(WEST, ZONELESS, datetime.now, id="west"),
        pytest.param("UTC", ZONELESS, datetime.now, id="utc"),
    ],
)
@pytest.mark.filterwarnings("ignore:datetime.datetime.utcnow:DeprecationWarning")
def test_a_default_that_is_due_at_once_runs(migrated_database: Database, zone: str, kind: Any, default: Any) -> None:
    # contract: Q13
    assert run_in_zones(migrated_database, zone, zone, sa.Column("run_at", kind, default=default)) == ["a"]


@pytest.mark.databases("postgresql", reason="Q13: the tests' sessions on MySQL have no summer time, unlike the machine")
def test_the_machines_local_time_runs_if_its_session_reads_it(migrated_database: Database) -> None:
    # contract: Q13
    assert run_in_zones(migrated_database, EAST, EAST, sa.Column("run_at", ZONED, default=datetime.now)) == ["a"]


@pytest.mark.databases("postgresql", reason="Q13: asyncpg is its driver")
@pytest.mark.parametrize(
    ("machine", "session", "kind", "default", "is_late"),
    [
        (EAST, "UTC", ZONED, datetime.now, False),
        ("UTC", WEST, ZONED, datetime.utcnow, False),
        (WEST, "UTC", ZONED, sa.func.now(), False),
        (WEST, "UTC", ZONED, datetime.utcnow, True),
        (EAST, "UTC", ZONELESS, datetime.now, True),
    ],
)
@pytest.mark.filterwarnings("ignore:datetime.datetime.utcnow:DeprecationWarning")
async def test_asyncpg_reads_a_naive_time_in_the_machines_zone(
    migrated_database: Database, machine: str, session: str, kind: Any, default: Any, is_late: bool
) -> None:
    # contract: Q13
    table = mail_table(sa.Column("run_at", kind, default=default))
    engine = engine_in(session, migrated_database.sync_url, "asyncpg")
    with process_in(machine), closing(App(engine)) as app:
        async with engine.begin() as conn:
            await conn.run_sync(table.create)
            await conn.execute(table.insert().values(body="a"))
            assert await conn.scalar(sa.select(table.c.run_at > sa.func.clock_timestamp())) == is_late
        cure = r"`func.now\(\)`" if kind is ZONED else "`lambda"
        with (
            pytest.raises(StartRefused, match=f"hours late. Change the default to {cure}") if is_late else nullcontext()
        ):
            assert await asyncio.to_thread(run, app, QueueTable(table, run_at="run_at", **ROLES)) == ["a"]


@pytest.mark.databases("postgresql", reason="Q13: only PostgreSQL converts an aware time for a column without a zone")
@pytest.mark.parametrize(("kind", "seen"), [(ZONED, ["a"]), (ZONELESS, [])], ids=["timestamptz", "timestamp"])
def test_an_aware_default_needs_a_column_with_a_zone(migrated_database: Database, kind: Any, seen: list[str]) -> None:
    # contract: Q13
    column = sa.Column("run_at", kind, default=lambda: datetime.now(UTC))
    assert run_in_zones(migrated_database, EAST, EAST, column) == seen
