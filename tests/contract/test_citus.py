"""What only a real Citus cluster can show. `make test SUITE=citus` runs these."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from itertools import product

import pytest
import sqlalchemy as sa

from rowlock import App, Context, Lifecycle, QueueTable, RowLock, Signal, Ttl
from rowlock.errors import DatabaseBusy, StartRefused, UnsupportedDatabase
from support import citus
from support.databases import Database
from support.jobtable import JobTable
from support.proxy import Proxy
from support.urls import plain
from support.waiting import BOUND, wait_until

pytestmark = [pytest.mark.core, pytest.mark.rest, pytest.mark.databases("postgresql", reason="V5: Citus extends it")]
CLUSTER = pytest.mark.skipif("config.getoption('citus') != 'cluster'", reason="needs Citus: make test SUITE=citus")


# contract: V5
def test_citus_is_detected(table: JobTable, citus_mode: str | None) -> None:
    table.add()
    assert table.db.dialect.label == ("Citus" if citus_mode else "PostgreSQL")


# contract: V5
@CLUSTER
@pytest.mark.parametrize("owner", ["rowlock", "caller"])
def test_a_move_waits_for_a_transaction_that_has_only_locked_rows(
    table: JobTable, database: Database, owner: str
) -> None:
    [id_], db = table.add(), table.db
    with ThreadPoolExecutor() as pool, db.engine().connect() as own, db.begin() as callers:  # noqa: SIM117
        with db.transaction(own) if owner == "rowlock" else callers.begin_nested():
            conn = own if owner == "rowlock" else callers
            if owner == "caller":
                db.dialect.enqueue.tables_id(conn, db)
            conn.exec_driver_sql("SELECT id FROM rowlock_job FOR UPDATE")
            moved = pool.submit(citus.move, database.parsed, citus.SCHEMA)
            wait_until(lambda: moved.done() or citus.run(database.parsed, WAITS_FOR_SHARD))
            assert not moved.done()
    moved.result(BOUND)
    assert [record.id for record in table.claim()] == [id_]


WAITS_FOR_SHARD = (
    "SELECT 1 FROM pg_stat_activity WHERE query LIKE 'SELECT citus_schema_move%' AND wait_event = 'advisory'"
)


# contract: V5
@CLUSTER
def test_the_lock_timeout_reaches_the_node(app: App, engine: sa.Engine) -> None:
    keyed = app.declared_jobs["ping"].using(key="k")
    with engine.connect() as conn:
        keyed.using(conn).enqueue()
        with pytest.raises(DatabaseBusy):
            keyed.enqueue()


# contract: V5
@CLUSTER
def test_children_and_signals_wake_a_waiting_job(app_factory: Callable[..., App]) -> None:
    app, go, seen = app_factory(), Signal[int]("go"), list[int]()

    @app.job(name="child", max_attempts=1, timeout=60, keep_result="1h")
    def child() -> int:
        return 1

    @app.job(name="parent", max_attempts=1, timeout=60)
    def parent(ctx: Context) -> None:
        seen.append(ctx.child("child", child.prepare()) + ctx.wait_signal("go", go, timeout="1d"))

    id_ = parent.enqueue().id
    with app.worker_thread():
        wait_until(lambda: "'go'" in app.jobs.explain(id_).sentence)
        parent.signal(go, 2, id=id_)
        wait_until(lambda: seen == [3])


# contract: V5
@pytest.mark.parametrize("own", [True, False])
def test_transactions_use_utc_on_the_node(
    table: JobTable, database: Database, citus_mode: str | None, own: bool
) -> None:
    table.add()
    for node in citus.nodes(database.parsed)[1:] if citus_mode == "cluster" else ():
        change = f"ALTER DATABASE {node.database} SET timezone = 'Asia/Tokyo'"
        citus.run(node, "SET citus.enable_ddl_propagation = off", change)
    with table.db.begin() as conn:
        table.db.dialect.connector.after_begin(conn, table.db, own=own)
        assert conn.exec_driver_sql("SELECT current_setting('timezone') FROM rowlock_job").scalar() == "UTC"
    for node in citus.nodes(database.parsed)[1:] if citus_mode == "cluster" else ():
        citus.run(node, "SET citus.enable_ddl_propagation = off", f"ALTER DATABASE {node.database} RESET ALL")


# contract: V5
@CLUSTER
def test_a_worker_node_is_refused(app_factory: Callable[..., App], database: Database) -> None:
    with pytest.raises(UnsupportedDatabase, match="Connect to the coordinator"):
        app_factory(url=plain(citus.nodes(database.parsed)[1]))


# contract: V5
@CLUSTER
def test_own_tables_on_several_nodes_are_refused_until_their_schema_is_distributed(
    app_factory: Callable[..., App], database: Database
) -> None:
    citus.run(database.parsed, "SET citus.enable_schema_based_sharding = off", "CREATE SCHEMA other")
    app = app_factory(migrate=False, settings={"database": {"default": {"url": database.url, "schema": "other"}}})

    @app.job(max_attempts=1, timeout=30)
    def ping() -> None: ...

    app.migrate()
    id_ = ping.enqueue().id
    citus.run(database.parsed, "SELECT create_distributed_table('other.rowlock_cancel', 'job_id', shard_count := 2)")
    with pytest.raises(UnsupportedDatabase, match="rowlock_cancel on several nodes"), app.worker_thread():
        pass
    citus.run(
        database.parsed, "SELECT undistribute_table('other.rowlock_cancel')", "SELECT citus_schema_distribute('other')"
    )
    with app.worker_thread():
        ping.wait_result(id_, timeout=BOUND)
        ping.wait_result(ping.enqueue().id, timeout=BOUND)


# contract: V5
@CLUSTER
@pytest.mark.parametrize(
    ("distribute", "message"),
    [
        ("create_distributed_table('other.mail', 'id', shard_count := 2)", "on several nodes"),
        ("create_reference_table('other.mail')", "on several nodes"),
        ("citus_schema_distribute('other')", "apart from"),
    ],
)
def test_a_queue_table_that_cannot_be_locked_is_refused(
    app: App, database: Database, distribute: str, message: str
) -> None:
    citus.run(
        database.parsed,
        "SET citus.enable_schema_based_sharding = off",
        "CREATE SCHEMA other",
        "CREATE TABLE other.mail (id int PRIMARY KEY, body text)",
        f"SELECT {distribute}",
    )
    mail = sa.Table(
        "mail", sa.MetaData("other"), sa.Column("id", sa.Integer, primary_key=True), sa.Column("body", sa.Text)
    )

    @app.subscribe(QueueTable(mail, id="id", payload="body", claim=RowLock()), timeout=30)
    def send(body: str) -> None: ...

    with pytest.raises(StartRefused, match=message), app.worker_thread():
        pass


# contract: V5
@CLUSTER
def test_type_lookups_stay_fast_after_a_session_reset(app_factory: Callable[..., App]) -> None:
    app, seen = app_factory(), list[str]()

    @app.job(name="show", transactional=True, max_attempts=1, timeout=60, lock="one")
    def show(ctx: Context) -> None:
        seen.append(ctx.connection.exec_driver_sql("SHOW citus.override_table_visibility").scalar_one())

    show.enqueue_many([None] * 3)
    with app.worker_thread():
        wait_until(lambda: len(seen) == 3)
    assert seen == ["off"] * 3


# contract: V5
@CLUSTER
@pytest.mark.parametrize(
    ("distributed", "warnings"), [("", 0), ("shop", 1), ("acme", 1), ("jobs", 1), ("shop jobs acme", 0)]
)
def test_the_start_warns_once_of_jobs_on_the_coordinator(
    app_factory: Callable[..., App],
    database: Database,
    caplog: pytest.LogCaptureFixture,
    distributed: str,
    warnings: int,
) -> None:
    settings = {"database": {"default": {"url": database.url, "schema": "jobs", "schemas": ["acme"]}}}
    app = app_factory(migrate=False, settings=settings)
    citus.run(
        database.parsed,
        "SET citus.enable_schema_based_sharding = off",
        *(f"CREATE SCHEMA {name}" for name in ("shop", "jobs", "acme")),
        *(f"SELECT citus_schema_distribute('{name}')" for name in distributed.split()),
        "CREATE TABLE shop.orders (id int)",
    )

    @app.job(max_attempts=1, timeout=30)
    def ping() -> None: ...

    app.migrate()
    with app.worker_thread():
        ping.wait_result(ping.enqueue().id, timeout=BOUND)
    assert caplog.text.count("on the coordinator") == warnings


# contract: V5, L8
@CLUSTER
@pytest.mark.new_database
@pytest.mark.parametrize("node", [1, 2])  # the jobs are on one of them
def test_a_job_commits_with_its_rows_although_a_nodes_answer_is_lost(
    app_factory: Callable[..., App], database: Database, engine: sa.Engine, node: int
) -> None:
    app, url, address = app_factory(), database.parsed, citus.nodes(database.parsed)[node]
    [[customer]] = citus.run(
        url,
        "CREATE TABLE public.ledger (customer int, note text)",
        "SELECT create_distributed_table('public.ledger', 'customer', shard_count := 2)",
        "SELECT min(n) FROM generate_series(1, 20) n JOIN pg_dist_shard_placement"
        f" ON shardid = get_shard_id_for_distribution_column('public.ledger', n) AND nodeport = {address.port}",
    )

    @app.job(max_attempts=3, timeout=30, transactional=True)
    def charge(ctx: Context) -> None:
        ctx.connection.exec_driver_sql(f"INSERT INTO public.ledger VALUES ({customer}, 'charged')")

    with Proxy(address) as proxy:
        through = f"SELECT nodeid, 'host=127.0.0.1 port={proxy.port}' FROM pg_dist_node WHERE nodeport = {address.port}"
        citus.run(url, f"INSERT INTO pg_dist_poolinfo {through}")
        try:
            proxy.after(b"'ordered'", "reset", commit=True)
            with suppress(sa.exc.DBAPIError), engine.begin() as conn:
                id_ = charge.using(conn).enqueue().id
                conn.exec_driver_sql(f"INSERT INTO public.ledger VALUES ({customer}, 'ordered')")
            assert proxy.cut.is_set
            proxy.after(b"'charged'", "reset", commit=True)
            with app.worker_thread():
                charge.wait_result(id_, timeout=BOUND)
            assert proxy.cut.is_set
            assert sorted(citus.run(url, "SELECT note FROM public.ledger")) == [("charged",), ("ordered",)]
        finally:
            citus.run(url, "DELETE FROM pg_dist_poolinfo", "DROP TABLE public.ledger")


class Shifted(sa.TypeDecorator[datetime]):
    impl = sa.DateTime(timezone=True)
    cache_ok = True

    def process_bind_param(self, value: datetime, dialect: object) -> datetime:
        return value + timedelta(minutes=1)

    def process_result_value(self, value: datetime, dialect: object) -> datetime:
        return value - timedelta(minutes=1)


# contract: V5
@CLUSTER
def test_each_kind_of_time_column_is_swept(app: App, engine: sa.Engine) -> None:
    metadata = sa.MetaData()
    for kind, is_key in product((sa.DateTime(), sa.DateTime(timezone=True), Shifted()), (False, True)):
        at = sa.Column("at", kind, primary_key=is_key)
        table = sa.Table(f"visit_{len(metadata.tables)}", metadata, sa.Column("id", sa.Integer, primary_key=True), at)
        table.create(engine)
        rows = [{"id": minutes, "at": datetime.now(UTC) - timedelta(minutes=minutes)} for minutes in (50, 70)]
        with engine.begin() as conn:
            conn.execute(table.insert(), rows)
        app.lifecycle(table, Lifecycle("transient", ttl=Ttl("at", "1h")))
    app.run_burst()
    with engine.connect() as conn:
        assert [conn.scalars(sa.select(each.c.id)).all() for each in metadata.tables.values()] == [[50]] * 6
