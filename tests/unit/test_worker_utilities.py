"""Small pieces of the runtime: threads, outages, supervision, the task factory, events. contract: L4, K2, H1, H2, R4"""

import asyncio
import contextvars
import inspect
import logging
import threading
import time
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from sqlalchemy.exc import DBAPIError

from rowlock import App, JobGroup
from rowlock.errors import DatabaseUnavailable
from rowlock.testing import fault
from rowlock.worker import host
from rowlock.worker.attempts import stray_tasks
from rowlock.worker.background_service import run_supervised
from rowlock.worker.maintenance.announcer import Announcer
from rowlock.worker.monitoring.error_log import describe_error
from rowlock.worker.monitoring.events import Event, EventEmitter, Hooks
from rowlock.worker.monitoring.health import Health
from rowlock.worker.monitoring.outage import LONGEST_PAUSE_S, Outage, OutageBackoff, ServiceHealth
from rowlock.worker.registry import JobRegistry
from rowlock.worker.runtime import fault_points
from rowlock.worker.runtime.threads import Threads
from support.scripted import ScriptedDatabase
from support.waiting import wait_until_async

variable: contextvars.ContextVar[str] = contextvars.ContextVar("variable", default="unset")


class Work:
    """A callable that blocks its thread until the test releases it."""

    def __init__(self) -> None:
        self.go_on = threading.Event()
        self.thread: threading.Thread | None = None
        self.seen = ""
        self.done = False

    def in_thread(self) -> None:
        self.thread = threading.current_thread()
        self.seen = variable.get()
        variable.set("set by another")
        self.go_on.wait(20)

    def finish_on_loop(self) -> None:
        assert threading.current_thread() is not self.thread
        self.done = True


async def test_threads_grow_on_demand_are_reused_and_end() -> None:
    """contract: K1, L4"""
    threads = Threads(asyncio.get_running_loop(), 3)
    first = [Work() for _ in range(3)]
    for work in first:
        threads.submit(work)
    await wait_until_async(lambda: all(work.thread for work in first))
    assert all(work.thread is not None and work.thread.daemon for work in first), "a hung one keeps no process alive"
    for work in first:
        work.go_on.set()
    await wait_until_async(lambda: all(work.done for work in first))
    again = Work()
    again.go_on.set()
    threads.submit(again)
    await wait_until_async(lambda: again.done)
    assert again.thread in {work.thread for work in first}
    assert again.seen == "unset", "what a handler sets in a context variable is gone with it"
    assert threads.close(5.0)


async def test_a_hung_thread_does_not_keep_the_others_from_ending() -> None:
    """contract: M6"""
    threads = Threads(asyncio.get_running_loop(), 2)
    hung, other = Work(), Work()
    other.go_on.set()
    for work in (hung, other):
        threads.submit(work)
    await wait_until_async(lambda: other.done)
    assert not threads.close(0.01)
    hung.go_on.set()
    assert threads.close(5.0)


def test_retry_delays_grow_to_the_cap() -> None:
    """contract: K2"""
    pauses = OutageBackoff()
    taken = [pauses.next() for _ in range(40)]
    assert taken[0] <= 0.05
    assert all(LONGEST_PAUSE_S * 0.8 <= pause <= LONGEST_PAUSE_S for pause in taken[10:])
    pauses.reset()
    assert pauses.next() <= 0.05


def test_an_outage_logs_one_line_at_its_start_and_one_at_its_end(caplog: pytest.LogCaptureFixture) -> None:
    """contract: K2"""
    told = list[Any]()
    health, events = Health(), EventEmitter(Hooks(events={"outage": [told.append]}))
    outage = Outage(ScriptedDatabase(), events)  # type: ignore[arg-type]
    claim, settle, keep = (ServiceHealth(outage, health.beat(name)) for name in ("claim", "settle", "keep"))
    with caplog.at_level(logging.WARNING, "rowlock"):
        for _ in range(5):
            claim.failed(DatabaseUnavailable("database 'default' can not be reached"))
            settle.failed(OSError("secret"))
        assert len(caplog.records) == 1
        assert health.loops()[1]["claim"]["error"] == "database 'default' can not be reached"
        keep.record_idle()  # an idle loop sends no query, so it can't end the outage
        settle.record_idle()
        assert len(caplog.records) == 1
        claim.worked()
        claim.worked()
    assert [line.getMessage() for line in caplog.records][1:] == ["database 'default' works again"]
    assert [event.outcome for event in told] == ["begun", "over"]
    assert "secret" not in caplog.text


def test_deadlocks_are_logged_only_after_three_in_a_row(caplog: pytest.LogCaptureFixture) -> None:
    """contract: K2"""
    db = ScriptedDatabase()
    db.dialect.errors.is_conflict = lambda _error: True
    health = Health()
    guard = ServiceHealth(Outage(db, EventEmitter(Hooks())), health.beat("claim"))  # type: ignore[arg-type]
    deadlock = DBAPIError("UPDATE", {}, Exception("deadlock"))
    for _ in range(2):
        guard.failed(deadlock)
    guard.worked()
    guard.failed(deadlock)
    guard.failed(deadlock)
    assert caplog.records == []
    guard.failed(deadlock)
    assert len(caplog.records) == 1


