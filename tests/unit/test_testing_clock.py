from datetime import UTC, datetime, timedelta, timezone
from pathlib import Path
from typing import Any

import pytest

from rowlock import App
from rowlock.errors import ArgumentError, KitError
from rowlock.testing import TestApp
from rowlock.testing.clock import FrozenClock
from support.zygote import run_python

NOON = datetime(2027, 3, 1, 12, tzinfo=UTC)


@pytest.fixture
def t() -> TestApp:
    return TestApp(App("sqlite:////nowhere/at/all.db"), now=NOON)


def test_starts_at_the_real_or_given_time() -> None:
    # contract: X1
    before = datetime.now(UTC)
    now = FrozenClock().now()
    assert before <= now <= datetime.now(UTC)
    there = NOON.astimezone(timezone(timedelta(hours=5)))
    assert FrozenClock(there).now() == NOON
    assert FrozenClock(there).now().tzinfo is UTC


def test_the_clock_is_frozen(t: TestApp) -> None:
    # contract: X1
    assert t.now == t.now == NOON


@pytest.mark.parametrize(
    ("delta", "parts", "span"),
    [
        (timedelta(hours=2), {}, timedelta(hours=2)),
        (90, {}, timedelta(seconds=90)),
        (0.000001, {}, timedelta(microseconds=1)),
        (None, {"days": 1, "minutes": 30}, timedelta(days=1, minutes=30)),
        (None, {"hours": 1, "minutes": -1}, timedelta(minutes=59)),
        (0, {}, timedelta(0)),
        (None, {"seconds": 0}, timedelta(0)),
    ],
)
def test_advances_by_a_duration(t: TestApp, delta: Any, parts: Any, span: timedelta) -> None:
    # contract: X1
    assert t.advance(delta, **parts) == t.now == NOON + span


@pytest.mark.parametrize(
    ("delta", "parts", "error", "says"),
    [
        (-1, {}, ArgumentError, "out of bounds"),
        (timedelta(microseconds=-1), {}, ArgumentError, "out of bounds"),
        (None, {"hours": -2}, ArgumentError, "out of bounds"),
        (None, {}, ArgumentError, "needs a duration"),
        (1, {"hours": 1}, ArgumentError, "needs a duration"),
        (timedelta(days=40_000), {}, ArgumentError, "36,525 d"),
        (None, {"weeks": 1e12}, ArgumentError, "at most"),
        (float("nan"), {}, ArgumentError, "finite"),
        (b"1h", {}, ArgumentError, "timedelta"),
        (True, {}, ArgumentError, "timedelta"),
        (None, {"hour": 1}, ArgumentError, "hours="),
        (None, {"hours": "1"}, ArgumentError, "hours="),
    ],
)
def test_refuses_an_invalid_advance(t: TestApp, delta: Any, parts: Any, error: type[Exception], says: str) -> None:
    # contract: X1, Z1
    with pytest.raises(error, match=says):
        t.advance(delta, **parts)
    assert t.now == NOON


def test_ends_with_year_9999() -> None:
    # contract: X1
    with pytest.raises(ArgumentError, match="9999"):
        TestApp(App(), now=datetime(9999, 12, 31, tzinfo=UTC)).advance(days=1)


def test_the_clock_cannot_move_backwards() -> None:
    # contract: X1
    clock = FrozenClock(NOON)
    clock.set(NOON - timedelta(seconds=1))
    assert clock.now() == NOON


@pytest.mark.parametrize(
    ("now", "error"), [(NOON.replace(tzinfo=None), ValueError), ("2027-01-01", TypeError), (datetime.now, ValueError)]
)
def test_starts_at_an_aware_time_only(now: Any, error: type[Exception]) -> None:
    # contract: X1
    with pytest.raises(error, match="aware"):
        TestApp(App(), now=now)


def test_a_function_lets_the_clock_follow_the_applications() -> None:
    # contract: X1
    app = App("sqlite:////nowhere/at/all.db")

    @app.job(name="remind", max_attempts=1, timeout=30)
    def remind() -> None: ...

    with TestApp(app, now=lambda: datetime.now(UTC)) as t:
        remind.using(run_at=datetime.now(UTC) + timedelta(hours=1)).enqueue()
        t.advance(0)  # the target has passed by the time that the clock is set
        assert t.drain() == 0
        t.advance(hours=1)
        assert t.drain() == 1


@pytest.mark.parametrize(("moves", "failures"), [("function", 1), ("function a little", 0), ("advance", 0)])
def test_a_handler_that_moves_the_function_past_its_lease_fails(moves: str, failures: int) -> None:
    # contract: X1
    app, times = App("sqlite:////nowhere/at/all.db"), [NOON]

    @app.job(name="export", max_attempts=1, timeout="1h")
    def export() -> None:
        if moves == "advance":
            t.advance(minutes=50)
        else:
            times.append(NOON + timedelta(seconds=7200 if moves == "function" else 1))

    with TestApp(app, now=lambda: times[-1], leases="declared") as t:
        export.enqueue()
        t.drain()
        assert [type(each.exception) for each in t.failures] == [KitError] * failures
        t.assert_enqueued(export, state="dead" if failures else "succeeded")


TRAVEL = """
from __future__ import annotations
import sys
from datetime import UTC, date, datetime, timedelta
import freezegun, time_machine
from rowlock import App, Context
from rowlock.testing import TestApp

app, ran = App("sqlite:///unused.db", max_attempts=1, timeout=30), []

def now() -> datetime:
    return datetime.now(UTC)

def today() -> date:
    return date.today()

@app.job
def note(what: str) -> None:
    ran.append(f"{what} {now():%H:%M}")

@app.job(schedule="0 * * * *")
async def hourly() -> None:
    note.handler("schedule")

@app.job
def order(ctx: Context) -> None:
    ctx.add_compensation("undo", note.using(run_at=now()).prepare("undo"))
    ctx.step("day", today)
    ctx.sleep("rest", ctx.step("now", now) + timedelta(minutes=20))
    note.handler("sleep")

noon, is_freezegun = datetime(2027, 3, 1, 12, tzinfo=UTC), sys.argv[1] == "freezegun"
frozen = freezegun.freeze_time(noon, real_asyncio=True) if is_freezegun else time_machine.travel(noon, tick=False)
with frozen as time, TestApp(app, now=now) as t:
    order.enqueue()
    note.using(key="k", debounce="30m", expires=now() + timedelta(hours=1)).enqueue("debounce")
    with app.batch(then=note.using(run_at=now() + timedelta(minutes=40)).prepare("batch")):
        note.enqueue("member")
    for _ in range(7):
        t.drain()
        (time.tick if is_freezegun else time.shift)(timedelta(minutes=10))
    t.advance(days=30)
    t.sweep()
    print(*ran, f"left {len(t.jobs.list().items)}", sep=", ")
"""


@pytest.mark.rest
@pytest.mark.parametrize("library", ["freezegun", "time-machine"])
def test_a_library_moves_the_clock_of_each_feature(library: str, tmp_path: Path) -> None:
    # contract: X1
    (tmp_path / "travel.py").write_text(TRAVEL)  # in a new process, because msgspec caches the annotations
    done = run_python("-m", "travel", library, folder=tmp_path, timeout=60)
    expected = "member 12:00, sleep 12:20, debounce 12:30, batch 12:40, schedule 13:00, left 0\n"
    assert done.stdout == expected, done.stderr
