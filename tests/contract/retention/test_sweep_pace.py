"""A sweep's pauses and the size of its transactions follow the time of its statements. That time is simulated."""

import asyncio
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import App, Archive, Lifecycle, Retention
from rowlock.features.retention import archive, pace, sql, sweep, sweep_lease, sweeper
from rowlock.worker.monitoring.events import EventEmitter
from rowlock.worker.monitoring.health import Health
from rowlock.worker.monitoring.metrics import Tally
from rowlock.worker.runtime import fault_points
from support.rows import insert

ROWS = 700


class Simulation:
    """A table of expired rows. Time passes only in the sweep's transactions and pauses."""

    def __init__(self, app: App, engine: sa.Engine, monkeypatch: pytest.MonkeyPatch) -> None:
        self.app = app
        self.now = 0.0
        self.pauses: list[float] = []
        self.chunks: list[int] = []
        self.table = self._create(engine, "message")
        self.archive = self._create(engine, "old_message")
        insert(engine, self.table, [{"id": n + 1, "created_at": datetime(2020, 1, 1, tzinfo=UTC)} for n in range(ROWS)])
        for module in (pace, sweep, sweeper):
            monkeypatch.setattr(module, "monotonic", lambda: self.now)
        monkeypatch.setattr(pace, "asyncio", SimpleNamespace(sleep=self.pause))

    def _create(self, engine: sa.Engine, name: str) -> sa.Table:
        created_at = sa.Column("created_at", sa.DateTime(timezone=True))
        table = sa.Table(name, sa.MetaData(), sa.Column("id", sa.Integer, primary_key=True), created_at)
        table.create(engine)
        return table

    async def pause(self, seconds: float) -> None:
        self.pauses.append(max(0, seconds))
        self.now += self.pauses[-1]

    def sweep(self, transaction_s: float, *, claims: int = 0, how: str = "remove", row_s: float = 0.0) -> Any:
        """Sweep once. The worker claims `claims` jobs during each transaction, and each row adds `row_s` to it."""
        if how == "move":
            self.app.lifecycle(self.table, Lifecycle("audit", archive=Archive(self.archive, after="7d", keep="99y")))
        else:
            self.app.lifecycle(self.table, Lifecycle("transient", retention=Retention("7d")))
        return self.sweep_declared(transaction_s, claims=claims, how=how, row_s=row_s)

    def sweep_declared(self, transaction_s: float = 0.0, *, claims: int = 0, how: str = "remove", row_s: float) -> Any:
        resources: Any = SimpleNamespace(
            health=Health(), events=EventEmitter(self.app._hooks), stalls=None, tally=Tally()
        )
        module, name = (archive, "move") if how == "move" else (sweep, "remove_rows")
        delete = getattr(module, name)

        def timed(*args: Any) -> Any:
            self.now += transaction_s + row_s * len(args[4])
            self.chunks.append(len(args[4]))
            resources.tally.series("default", "ping", "default").claimed += claims
            return delete(*args)

        async def once() -> Any:
            try:
                return await sweeper.build_sweepers(self.app, resources, {})[0].sweep()
            finally:
                await self.app.aclose()

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(module, name, timed)
            return asyncio.run(once())


@pytest.fixture
def simulation(app_factory: Callable[..., App], engine: sa.Engine, monkeypatch: pytest.MonkeyPatch) -> Simulation:
    return Simulation(app_factory(), engine, monkeypatch)


@pytest.mark.sql
@pytest.mark.parametrize("how", ["remove", "move"])
def test_a_light_load_meets_small_transactions_without_a_ceiling(simulation: Simulation, how: str) -> None:
    # contract: N3
    assert simulation.sweep(0.0001, claims=1, how=how).swept == ROWS
    assert simulation.chunks == [100] * 7
    assert simulation.pauses == pytest.approx([0.0007] * 7)


@pytest.mark.parametrize(("transaction_s", "pause_s"), [(0.03, 0.06), (1, 1)])
def test_a_slow_database_is_swept_for_up_to_half_of_the_time(
    simulation: Simulation, transaction_s: float, pause_s: float
) -> None:
    # contract: N3
    assert simulation.sweep(transaction_s, claims=10).swept == ROWS
    assert simulation.chunks == [100] * 7
    assert simulation.pauses == pytest.approx([pause_s] * 7)


def test_a_sweep_that_is_behind_its_worker_does_not_pause(simulation: Simulation) -> None:  # contract: N3
    assert simulation.sweep(0.1, claims=100).swept == ROWS
    assert simulation.chunks == [100, 200, 400]
    assert simulation.pauses == [0] * 3


