"""What only a real Citus cluster can show. `make test SUITE=citus` runs these."""

from collections.abc import Callable, Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import App, Archive, Context, Dead, Lifecycle, QueueTable, RowLock, Signal, Ttl
from rowlock.errors import DatabaseBusy, StartRefused, UnsupportedDatabase
from support import citus
from support.databases import Database
from support.django_site import Site
from support.jobtable import JobTable
from support.live import Live
from support.proxy import Proxy
from support.queue_tables import FORMS, Queue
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
                db.dialect.connector.share_transaction(conn, db)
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
def test_the_node_has_utc_for_rowlock_and_the_sessions_zone_for_a_handler(
    table: JobTable, database: Database, citus_mode: str | None, own: bool
) -> None:
    table.add()
    for node in citus.nodes(database.parsed)[1:] if citus_mode == "cluster" else ():
        change = f"ALTER DATABASE {node.database} SET timezone = 'Asia/Tokyo'"
        citus.run(node, "SET citus.enable_ddl_propagation = off", change)
    zone_on_node = "SELECT current_setting('timezone') FROM rowlock_job"
    if own:
        with table.db.engine().connect() as conn, table.db.transaction(conn):
            assert conn.exec_driver_sql(zone_on_node).scalar() == "UTC"
    else:
        with table.db.begin() as conn:
            conn.exec_driver_sql("SELECT set_config('timezone', 'America/Lima', true)")
            table.db.dialect.connector.after_begin(conn, table.db, own=False)
            assert conn.exec_driver_sql(zone_on_node).scalar() == "America/Lima"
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


MANAGE_META = "SELECT citus_add_local_table_to_metadata('public.rowlock_meta');"


def nothing() -> None: ...


def advice_at_start(app: App, caplog: pytest.LogCaptureFixture) -> list[str]:
    """Start a worker, and return the SQL that each of its warnings asks for."""
    caplog.clear()
    app.run_burst()
    return [each.partition(" run: ")[2] for each in caplog.messages if "Citus" in each]


# contract: V5
@pytest.mark.new_database
@pytest.mark.parametrize(("schema", "transactional"), [("public", True), ("public", False), ("a", True)])
def test_only_the_main_schema_with_a_transactional_job_refuses_the_start(
    app_factory: Callable[..., App],
    database: Database,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    schema: str,
    transactional: bool,
) -> None:
    def commit_problem(_catalog: object, _conn: object, _db: object, schemas: list[Any]) -> str | None:
        return "Citus isn't set up, so run: it" if schema in [each.schema for each in schemas] else None

    app = app_factory(settings={"database": {"default": {"url": database.url, "schema": "public", "schemas": ["a"]}}})
    app.job(name="ping", max_attempts=1, timeout=30, transactional=transactional)(nothing)
    monkeypatch.setattr(type(app.databases["default"].dialect.catalog), "commit_problem", commit_problem)
    if (schema, transactional) == ("public", True):
        with pytest.raises(StartRefused, match="Citus isn't set up"):
            app.run_burst()
    else:
        assert advice_at_start(app, caplog) == ["it"]


# contract: V5
@CLUSTER
@pytest.mark.new_database
def test_the_start_prints_the_statements_that_are_missing(
    app_factory: Callable[..., App], database: Database, caplog: pytest.LogCaptureFixture
) -> None:
    url = database.parsed
    citus.use_public(url)
    app = app_factory(settings={"database": {"default": {"url": database.url, "schema": "public", "schemas": ["a"]}}})
    app.job(name="ping", max_attempts=1, timeout=30)(nothing)
    assert advice_at_start(app, caplog) == []  # no table is on a node
    citus.run(url, "CREATE TABLE orders (id int)", "SELECT create_reference_table('orders')")
    assert advice_at_start(app, caplog) == [f"{MANAGE_META} {MANAGE_META.replace('public', 'a')}"]
    citus.run(url, "SELECT citus_schema_distribute('a')")
    assert advice_at_start(app, caplog) == [MANAGE_META]
    citus.run(url, MANAGE_META, "CREATE TABLE alembic_version (version_num text)")
    assert advice_at_start(app, caplog) == []
    citus.run(url, "SELECT undistribute_table('public.rowlock_meta')")
    assert advice_at_start(app, caplog) == [MANAGE_META]


# contract: V5
@CLUSTER
@pytest.mark.new_database
def test_a_role_that_cannot_insert_into_rowlock_meta_runs_no_transactional_job(
    app_factory: Callable[..., App], database: Database, caplog: pytest.LogCaptureFixture
) -> None:
    url, role = database.parsed, f"{database.parsed.database}_role"
    place(database, app_factory, "coordinator", "sharded")
    citus.run(
        url,
        f"CREATE ROLE {role} LOGIN PASSWORD 'secret'",
        f"GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO {role}",
        f"REVOKE INSERT ON rowlock_meta FROM {role}",
    )
    try:
        app = app_factory(migrate=False, url=plain(url.set(username=role, password="secret")))
        ping = app.job(name="ping", max_attempts=1, timeout=30, transactional=True)(nothing)
        id_ = ping.enqueue().id
        with pytest.raises(StartRefused, match=f"run: GRANT INSERT ON public.rowlock_meta TO {role};") as refusal:
            app.run_burst()
        citus.run(url, str(refusal.value).partition(" run: ")[2])
        assert (advice_at_start(app, caplog), app.jobs.get(id_).state) == ([], "succeeded")
    finally:
        citus.run(url, f"DROP OWNED BY {role}", f"DROP ROLE {role}")


