"""A handler's calls and its settlement wait for the database, so that a short stall costs no attempt."""

from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import AdvisoryLock, App, QueueTable, RowLock
from rowlock.errors import DatabaseBusy, DatabaseUnavailable
from rowlock.store.connections import engines, operation, pool
from rowlock.store.jobs.insert import Insertion
from rowlock.worker.monitoring import outage
from support.databases import Database
from support.proxy import Proxy
from support.races import Blocker
from support.waiting import Signal, wait_until

pytestmark = pytest.mark.databases("postgresql", "mariadb", "mysql", reason="C8: SQLite has no logins")


@pytest.fixture
def app(proxy: Proxy) -> Iterator[App]:
    yield (made := App(proxy.url, max_attempts=1, timeout=120))
    made.close()


@pytest.mark.parametrize("is_async", [False, True])
def test_an_enqueue_waits_for_a_login(app: App, proxy: Proxy, *, is_async: bool) -> None:  # contract: C8
    started, full, enqueued = Signal(), Signal(), Signal()

    @app.job
    def child() -> None:
        enqueued.set()

    @app.job
    def parent() -> None:
        started.set()
        full.wait()
        child.enqueue()

    @app.job
    async def aparent() -> None:
        started.set()
        await full.wait_async()
        await child.aenqueue()

    with app.worker_thread():
        (aparent if is_async else parent).enqueue()
        started.wait()
        app.databases["default"].close()
        proxy.mode("full")
        proxy.logins = 0
        full.set()
        wait_until(lambda: proxy.logins >= 4)
        proxy.mode("pass")
        enqueued.wait()


def test_a_sync_call_does_not_wait_on_the_event_loop(app: App, proxy: Proxy) -> None:  # contract: C8
    started, full, raised = Signal(), Signal(), Signal()

    @app.job
    async def blocking() -> None:
        started.set()
        await full.wait_async()
        try:
            blocking.using(delay="1h").enqueue()
        except DatabaseUnavailable:
            raised.set()

    with app.worker_thread():
        blocking.enqueue()
        started.wait()
        app.databases["default"].close()
        proxy.mode("full")
        full.set()
        try:
            raised.wait()  # the lease is longer than this wait
        finally:
            proxy.mode("pass")


@pytest.mark.parametrize("limit", [{"timeout": 0.3}, {"lease": 2}], ids=["timeout", "lease"])
def test_the_wait_for_a_full_pool_ends(app: App, monkeypatch: pytest.MonkeyPatch, limit: dict[str, Any]) -> None:
    # contract: C8
    raised = Signal()

    @app.job(max_attempts=5, **limit)
    def greedy() -> None:
        monkeypatch.setattr(pool, "MAX_WAIT_S", 0.01)
        with ExitStack() as stack:
            try:
                while True:
                    stack.enter_context(app.databases["default"].engine().connect())
            except DatabaseUnavailable:
                raised.set()

    greedy.enqueue()
    with app.worker_thread():
        raised.wait()


@pytest.mark.databases("postgresql", reason="C8: MariaDB doesn't say why it has closed a connection")
def test_a_write_is_repeated_after_an_idle_timeout(app: App) -> None:  # contract: C8
    db, tries, written = app.databases["default"], list[object](), Signal()

    def write(conn: sa.Connection) -> None:
        tries.append(raw := conn.connection.driver_connection)
        if len(tries) == 1:
            conn.exec_driver_sql("SET LOCAL idle_in_transaction_session_timeout = 100")
            wait_until(lambda: engines.is_cut(raw))

    @app.job
    def parent() -> None:
        operation.run(db, lambda: operation.atomically(db, write))
        written.set()

    parent.enqueue()
    with app.worker_thread():
        written.wait()
    assert len(tries) == 2


@pytest.mark.rest
@pytest.mark.parametrize("how", ["sync", "async", "past its timeout", "on the event loop"])
def test_a_write_waits_for_a_lock(migrated_database: Database, how: str) -> None:  # contract: C8
    timeout = 0.5 if how == "past its timeout" else 120
    app = App(migrated_database.url, max_attempts=1, timeout=timeout, settings={"job": {"lock_wait_ms": 100}})
    db, tries, ends = app.databases["default"], list[object](), list[str]()
    update = "UPDATE stock SET id = id"

    def write(conn: sa.Connection) -> None:
        tries.append(conn)
        conn.exec_driver_sql(update)

    def blocking() -> None:
        try:
            operation.run(db, lambda: operation.atomically(db, write))
            ends.append("written")
        except DatabaseBusy:
            ends.append("busy")

    async def awaiting() -> None:
        await operation.arun(db, lambda: operation.atomically(db, write))
        ends.append("written")

    async def on_the_loop() -> None:
        blocking()

    with db.begin() as conn:
        conn.exec_driver_sql("CREATE TABLE stock (id integer PRIMARY KEY)")
        conn.exec_driver_sql("INSERT INTO stock VALUES (1)")
    job, keeps_waiting = (
        app.job({"async": awaiting, "on the event loop": on_the_loop}.get(how, blocking)),
        "sync" in how,
    )
    with app.worker_thread():
        with Blocker(migrated_database) as blocker:
            blocker.execute(update)
            job.enqueue()
            wait_until(lambda: ends or (keeps_waiting and len(tries) > 1))
        assert wait_until(lambda: ends) == ["written" if keeps_waiting else "busy"]
    app.close()


@pytest.mark.rest
def test_an_enqueue_that_has_waited_for_a_key_finds_its_duplicate(
    migrated_database: Database, engine: sa.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: C8, E4
    app = App(migrated_database.url, max_attempts=1, timeout=120, settings={"job": {"lock_wait_ms": 500}})
    inserts, ends, insert = list[object](), list[object](), Insertion._insert_keyed

    @app.job(queue="other")
    def child() -> None: ...

    @app.job
    def parent() -> None:
        try:
            ends.append(child.using(key="k").enqueue().id)
        except DatabaseBusy as error:
            ends.append(error)

    with app.worker_thread():
        with engine.begin() as conn:
            first = child.using(conn, key="k").enqueue()
            monkeypatch.setattr(Insertion, "_insert_keyed", lambda *args: (inserts.append(args), insert(*args)))
            parent.enqueue()
            wait_until(lambda: ends or len(inserts) > 1)
        assert wait_until(lambda: ends) == [first.id]
    app.close()


@pytest.mark.rest
@pytest.mark.parametrize("claim", [RowLock(), AdvisoryLock("row-{id}")], ids=["row", "advisory"])
@pytest.mark.alone
def test_a_late_settlement_keeps_its_lock(
    app: App, proxy: Proxy, engine: sa.Engine, monkeypatch: pytest.MonkeyPatch, claim: Any
) -> None:  # contract: K2
    monkeypatch.setattr(outage, "FIRST_TIMEOUT_S", 1.0)
    table, runs = sa.Table("late_rows", sa.MetaData(), sa.Column("id", sa.Integer, primary_key=True)), list[int]()
    with engine.begin() as conn:
        table.create(conn)
        conn.execute(table.insert().values(id=1))

    @app.subscribe(QueueTable(table, id="id", claim=claim))
    def work() -> None:
        if not runs:
            proxy.pause(3)
        runs.append(1)

    def is_empty() -> bool:
        with engine.connect() as conn:
            return not conn.execute(table.select()).all()

    with app.worker_thread():
        wait_until(is_empty)
    assert runs == [1]