def test_a_recovered_loop_wakes_the_others_from_backoff() -> None:
    """contract: K2"""
    owner = Mock()
    outage = Outage(ScriptedDatabase(), EventEmitter(Hooks()), owner=owner)  # type: ignore[arg-type]
    health = Health()
    claim, settle = (ServiceHealth(outage, health.beat(name)) for name in ("claim", "settle"))
    claim.failed(OSError())
    settle.failed(OSError())
    settle.worked()
    assert owner.on_recovery.call_count == 1


def test_connections_are_replaced_after_an_outage_only_if_the_server_was_read_only() -> None:
    # contract: K2
    db: Any = ScriptedDatabase()
    outage = Outage(db, EventEmitter(Hooks()))
    for is_read_only in (False, True, False):
        if is_read_only:
            db.connection_health.note_read_only()
        outage.begun("renewer", OSError())
        opened_at = time.monotonic()
        outage.worked("renewer")
        assert db.connection_health.is_usable(opened_at, time.monotonic()) is not is_read_only


async def test_timeouts_follow_the_time_of_the_latest_answer(monkeypatch: pytest.MonkeyPatch) -> None:  # contract: K2
    db: Any = ScriptedDatabase()
    elapsed, timeouts = list[float](), list[float]()

    def within(seconds: float) -> asyncio.Timeout:
        timeouts.append(seconds)
        return asyncio.timeout(None)

    db.within = within
    monkeypatch.setattr("rowlock.worker.monitoring.outage.monotonic", lambda: sum(elapsed))
    health = ServiceHealth(Outage(db, EventEmitter(Hooks())), Health().beat("claim"))

    async def take(seconds: float) -> None:
        elapsed.append(seconds)
        if seconds >= timeouts[-1]:
            raise TimeoutError

    for seconds in (4, 15, 0, 0):
        await health.query(take(seconds))
    assert timeouts == [10, 20, 30, 10]
    health.outage.over_since = sum(elapsed) + 1
    with pytest.raises(TimeoutError) as raised:
        await health.query(take(20), 20)
    health.failed(raised.value)
    assert not health.outage.is_ongoing, "the query was sent during the last outage"


def test_the_timeout_doubles_for_a_slow_server_and_resets() -> None:
    guard = ServiceHealth(Outage(ScriptedDatabase(), EventEmitter(Hooks())), Health().beat("claim"))  # type: ignore[arg-type]
    first = guard.timeout_s
    guard.failed(TimeoutError())
    assert guard.timeout_s == 2 * first
    guard.worked()
    assert guard.timeout_s == first


async def test_a_crashed_loop_is_restarted_until_its_fifth_crash() -> None:
    """contract: H1"""
    health, stuck, ends = Health(), list[str](), list[int]()

    async def body() -> None:
        ends.append(1)
        raise SystemExit(len(ends)) if len(ends) % 2 else RuntimeError

    async with asyncio.timeout(20):
        await run_supervised(body, health.beat("sweeper"), stuck.append)
    assert len(ends) == 5
    assert stuck == ["the loop 'sweeper' crashed 5 times within a minute"]


@pytest.mark.parametrize(("apart_s", "given_up"), [(14.9, True), (15.1, False)])
async def test_crashes_over_a_minute_apart_stop_nothing(
    monkeypatch: pytest.MonkeyPatch, apart_s: float, given_up: bool
) -> None:
    """contract: H1: five within a minute"""
    stuck, ends = list[str](), list[int]()
    monkeypatch.setattr("rowlock.worker.background_service.monotonic", lambda: len(ends) * apart_s)
    monkeypatch.setattr(OutageBackoff, "next", lambda _self: 0.0)

    async def body() -> None:
        if len(ends) < 20:
            ends.append(1)
            raise RuntimeError

    async with asyncio.timeout(20):
        await run_supervised(body, Health().beat("sweeper"), stuck.append)
    assert (len(ends), len(stuck)) == ((5, 1) if given_up else (20, 0))


def test_health_says_when_a_loop_is_late_or_fails() -> None:
    """contract: H1"""
    health = Health()
    health.status = "ok"
    beat = health.beat("claim:default")
    beat.ok(1.0)
    assert health.loops()[0] == "ok"
    beat.late_after = 0.0
    assert health.loops()[0] == "failing"
    beat.ok()
    beat.failed(OSError())
    assert health.loops()[0] == "failing"
    assert health.loops()[1]["claim:default"]["beat"] is not None


def test_a_failing_listener_is_logged_once_and_affects_no_other(caplog: pytest.LogCaptureFixture) -> None:
    """contract: H2"""
    told = list[Any]()

    def fails(event: Event) -> None:
        raise SystemExit(event.id)

    events = EventEmitter(Hooks(events={"settled": [fails, told.append]}), catches_exits=True)
    for n in range(3):
        events.emit(Event("settled", id=n))
    assert len(told) == 3
    assert len(caplog.records) == 1


