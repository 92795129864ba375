"""A real Galera cluster in which clients write to two nodes, which share no locks."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from functools import partial
from typing import Any

import pytest
import sqlalchemy as sa

from chaos.clusters.galera import GaleraNode
from chaos.clusters.node import wait_for
from rowlock import AdvisoryLock, App, Context, QueueTable, RowLock
from rowlock.errors import StartRefused
from rowlock.store import migrations
from rowlock.store.dialects.mysql import server
from rowlock.store.migrations.migration import AddColumn, Migration
from support.installed import skip_or_fail
from support.own import CannotStart
from support.urls import plain
from support.waiting import in_threads, wait_until

pytestmark = [pytest.mark.rest, pytest.mark.mariadb, pytest.mark.timeout(400), pytest.mark.xdist_group("galera")]
Nodes = tuple[GaleraNode, GaleraNode]
MAIL = sa.Table("mail", sa.MetaData(), sa.Column("id", sa.Integer, primary_key=True))


@pytest.fixture(scope="module")
def cluster() -> Iterator[Nodes]:
    try:
        first, second = GaleraNode("first"), GaleraNode("second")
    except CannotStart as error:
        skip_or_fail(f"V1 NOT TESTED: {error}")
    second.peers = [first]
    with ExitStack() as cleanup:
        for node in (first, second):
            cleanup.callback(node.remove)
            node.launch()
            wait_for(node.name, node.is_writable)
        yield first, second


@pytest.fixture
def nodes(cluster: Nodes) -> Nodes:
    """The nodes, with an empty database."""
    cluster[0].execute("CREATE OR REPLACE DATABASE test")
    wait_for("the new database", lambda: cluster[1].ask("SELECT 1"))
    return cluster


def app_on(node: GaleraNode, **settings: str) -> closing[App]:
    database = {"default": {"url": plain(node.url), **settings}}
    return closing(App(settings={"database": database}, max_attempts=1, timeout=60))


@pytest.mark.parametrize("claim", [RowLock(), AdvisoryLock("mail")], ids=["row", "advisory"])
def test_claims_by_lock_are_refused(nodes: Nodes, claim: Any) -> None:  # contract: V1
    nodes[0].execute("CREATE TABLE mail (id int PRIMARY KEY)")

    def start(**settings: str) -> None:
        with app_on(nodes[0], **settings) as app:

            @app.subscribe(QueueTable(MAIL, id="id", claim=claim))
            def send() -> None: ...

            app.migrate()
            with app.worker_thread():
                pass

    with pytest.raises(StartRefused, match=r"'mail' .* a Galera cluster.*database\.default\.writers = \"one\""):
        start()
    start(writers="one")


def test_a_worker_warns_unless_there_is_one_writer(nodes: Nodes, caplog: pytest.LogCaptureFixture) -> None:
    """contract: V1"""
    for settings, warnings in (({"writers": "one"}, 0), ({}, 1)):
        with app_on(nodes[0], **settings) as app:

            @app.job
            def works() -> None: ...

            app.migrate()
            with app.worker_thread():
                assert caplog.text.count("is a Galera cluster") == warnings


def test_a_failed_handlers_writes_reach_no_node(nodes: Nodes) -> None:  # contract: V1
    here = nodes[0]
    here.execute("CREATE TABLE mail (id int PRIMARY KEY)")
    here.execute("CREATE TABLE sent (id int PRIMARY KEY)")
    here.execute("INSERT INTO mail VALUES (1)")
    runs = list[int]()
    with app_on(here, writers="one") as app:

        @app.subscribe(QueueTable(MAIL, id="id", claim=RowLock()), transactional=True)
        def send(ctx: Context) -> None:
            runs.append(ctx.attempt)
            ctx.connection.exec_driver_sql(f"INSERT INTO sent VALUES ({len(runs)})")
            if len(runs) == 1:
                raise ValueError

        app.migrate()
        with app.worker_thread():
            wait_until(lambda: here.execute("SELECT count(*) FROM mail") == 0)
    assert [node.execute("SELECT min(id) FROM sent") for node in nodes] == [2, 2]


@pytest.mark.usefixtures("cluster")  # it skips the test if Galera is missing
def test_a_node_without_a_binary_log_is_reported(caplog: pytest.LogCaptureFixture) -> None:  # contract: V1
    node = GaleraNode("alone")
    node.has_binary_log = False
    with ExitStack() as cleanup:
        cleanup.callback(node.remove)
        node.launch()
        wait_for(node.name, node.is_writable)
        node.execute("SET GLOBAL wsrep_sync_wait = 0")  # without a peer, any read can wait a second for it
        node.execute("CREATE TABLE mail (id int PRIMARY KEY)")
        with app_on(node, writers="one") as app:

            @app.job
            def works() -> None: ...

            app.migrate()
            with app.worker_thread():
                assert "without a binary log" in caplog.text
        with app_on(node, writers="one") as app:

            @app.subscribe(QueueTable(MAIL, id="id", claim=RowLock()))
            def send() -> None: ...

            with pytest.raises(StartRefused, match=r"'mail' .* Set log_bin on every node"), app.worker_thread():
                pass


@pytest.mark.parametrize("before", ["CREATE TABLE", "CREATE INDEX", "INSERT INTO rowlock_meta"])
def test_a_migration_can_be_overtaken_from_another_node(nodes: Nodes, before: str) -> None:  # contract: V1
    with app_on(nodes[0]) as slow, app_on(nodes[1]) as fast:
        waiting = [fast]

        def overtake(_conn: Any, _cursor: Any, statement: str, *_: Any) -> None:
            if statement.startswith(before) and waiting:
                waiting.pop().migrate()

        def migrate(conn: sa.Connection, db: Any) -> None:
            sa.event.listen(conn, "before_cursor_execute", overtake)
            migrations.migrate(conn, db)

        slow.databases["default"].run(migrate)
        assert not waiting
        assert slow.databases["default"].run(migrations.check) == []


def migrate_with_an_interruption(app: App) -> None:
    """Migrate, while the server interrupts the first `ALTER TABLE`."""
    instead = ["KILL QUERY CONNECTION_ID()"]

    def interrupt(_conn: Any, _cursor: Any, statement: str, parameters: Any, *_: Any) -> tuple[str, Any]:
        return (instead.pop() if instead and statement.startswith("ALTER TABLE") else statement), parameters

    sa.event.listen(app.databases["default"].engine(), "before_cursor_execute", interrupt, retval=True)
    app.migrate()
    assert not instead


def test_a_migration_goes_on_after_an_interruption(nodes: Nodes) -> None:  # contract: V1
    # That is how Galera aborts an `ALTER TABLE` that is in the way of another node's.
    with app_on(nodes[0]) as app:
        migrate_with_an_interruption(app)
        assert app.databases["default"].run(migrations.check) == []


@pytest.mark.databases("mariadb", reason="V1: the opposite case of Galera's")
def test_without_a_cluster_an_operator_can_kill_a_migration(app_factory: Callable[..., App]) -> None:  # contract: V1
    with pytest.raises(sa.exc.OperationalError) as raised:
        migrate_with_an_interruption(app_factory(migrate=False))
    assert server.code(raised.value) == 1317


def add_a_migration(monkeypatch: pytest.MonkeyPatch) -> None:
    later = Migration("next", [AddColumn("rowlock_job", sa.Column("extra", sa.Integer))])
    monkeypatch.setattr(migrations, "MIGRATIONS", (*migrations.MIGRATIONS, later))


def test_a_step_goes_on_after_an_interruption(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:  # contract: V1
    with app_on(nodes[0]) as app:
        app.migrate()
        add_a_migration(monkeypatch)
        migrate_with_an_interruption(app)
        assert app.databases["default"].run(migrations.check) == []
    assert nodes[0].execute("SELECT count(extra) FROM rowlock_job") == 0


@pytest.mark.new_database
@pytest.mark.databases("mariadb", reason="V1: the opposite case of Galera's")
def test_without_a_cluster_an_operator_can_kill_a_step(app: App, monkeypatch: pytest.MonkeyPatch) -> None:
    # contract: V1
    add_a_migration(monkeypatch)
    with pytest.raises(sa.exc.OperationalError) as raised:
        migrate_with_an_interruption(app)
    assert server.code(raised.value) == 1317


@pytest.mark.slow
@pytest.mark.parametrize("repetition", range(40))  # about one race in seven aborts a read of the catalog
def test_both_nodes_can_migrate_at_once(nodes: Nodes, repetition: int) -> None:  # contract: V1
    with app_on(nodes[0]) as first, app_on(nodes[1]) as second:
        in_threads(first.migrate, second.migrate, timeout=120)
        assert first.databases["default"].run(migrations.check) == []


def test_a_key_is_unique_across_nodes(nodes: Nodes) -> None:  # contract: V1
    def enqueue(app: App) -> list[int]:
        @app.job(name="works")
        def works() -> None: ...

        return [works.using(key=str(number)).enqueue().id for number in range(30)]

    with app_on(nodes[0]) as first, app_on(nodes[1]) as second:
        first.migrate()
        here, there = in_threads(partial(enqueue, first), partial(enqueue, second), timeout=120)
    assert here == there
    assert nodes[0].execute("SELECT count(*) FROM rowlock_job") == 30


def test_of_two_claims_under_locks_and_limits_only_one_commits(nodes: Nodes) -> None:  # contract: V1
    def claim(conn: sa.Connection, db: Any, meanwhile: App | None = None) -> None:
        with db.limit_lock(conn):
            if meanwhile:
                meanwhile.databases["default"].run(claim)

    with app_on(nodes[0]) as first, app_on(nodes[1]) as second:
        first.migrate()
        for _ in ("the lock's row is inserted", "it is updated"):
            with pytest.raises(sa.exc.OperationalError, match="1213"):
                first.databases["default"].run(claim, second)


def test_a_conflict_is_not_reported_as_misuse_of_the_transaction(
    nodes: Nodes, caplog: pytest.LogCaptureFixture
) -> None:
    """contract: L8"""
    here, there = nodes
    here.execute("CREATE TABLE stock (id int PRIMARY KEY)")
    with app_on(here) as app:

        @app.job(transactional=True)
        def works(ctx: Context) -> None:
            ctx.connection.exec_driver_sql("INSERT INTO stock VALUES (1)")
            there.execute("INSERT INTO stock VALUES (1)")
            wait_until(lambda: here.execute("SELECT id FROM stock"))

        app.migrate()
        works.enqueue()
        with app.worker_thread():
            wait_for("the failure", lambda: here.execute("SELECT state FROM rowlock_job") == "dead")
    assert "OperationalError" in caplog.text
    assert "TransactionMisuse" not in caplog.text


def test_a_transaction_that_is_too_large_spends_its_attempt(nodes: Nodes) -> None:  # contract: V2
    node, runs = nodes[0], list[int]()
    node.execute("CREATE TABLE stock (id int PRIMARY KEY)")
    with app_on(node) as app, ExitStack() as cleanup:

        @app.job(transactional=True)
        def works(ctx: Context) -> None:
            runs.append(ctx.attempt)
            ctx.connection.exec_driver_sql("INSERT INTO stock SELECT seq FROM seq_1_to_200")

        app.migrate()
        works.enqueue()
        node.execute("SET GLOBAL wsrep_max_ws_rows = 100")
        cleanup.callback(node.execute, "SET GLOBAL wsrep_max_ws_rows = DEFAULT")
        with app.worker_thread():
            wait_for("the failure", lambda: len(runs) > 1 or node.execute("SELECT state FROM rowlock_job") == "dead")
    assert runs == [1]
