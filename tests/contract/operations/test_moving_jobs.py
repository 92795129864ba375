"""A question finds a job that changes its state meanwhile. Each test moves it before each statement in turn (O9)."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import App, Context, Published, Signal
from rowlock.errors import InvalidState, NotFound, TransactionConflict
from rowlock.features.batches.callbacks import end_batches
from rowlock.features.steps import cancelling, children
from rowlock.store.admin import bulk, by_state
from rowlock.store.admin.replay import Replay
from rowlock.testing import TestApp
from support import snapshot_isolation
from support.celery_shop import Shop, shop  # noqa: F401
from support.databases import Database
from support.races import each_gap

pytestmark = pytest.mark.sql

LATER = "'2090-01-01 00:00:00.000000'"
PENDING, RUNNING, DEAD = "pending", "running", "dead"
BOTH_WAYS = [(RUNNING, PENDING), (PENDING, RUNNING)]
nudge, stage = Signal[int]("nudge a moving job"), Published[int]("stage")


class Rival:
    """A worker or an operator in another process. As a claim does, it skips a job that is locked."""

    def __init__(self, database: Database) -> None:
        self.is_sqlite = database.dialect == "sqlite"
        options = {"connect_args": {"timeout": 0}} if self.is_sqlite else {"isolation_level": "READ COMMITTED"}
        self.engine = sa.create_engine(database.sync_url, **options)

    def move(self, id: int, state: str, also: str = "") -> None:
        lease, end = LATER if state == RUNNING else "NULL", "NULL" if state in {PENDING, RUNNING} else "created_at"
        change = f"UPDATE rowlock_job SET state = '{state}', lease_expires_at = {lease}, finished_at = {end} {also}"
        lock = f"SELECT id FROM rowlock_job WHERE id = {id} FOR UPDATE SKIP LOCKED"
        with suppress(sa.exc.OperationalError) if self.is_sqlite else nullcontext(), self.engine.begin() as conn:
            if self.is_sqlite or conn.exec_driver_sql(lock).first():
                conn.exec_driver_sql(f"{change} WHERE id = {id} AND state <> 'cancelled'")

    def value(self, query: str) -> Any:
        with self.engine.connect() as conn:
            return conn.exec_driver_sql(query).scalar()

    def is_cancelled(self, id: int) -> bool:
        """Return whether the job is cancelled, compensates, or has a cancel request."""
        stopped = "error_category = 'cancelled' OR id IN (SELECT job_id FROM rowlock_cancel)"
        return self.value(f"SELECT id FROM rowlock_job WHERE id = {id} AND ({stopped})") == id


@pytest.fixture
def rival(database: Database) -> Iterator[Rival]:
    made = Rival(database)
    yield made
    made.engine.dispose()


@pytest.fixture
def app(app_factory: Callable[..., App]) -> App:
    return app_factory(max_attempts=3, timeout=30)


@pytest.fixture
def order(app: App) -> Any:
    @app.job(name="order", aliases=["purchase"])
    def order() -> None: ...

    return order


def rounds(order: Any, rival: Rival, moves: list[tuple[str, str]], also: str = "") -> Iterator[tuple[int, str, Any]]:
    """Yield a new job's id, its key and queue, and a block in which it moves. Do so for each move and each gap."""
    for before, after in moves:
        for number, racing in enumerate(each_gap()):
            name = f"{before}-{after}-{number}"
            id = order.using(key=name, queue=name).enqueue().id
            rival.move(id, before, also)
            yield id, name, racing(partial(rival.move, id, after))


@pytest.mark.parametrize(  # on SQLite, only a caller's reads let a rival write
    ("by", "joins"), [("key", True), ("key", False), ("filter", True), ("filter and index", True), ("ids", True)]
)
def test_a_cancel_finds_a_job_that_moves(
    app: App, order: Any, rival: Rival, monkeypatch: pytest.MonkeyPatch, by: str, joins: bool
) -> None:
    # contract: O9
    if by == "filter and index":
        monkeypatch.setattr(by_state, "NEAR", 0)
    for id, name, racing in rounds(order, rival, BOTH_WAYS):
        filter = {"key": {"job": "order", "key": name}, "ids": {"ids": [id]}}.get(by, {"queue": name})
        with rival.engine.begin() as conn, racing:
            found = app.jobs.cancel(connection=conn if joins else None, **filter)
        assert (found.ids, rival.is_cancelled(id)) == ((id,), True), name