def test_a_foreign_error_is_described_without_its_message() -> None:
    """contract: S6"""
    try:
        raise ValueError("secret")
    except ValueError as error:
        said = describe_error(error)
    assert said.startswith("ValueError at ")
    assert "secret" not in said


async def test_the_task_factory_is_chained_reference_counted_and_uninstalled() -> None:
    """contract: R4"""
    loop = asyncio.get_running_loop()
    made = list[Any]()

    def theirs(loop: Any, coro: Any, **options: Any) -> asyncio.Task[Any]:
        made.append(coro)
        return asyncio.Task(coro, loop=loop, **options)

    loop.set_task_factory(theirs)
    stray_tasks.install(loop)
    stray_tasks.install(loop)
    await asyncio.create_task(asyncio.sleep(0))
    assert made[-1].__name__ == "sleep", "outside of an attempt nothing is wrapped"
    blamed = SimpleNamespace(errors=[], steps=None)
    blamed.fail_from_task = blamed.errors.append
    stray_tasks.current.set(blamed)

    async def leaves() -> None:
        raise SystemExit

    results = await asyncio.gather(asyncio.create_task(leaves()), return_exceptions=True)
    assert isinstance(results[0], stray_tasks.StrayExit)
    assert isinstance(blamed.errors[0], SystemExit)
    stray_tasks.uninstall(loop)
    assert loop.get_task_factory() is not theirs
    stray_tasks.uninstall(loop)
    assert loop.get_task_factory() is theirs
    loop.set_task_factory(None)


async def test_a_task_that_is_cancelled_before_its_start_leaves_no_coroutine_to_warn_about() -> None:
    """contract: R4"""
    loop = asyncio.get_running_loop()
    stray_tasks.install(loop)
    stray_tasks.current.set(SimpleNamespace(steps=None))
    keep_alive = asyncio.Event().wait()
    task = asyncio.create_task(keep_alive)
    task.cancel()
    await asyncio.wait([task])
    stray_tasks.uninstall(loop)
    assert inspect.getcoroutinestate(keep_alive) == inspect.CORO_CLOSED


def test_a_fault_is_raised_once_and_only_where_it_was_armed() -> None:
    """contract: X6"""
    fault_points.arm("renewer", ValueError("armed"))
    fault_points.hit("settling")
    with pytest.raises(ValueError, match="armed"):
        fault_points.hit("renewer")
    fault_points.hit("renewer")
    with pytest.raises(ValueError, match="isn't a fault point"), fault("nowhere", ValueError()):
        pass


async def test_known_jobs_are_announced_at_startup_and_each_minute(monkeypatch: pytest.MonkeyPatch) -> None:
    """contract: S7"""
    jobs, clock = JobGroup(), [1_000.0]
    jobs.declare("elsewhere", max_attempts=1, timeout=1)
    answers = dict.fromkeys(
        ("announce", "delete_abandoned", "unknown_versions", "runnable_blocked", "left_over", "paused_queues"),
        lambda *_: [],
    )
    db = ScriptedDatabase(**answers)
    monkeypatch.setattr("rowlock.worker.maintenance.announcer.monotonic", lambda: clock[0])
    registry = JobRegistry(App("sqlite:///unused.db", include=[jobs]), db)  # type: ignore[arg-type]
    outage = Outage(db, EventEmitter(Hooks()))  # type: ignore[arg-type]
    for unknown_ms, pace_s in ((3_600_000, 60.0), (604_800_000, 60.0), (0, 60.0), (30_000, 10.0)):
        db.calls.clear()
        guard = ServiceHealth(outage, Health().beat("announcer"))
        announcer = Announcer(
            registry,
            guard,
            EventEmitter(Hooks()),
            unknown_ms=unknown_ms,
            poll_s=0.25,
            on_learned=Mock(),
            on_limits=Mock(),
        )
        for passed in (0.0, pace_s * 0.9, pace_s * 0.1, pace_s * 0.5, pace_s * 0.5):
            clock[0] += passed
            await announcer.work()
        assert len(db.called("announce")) == 3, unknown_ms
        [(versions,), *_] = db.called("announce")
        assert [version.job for version in versions] == ["elsewhere"]
        assert len(db.called("runnable_blocked")) == 1  # blocked jobs are checked only at startup (O3)


def test_an_earlier_suspend_does_not_age_an_outage(monkeypatch: pytest.MonkeyPatch) -> None:  # contract: Y16
    monkeypatch.setattr("rowlock.worker.monitoring.outage.monotonic", lambda: 100.0)
    monkeypatch.setattr(host, "monotonic", lambda: 3_700.0)  # only the clock of leases counts a suspend
    monkeypatch.setattr(host, "current", current := Mock())
    ended = current.get().owner.settler.health.outage = Outage(Mock(), Mock())
    ended.over_since = 98.0
    assert host.since_outage_s() == 2.0