def test_a_sweep_that_is_behind_still_pauses_on_an_overloaded_database(simulation: Simulation) -> None:  # contract: N3
    assert simulation.sweep(1, claims=100).swept == ROWS
    assert simulation.chunks == [100] * 7
    assert simulation.pauses == pytest.approx([1] * 7)


@pytest.mark.sql
def test_an_idle_worker_keeps_up_with_the_jobs_of_others(
    simulation: Simulation, monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: N3
    @simulation.app.job(name="note", max_attempts=1, timeout=30)
    def note(n: int) -> None: ...

    async def enqueue_in_first_pause(seconds: float) -> None:
        if not simulation.pauses:
            await asyncio.to_thread(note.enqueue_many, range(250))
        await simulation.pause(seconds)

    note.enqueue_many(range(50))  # these are no load, because they came before the sweep
    monkeypatch.setattr(pace.asyncio, "sleep", enqueue_in_first_pause)
    monkeypatch.setattr(sweep, "find_due", partial(sql.find_due, limit=200))
    assert simulation.sweep(0.01).swept == ROWS
    assert [pause > 0 for pause in simulation.pauses] == [True, True, False, False, False, False]


def test_a_wait_for_a_connection_changes_no_pause(simulation: Simulation, monkeypatch: pytest.MonkeyPatch) -> None:
    # contract: N3
    monkeypatch.setattr(fault_points, "hit", lambda _: setattr(simulation, "now", simulation.now + 0.1))
    assert simulation.sweep(0.01).swept == ROWS
    assert simulation.pauses == pytest.approx([0.07] * 7)


def test_a_long_pause_is_taken_without_the_lease(simulation: Simulation) -> None:  # contract: N3
    assert not simulation.sweep(40).finished
    assert simulation.pauses == [pace.MAX_PAUSE_S, 0]
    wait_s, _ = simulation.app.databases["default"].run(sweep_lease.peek, sweep_lease.SWEEP_INTERVAL)
    assert wait_s == pytest.approx(2 * 40 - pace.MAX_PAUSE_S, abs=20)


def test_transactions_stop_growing_and_shrink_again() -> None:  # contract: N3
    timer = pace.Pace(lambda: 0)
    timer.count_enqueues(1)
    timer.count_enqueues(11)
    assert [timer.next_chunk_rows(800, took_s, 900) for took_s in (0.1, 0.4, 0.6)] == [900, 800, 400]
    timer.count_deletion(30)
    assert timer.next_chunk_rows(800, 0.1, 900) == 400


@pytest.fixture
def referred(simulation: Simulation, engine: sa.Engine) -> Simulation:
    with engine.begin() as conn:
        conn.exec_driver_sql("CREATE TABLE click (m int, FOREIGN KEY (m) REFERENCES message (id) ON DELETE CASCADE)")
    return simulation


def test_rows_that_are_slow_to_delete_get_short_transactions(referred: Simulation) -> None:  # contract: N3
    assert referred.sweep(0.001, row_s=0.1).swept > 100  # as if the foreign key had no index
    assert referred.chunks[:4] == [1, 2, 4, 4]
    assert max(referred.chunks) == 4


@pytest.mark.parametrize("transaction_s", [1, 0.001])
def test_a_slow_network_does_not_keep_transactions_small(referred: Simulation, transaction_s: float) -> None:
    # contract: N3
    assert referred.sweep(transaction_s).swept == ROWS
    assert referred.chunks[:9] == [1, 2, 4, 8, 16, 32, 64, 100, 100]


def test_a_slow_table_does_not_keep_the_next_from_its_turn(simulation: Simulation, engine: sa.Engine) -> None:
    # contract: N3
    later = simulation.archive
    insert(engine, later, [{"id": 1, "created_at": datetime(2020, 1, 1, tzinfo=UTC)}])
    simulation.app.lifecycle(simulation.table, Lifecycle("transient", retention=Retention("7d")))
    simulation.app.lifecycle(later, Lifecycle("transient", retention=Retention("7d")))
    swept = [{each.table for each in simulation.sweep_declared(row_s=1).tables if each.swept} for _ in range(2)]
    assert swept == [{"message"}, {"old_message", "message"}]


def test_a_batch_of_slow_rows_ends_soon_after_the_sweeps_time(referred: Simulation, engine: sa.Engine) -> None:
    # contract: N3
    with engine.begin() as conn:
        conn.exec_driver_sql("CREATE TABLE reply (m int, FOREIGN KEY (m) REFERENCES message (id))")
    assert not referred.sweep(0.0, row_s=5).finished
    assert referred.now < 60 + sweep.BATCH_GRACE_S + 20
