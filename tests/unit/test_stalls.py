"""Time in which the process can't run is blamed neither on the database nor on the event loop (L4, K2)."""

import asyncio
import ctypes
from math import inf
from unittest.mock import Mock

import pymysql
import pytest

from rowlock.store.connections.database import Database
from rowlock.store.driver_errors import connect_error, may_come_from_delay
from rowlock.worker.monitoring import loop_monitor
from rowlock.worker.monitoring.health import LoopHeartbeat
from rowlock.worker.monitoring.loop_monitor import LoopMonitor
from rowlock.worker.monitoring.outage import Outage, ServiceHealth
from rowlock.worker.monitoring.stalls import RECENT_S, TICK_S, Stalls
from support.scripted import ScriptedDatabase
from support.waiting import BOUND


@pytest.fixture
def health() -> ServiceHealth:
    return ServiceHealth(Outage(ScriptedDatabase(), Mock()), LoopHeartbeat("renewer"))


def stall(stalls: Stalls, seconds: float) -> None:
    stalls.expect_tick(-seconds)
    stalls.expect_tick(inf)


async def test_an_answer_is_read_although_the_gil_was_held_past_the_timeout(health: ServiceHealth) -> None:
    # contract: L4
    async def answer() -> int:
        ctypes.PyDLL(None).usleep(350_000)
        for _ in range(5):
            await asyncio.sleep(0)
        return 7

    health.outage.stalls.expect_tick(0)
    assert await health.query(answer(), 0.3) == 7


async def test_silence_times_out_after_a_stall_and_earlier_stalls_do_not_count(health: ServiceHealth) -> None:
    # contract: K2
    async def silence() -> None:
        stall(health.outage.stalls, 0.25)
        await asyncio.wait([asyncio.Future()], timeout=BOUND)

    stall(health.outage.stalls, 3_600)
    with pytest.raises(TimeoutError):
        await health.query(silence(), 0.01)


async def test_silence_times_out_however_long_the_stalls_are(
    health: ServiceHealth, monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: K2
    async def silence() -> None:
        stall(health.outage.stalls, 3_600)
        await asyncio.wait([asyncio.Future()], timeout=BOUND)

    monkeypatch.setattr("rowlock.worker.monitoring.stalls.MAX_POSTPONED_S", 0.05)
    with pytest.raises(TimeoutError):
        await health.query(silence(), 0.01)


def test_timeouts_are_an_outage_only_once_the_stalls_are_over(
    health: ServiceHealth, caplog: pytest.LogCaptureFixture
) -> None:
    # contract: L4, K2
    stall(health.outage.stalls, 30)
    health.failed(TimeoutError())
    health.failed(TimeoutError())
    assert not health.outage.is_ongoing
    assert ["GIL" in line for line in caplog.messages] == [True]

    for _ in range(round(RECENT_S / TICK_S)):
        health.outage.stalls.expect_tick(inf)
    health.failed(TimeoutError())
    assert health.outage.is_ongoing
    assert ["GIL" in line for line in caplog.messages] == [True, False]


@pytest.mark.parametrize(("code", "expected"), [(2006, True), (2003, False), (1040, False)])
def test_a_stall_explains_a_closed_login_but_no_refused_one(code: int, expected: bool) -> None:
    # contract: K2
    db = Database("default", "mysql://localhost/shop")
    assert may_come_from_delay(db, connect_error(db, pymysql.OperationalError(code, "no"))) is expected


@pytest.mark.parametrize(("stall_s", "is_blocked"), [(60, False), (1, True)])
def test_a_stall_is_no_blocked_event_loop(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, stall_s: float, is_blocked: bool
) -> None:
    # contract: L4
    monkeypatch.setattr(loop_monitor, "monotonic", Mock(side_effect=[0, 60]))
    stalls = Stalls()
    monitor = LoopMonitor(Mock(), 0, LoopHeartbeat("watch"), 6, lambda _: None, stalls, Mock())
    monitor.poll()
    stall(stalls, stall_s)
    monitor.poll()
    assert len(caplog.records) == is_blocked