# contract: V5
@CLUSTER
@pytest.mark.new_database
def test_a_running_handler_does_not_hold_up_the_advised_statement(
    app_factory: Callable[..., App], database: Database
) -> None:
    citus.use_public(database.parsed)
    app = app_factory()

    @app.job(max_attempts=1, timeout=30, transactional=True)
    def advise() -> None:
        citus.run(database.parsed, f"SET lock_timeout = '{BOUND}s'", MANAGE_META)

    id_ = advise.enqueue().id
    app.run_burst()
    assert app.jobs.get(id_).state == "succeeded"


# contract: V5
@CLUSTER
def test_a_read_only_transaction_can_be_shared(table: JobTable) -> None:
    with table.db.begin() as conn:
        conn.exec_driver_sql("SET TRANSACTION READ ONLY")
        table.db.dialect.connector.share_transaction(conn, table.db)


LEDGERS = {
    "plain": "SELECT 1",
    "sharded": "SELECT create_distributed_table('shop.ledger', 'note', shard_count := 2)",
    "reference": "SELECT create_reference_table('shop.ledger')",
    "schema": "SELECT citus_schema_distribute('shop')",
}
PLACES = pytest.mark.parametrize(
    ("jobs", "rows"), [each for each in product(("coordinator", "node"), LEDGERS) if each != ("coordinator", "plain")]
)
# The SELECT writes nothing. It shows the note to the node with the jobs, so that this node's answer is lost, too.
BOOK = "INSERT INTO shop.ledger VALUES ('{0}'); SELECT '{0}' FROM rowlock_job"
END_WRITERS = """SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity
WHERE datname = current_database() AND state = 'idle in transaction' AND query LIKE '%charged%'"""
Lose = Callable[[bytes], AbstractContextManager[None]]


def place(database: Database, app_factory: Callable[..., App], jobs: str, rows: str) -> App:
    """Create Rowlock's tables on the coordinator or on a node, and `shop.ledger` as one of `LEDGERS`."""
    url = database.parsed
    if jobs == "coordinator":
        citus.use_public(url)
    app = app_factory()
    create = "CREATE SCHEMA shop", "CREATE TABLE shop.ledger (note text)"
    citus.run(url, "SET citus.enable_schema_based_sharding = off", *create, LEDGERS[rows])
    if jobs == "coordinator":
        citus.run(url, MANAGE_META)
    return app


def notes(database: Database) -> list[str]:
    return sorted(row.note for row in citus.run(database.parsed, "SELECT note FROM shop.ledger"))


@pytest.fixture
def losing_answer(database: Database) -> Iterator[Lose]:
    """In `with losing_answer(text)`, a node commits the next transaction with this text, but its answer is lost."""
    url = database.parsed

    @contextmanager
    def lose(text: bytes) -> Generator[None]:
        for proxy in proxies:
            proxy.after(text, "reset", commit=True)
        yield
        assert any(proxy.cut.is_set for proxy in proxies)

    with ExitStack() as stack:
        nodes = citus.run(url, "SELECT nodeid, nodename, nodeport FROM pg_dist_node WHERE groupid > 0")
        proxies = [stack.enter_context(Proxy(url.set(host=node.nodename, port=node.nodeport))) for node in nodes]
        stack.callback(citus.run, url, "DELETE FROM pg_dist_poolinfo")
        for node, proxy in zip(nodes, proxies, strict=True):
            citus.run(url, f"INSERT INTO pg_dist_poolinfo VALUES ({node.nodeid}, 'host=127.0.0.1 port={proxy.port}')")
        yield lose


# contract: V5, E2
@CLUSTER
@PLACES
@pytest.mark.new_database
def test_an_enqueue_commits_with_its_rows_although_a_nodes_answer_is_lost(
    app_factory: Callable[..., App], database: Database, engine: sa.Engine, losing_answer: Lose, jobs: str, rows: str
) -> None:
    app = place(database, app_factory, jobs, rows)
    ship = app.job(name="ship", max_attempts=1, timeout=30)(nothing)
    engine.dispose()  # its sessions may have the old search_path
    for note in ("first", "second"):  # the second transaction finds its connection checked
        with losing_answer(note.encode()), suppress(sa.exc.DBAPIError), engine.begin() as conn:
            with conn.begin_nested() as savepoint:  # Rowlock prepares a transaction only once, here
                ship.using(conn).enqueue()
                savepoint.rollback()
            ship.using(conn).enqueue()
            conn.exec_driver_sql(BOOK.format(note))
    assert (notes(database), len(app.jobs.list().items)) == (["first", "second"], 2)