def test_a_cancel_of_several_pages_misses_no_job(
    app: App, order: Any, rival: Rival, monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: O9
    monkeypatch.setattr(bulk, "PAGE", 2)
    monkeypatch.setattr(by_state, "NEAR", 1)
    for number, racing in enumerate(each_gap()):
        ids = [each.id for each in app.enqueue_many([order.using(queue=f"q{number}").prepare()] * 3)]
        rival.move(ids[1], RUNNING)
        with rival.engine.begin() as conn, racing(partial(rival.move, ids[1], PENDING)):
            found = app.jobs.cancel(queue=f"q{number}", connection=conn)
        assert list(found.ids) == ids


def test_a_cancel_by_key_finds_a_saga_that_dies_or_is_replayed(app: App, order: Any, rival: Rival) -> None:
    # contract: O9, U20
    moves = [(DEAD, PENDING), (RUNNING, DEAD)]
    for id, key, racing in rounds(order, rival, moves, ", compensation = 'outstanding', job = 'purchase'"):
        with rival.engine.begin() as conn, racing:
            found = app.jobs.cancel(job="order", key=key, connection=conn if rival.is_sqlite else None)
        assert (found.ids, rival.is_cancelled(id)) == ((id,), True), key


def test_a_key_doesnt_select_longer_keys_or_other_ids(app: App, order: Any, rival: Rival) -> None:
    # contract: O1, O4
    id, *_ = (order.using(key=key).enqueue().id for key in ("é", "é\x01", "é:1", "e"))
    rival.move(id, DEAD, ", compensation = 'outstanding'")
    assert app.jobs.cancel(key="é", ids=[]).count == 0
    assert app.jobs.cancel(key="é").ids == (id,)


@pytest.mark.databases("mariadb", "mysql", reason="O4: there, a transaction can write to a row that it sees outdated")
def test_a_cancel_of_pending_jobs_spares_one_that_started_after_the_snapshot(
    app: App, order: Any, rival: Rival
) -> None:
    # contract: O9
    id = order.enqueue().id
    with rival.engine.connect().execution_options(isolation_level="REPEATABLE READ") as conn, conn.begin():
        conn.exec_driver_sql("SELECT count(*) FROM rowlock_job")
        rival.move(id, RUNNING)
        assert app.jobs.cancel(state="pending", connection=conn).count == 0


has_snapshots = pytest.mark.databases("postgresql", "mariadb", "mysql", reason="O9: SQLite has no REPEATABLE READ")


@contextmanager
def snapshot(rival: Rival) -> Iterator[sa.Connection]:
    with rival.engine.connect().execution_options(isolation_level="REPEATABLE READ") as conn, conn.begin():
        conn.exec_driver_sql("SELECT count(*) FROM rowlock_job")
        yield conn


@has_snapshots
def test_a_change_doesnt_miss_a_named_job_that_is_newer_than_the_snapshot(app: App, order: Any, rival: Rival) -> None:
    # contract: O9
    jobs: Any = app.jobs
    update = partial(jobs.update, priority=7)
    cases = [(change, by) for change in (jobs.cancel, update, jobs.run_now) for by in ("id", "ids", "key")]
    for number, (change, by) in enumerate(each for each in cases if each != (update, "ids")):
        with snapshot(rival) as conn:
            before = jobs.get(order.using(key=f"k{number}", delay="1h").enqueue().id)
            named = {by: {"id": before.id, "ids": [before.id], "key": before.key}[by]}
            if conn.dialect.name == "postgresql" or snapshot_isolation.is_on(rival.engine):
                with pytest.raises(TransactionConflict):
                    change(connection=conn, **named)
                continue
            change(connection=conn, **named)
        after = jobs.get(before.id)
        assert (after.state, after.priority, after.run_at) != (PENDING, before.priority, before.run_at), number


@has_snapshots
@pytest.mark.parametrize(("name", "state"), [("replay", DEAD), ("purge", DEAD), ("rerun", "succeeded")])
def test_a_job_that_ended_after_the_snapshot_is_a_conflict(
    app: App, order: Any, rival: Rival, name: str, state: str
) -> None:
    # contract: O9
    old = order.using(key="old").enqueue().id
    with snapshot(rival) as conn:
        for key, id in (("old", old), ("new", order.using(key="new").enqueue().id)):
            rival.move(id, state)
            for named in ({"id": id}, {"ids": [id]}, {"key": key}):
                with pytest.raises(TransactionConflict):
                    getattr(app.jobs, name)(connection=conn, **named)


@has_snapshots
@pytest.mark.parametrize("age", ["new", "replayed"])
def test_a_change_doesnt_miss_a_hidden_job_that_another_transaction_has_locked(
    app: App, order: Any, rival: Rival, age: str
) -> None:
    # contract: O9
    jobs: Any = app.jobs
    update = partial(jobs.update, priority=7)
    cases = [(change, by) for change in (jobs.cancel, update, jobs.run_now) for by in ("id", "ids", "key")]
    for number, (change, by) in enumerate(each for each in cases if each != (update, "ids")):
        enqueue = order.using(key=f"k{number}", delay="1h").enqueue
        if age == "replayed":
            rival.move(enqueue().id, DEAD)
        with rival.engine.begin() as other, suppress(TransactionConflict):
            with snapshot(rival) as conn:
                if age == "replayed":
                    jobs.replay(key=f"k{number}")
                    jobs.update(key=f"k{number}", delay="1h")
                id = enqueue().id
                other.exec_driver_sql(f"SELECT id FROM rowlock_job WHERE id = {id} FOR UPDATE")
                change(connection=conn, **{by: {"id": id, "ids": [id], "key": f"k{number}"}[by]})
            assert rival.is_cancelled(id), number


@has_snapshots
def test_a_cancel_doesnt_miss_a_job_that_the_snapshot_shows_as_cancelled(app: App, order: Any, rival: Rival) -> None:
    # contract: O9
    app.jobs.cancel(id := order.enqueue().id)
    with suppress(TransactionConflict):
        with snapshot(rival) as conn:
            app.jobs.replay(id)
            app.jobs.cancel(id, connection=conn)
        assert rival.is_cancelled(id)


@has_snapshots
def test_a_replay_doesnt_miss_a_hidden_job_that_another_transaction_has_locked(
    app: App, order: Any, rival: Rival
) -> None:
    # contract: O9
    with rival.engine.begin() as other, snapshot(rival) as conn:
        rival.move(id := order.enqueue().id, DEAD)
        other.exec_driver_sql(f"SELECT id FROM rowlock_job WHERE id = {id} FOR UPDATE")
        with pytest.raises(TransactionConflict):
            app.jobs.replay(ids=[id], connection=conn)


@has_snapshots
def test_a_transactions_own_changes_are_no_conflict(app: App, order: Any, rival: Rival) -> None:
    # contract: O9
    dead, pending = order.enqueue().id, order.using(key="k").enqueue().id
    rival.move(dead, DEAD)
    with snapshot(rival) as conn:
        assert [app.jobs.purge(ids=[dead], connection=conn).count for _ in range(2)] == [1, 0]
        assert [app.jobs.cancel(ids=[pending], connection=conn).count for _ in range(2)] == [1, 0]
        assert app.jobs.cancel(pending, connection=conn) == "cancelled"
        for refused in (partial(app.jobs.purge, dead), partial(app.jobs.update, key="k", priority=1)):
            with pytest.raises(NotFound):
                refused(connection=conn)


@has_snapshots
@pytest.mark.parametrize("level", ["READ COMMITTED", "AUTOCOMMIT"])
def test_a_caller_without_a_snapshot_needs_no_second_connection(
    app: App, order: Any, monkeypatch: pytest.MonkeyPatch, database: Database, level: str
) -> None:
    # contract: O9
    id = order.using(key="k").enqueue().id
    engine = sa.create_engine(database.sync_url, isolation_level=level, poolclass=sa.NullPool)
    with engine.begin() as conn, monkeypatch.context() as patch:
        app.jobs.update(id, priority=1, connection=conn)
        patch.setattr(app.databases["default"], "run", lambda *_: pytest.fail("a second connection was used"))
        with pytest.raises(NotFound):
            app.jobs.update(key="other", priority=7, connection=conn)
        if level == "READ COMMITTED":  # in autocommit mode, Rowlock writes in a transaction of its own
            app.jobs.update(key="k", priority=7, connection=conn)
            if conn.dialect.name == "postgresql":
                assert app.jobs.cancel(key="k", connection=conn).ids == (id,)


def test_an_update_by_key_changes_a_job_or_says_why_not(app: App, order: Any, rival: Rival) -> None:
    # contract: O9
    for id, key, racing in rounds(order, rival, BOTH_WAYS):
        with suppress(InvalidState):
            with rival.engine.begin() as conn, racing:
                app.jobs.update(key=key, priority=7, connection=conn)
            assert app.jobs.get(id).priority == 7


@pytest.mark.databases("sqlite", reason="O9: only there does a change lock the whole database")
def test_a_dry_run_in_a_transaction_locks_nothing(app: App, order: Any, rival: Rival) -> None:
    # contract: O9
    id = order.using(delay="1h").enqueue().id
    with rival.engine.begin() as conn:
        app.jobs.run_now(id, dry_run=True, connection=conn)
        app.jobs.cancel(id, dry_run=True, connection=conn)
        rival.move(id, RUNNING)
    assert app.jobs.get(id).state == RUNNING


def test_a_published_value_is_found_during_a_replay(order: Any, rival: Rival) -> None:
    # contract: O9
    for _, key, racing in rounds(order, rival, [(DEAD, PENDING), (RUNNING, "succeeded")]):
        with racing:
            assert order.using(key=key).published(stage) is None  # and not NotFound


def test_a_signal_by_key_finds_a_job_that_moves(order: Any, rival: Rival) -> None:
    # contract: O9
    for id, key, racing in rounds(order, rival, BOTH_WAYS):
        with rival.engine.begin() as conn, racing:
            assert order.using(key=key, connection=conn).signal(nudge, 1) == id


@pytest.mark.rest
def test_a_terminating_revoke_finds_a_task_that_moves(shop: Shop, rival: Rival) -> None:  # noqa: F811
    # contract: O9, Y4
    for racing in each_gap():
        task = shop.celery.send_task("export")
        id = shop.jobs(job="export")[-1].id
        rival.move(id, RUNNING)
        with racing(partial(rival.move, id, PENDING)):
            task.revoke(terminate=True)
        assert rival.is_cancelled(id)


# --- children ---------------------------------------------------------------------------------------------------------


@pytest.fixture
def t(app: App, engine: sa.Engine) -> Iterator[TestApp]:
    with TestApp(app, engine=engine) as case:
        yield case


@pytest.fixture
def family(t: TestApp, order: Any, rival: Rival) -> Callable[[], tuple[cancelling.Parent, int]]:
    """Return a function that makes a job wait for a child, and returns both."""

    @t.app.job(name="parent")
    def parent(ctx: Context) -> None:
        ctx.child("child", order.using(delay="1h").prepare())

    def make() -> tuple[cancelling.Parent, int]:
        id = parent.enqueue().id
        t.drain(job=parent)
        child = t.enqueued(order)[-1].record.id
        return cancelling.Parent(
            id, rival.value(f"SELECT batch_id FROM rowlock_batch_job WHERE job_id = {child}")
        ), child

    return make


@pytest.mark.rest
@pytest.mark.databases("postgresql", "mariadb", "mysql", reason="O9: on SQLite, these transactions exclude a rival")
def test_a_child_that_moves_keeps_its_batch_open_and_is_stopped(t: TestApp, family: Any, rival: Rival) -> None:
    # contract: O9
    db = t._test_databases["default"]
    for before, after in BOTH_WAYS:
        for racing in each_gap():
            parent, child = family()
            rival.move(child, before)
            with racing(partial(rival.move, child, after)):
                db.run(end_batches, 0)
                page = db.run(cancelling.stop_children, parent, 0)
            assert t.app.batches.get(parent.batch).ended_at is None
            assert rival.is_cancelled(child)
            assert page.has_stopped == (t.jobs.get(child).state == "cancelled")
            rival.move(child, "cancelled")
            t.jobs.cancel(parent.id)


def test_a_replayed_parent_waits_for_the_cancel_of_a_child_that_has_moved(
    t: TestApp, family: Any, rival: Rival
) -> None:
    # contract: O9, U11
    db, (parent, child) = t._test_databases["default"], family()
    rival.move(child, RUNNING)
    t.jobs.cancel(child)
    rival.move(child, PENDING)  # its settlement came just before the request
    with pytest.raises(children.StillCancelling):
        db.run(children.replay_failed, parent.batch, Replay(db, {}), Replay.states)