# contract: V5, L8
@CLUSTER
@PLACES
@pytest.mark.new_database
@pytest.mark.parametrize("form", ["job", *FORMS])
async def test_a_handler_writes_once_although_a_nodes_answer_is_lost(
    app_factory: Callable[..., App], database: Database, losing_answer: Lose, jobs: str, rows: str, form: str
) -> None:
    place(database, app_factory, jobs, rows)
    live = Live(app_factory, database)

    def charge(body: str, ctx: Context) -> None:
        ctx.connection.exec_driver_sql(BOOK.format("charged"))

    if form == "job":
        job = live.jobs.job(max_attempts=3, timeout=30, transactional=True)(charge)
        is_done = partial(live.ended, job.enqueue("order"))
    else:
        mail = Queue(live, form)
        mail.subscribe(timeout=30, transactional=True)(charge)
        mail.add("order")
        is_done = mail.until_empty
    with losing_answer(b"charged"):
        async with live.worker():
            await is_done()
    assert notes(database) == ["charged"]


# contract: V5, L8
@CLUSTER
@pytest.mark.new_database
@pytest.mark.parametrize("jobs", ["coordinator", "node"])
async def test_a_handler_that_loses_a_nodes_session_spends_an_attempt_and_writes_once(
    app_factory: Callable[..., App], database: Database, jobs: str
) -> None:
    place(database, app_factory, jobs, "schema")
    live = Live(app_factory, database)
    attempts: list[int] = []

    @live.jobs.job(max_attempts=3, timeout=30, transactional=True)
    def charge(ctx: Context) -> None:
        attempts.append(ctx.attempt)
        ctx.connection.exec_driver_sql("INSERT INTO shop.ledger VALUES ('charged')")
        if len(attempts) == 1:
            for node in citus.nodes(database.parsed)[1:]:
                citus.run(node, END_WRITERS)
        ctx.connection.exec_driver_sql("INSERT INTO shop.ledger VALUES ('shipped')")

    async with live.worker():
        await live.ended(charge.enqueue())
    assert (attempts, notes(database)) == ([1, 2], ["charged", "shipped"])


# contract: V5, L8
@CLUSTER
@pytest.mark.new_database
@pytest.mark.parametrize(("jobs", "rows"), [("coordinator", "sharded"), ("node", "plain")])
def test_a_django_task_commits_with_its_rows_although_a_nodes_answer_is_lost(
    app_factory: Callable[..., App], database: Database, losing_answer: Lose, tmp_path: Path, jobs: str, rows: str
) -> None:
    app = place(database, app_factory, jobs, rows)
    site = Site(tmp_path, database.url, settings="USE_TZ = False")
    with (site.folder / "shop/tasks.py").open("a") as tasks:
        tasks.write(f"""
from django.db import connection
@task(transactional=True, max_attempts=3, timeout=30)
def charge():
    cursor = connection.cursor()
    cursor.execute("SELECT current_setting('timezone') FROM rowlock_job")
    cursor.execute({BOOK!r}.format("charged in " + cursor.fetchone()[0]))
""")
    with losing_answer(b"ordered"):
        site.run(f"""
            with transaction.atomic():
                tasks.charge.enqueue()
                connection.cursor().execute({BOOK.format("ordered")!r})
        """)
    with losing_answer(b"charged"):
        site.manage("rowlock", "run", "--burst")
    assert notes(database) == ["charged in Asia/Tokyo", "ordered"]
    assert [job.state for job in app.jobs.list().items] == ["succeeded"]


# contract: V5
@CLUSTER
@pytest.mark.new_database
@pytest.mark.parametrize("destination", ["dead letters", "archive"])
def test_a_row_reaches_a_plain_table_although_a_nodes_answer_is_lost(
    app_factory: Callable[..., App], database: Database, losing_answer: Lose, destination: str
) -> None:
    live = Live(app_factory, database)
    mail = Queue(live, "lease", "attempt", extra=[sa.Column("created_at", sa.DateTime(timezone=True))])
    old_mail = mail.make(mail.table.to_metadata(mail.metadata, schema="public", name="old_mail"))
    [id_] = mail.add("hello", attempt=1, created_at=datetime(2020, 1, 1, tzinfo=UTC))

    def send(body: str) -> Dead:
        cut.enter_context(losing_answer(b"DELETE FROM main.mail"))  # the start has tried this statement, too
        return Dead("undeliverable")

    with ExitStack() as cut:
        if destination == "archive":
            live.app.lifecycle(mail.table, Lifecycle("audit", archive=Archive(old_mail, after="1d")))
            cut.enter_context(losing_answer(b"DELETE FROM main.mail"))
        else:
            mail.subscribe(max_attempts=1, dead_letter=old_mail)(send)
        live.app.run_burst()
    assert (mail.rows(), [row.id for row in mail.rows(old_mail)]) == ([], [id_])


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
