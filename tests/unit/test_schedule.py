"""Valid declarations of a schedule (T1, T3, T6, J1, J5), and what a scheduler pass plans (T5, T6)."""

import random
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from rowlock import App, Context, Cron, Every, JobGroup
from rowlock.errors import DeclarationError
from rowlock.features.schedules.catch_up import Plan, plan_runs, with_backlog
from rowlock.features.schedules.schedule import Schedule, read_schedule, schedule_of

POLICY: dict[str, Any] = {"max_attempts": 3, "timeout": 30}
MINUTE = timedelta(minutes=1)
NOON = datetime(2027, 3, 1, 12, tzinfo=UTC)


def declared(**options: Any) -> Any:
    @JobGroup().job(**POLICY, **options)
    def job(ctx: Context) -> None: ...

    return job


def test_a_schedule_with_its_defaults() -> None:
    # contract: T3, T6
    job = declared(schedule="0 9 * * 1-5")
    assert job._definition.own_schedule == Schedule((Cron("0 9 * * 1-5"),), None, timedelta(days=7), "allow")
    assert declared()._definition.own_schedule is None
    assert declared(schedule=None, catch_up=None, catch_up_max=None, overlap=None)._definition.own_schedule is None


def test_every_option_of_a_schedule() -> None:
    # contract: T6
    cron = Cron("* * * * *")
    job = declared(schedule=cron, catch_up="all", catch_up_max=timedelta(days=366), overlap="skip")
    assert job._definition.own_schedule == Schedule((cron,), "all", timedelta(days=366), "skip")
    assert declared(schedule="* * * * *", catch_up_max=60)._definition.own_schedule.catch_up_max == MINUTE
    assert declared(schedule="* * * * *", catch_up="none")._definition.own_schedule.catch_up == "none"


@pytest.mark.parametrize(
    ("options", "says"),
    [
        ({"schedule": "0 9 * * 8"}, r"schedule: cron '0 9 \* \* 8': the day of week is '8'"),
        ({"schedule": []}, "a list of 0 items"),
        ({"schedule": ["@daily", "10s"]}, r"write Every\('10s'\)"),
        ({"schedule": timedelta(milliseconds=999)}, "out of bounds"),
        ({"schedule": Every(5), "catch_up_max": 60}, "catch_up is 'latest'"),
        ({"schedule": ""}, "0 fields"),
        ({"schedule": "0 0 31 2 *"}, "never occurs"),
        ({"schedule": "* * * * *", "catch_up": "last"}, "`catch_up` is 'last'.*all, latest, none"),
        ({"schedule": "* * * * *", "overlap": "wait"}, "`overlap` is 'wait'.*allow, skip"),
        ({"schedule": "* * * * *", "catch_up_max": 59}, "catch_up_max is 59 s, which is out of bounds.*60 s to 366 d"),
        ({"schedule": "* * * * *", "catch_up_max": timedelta(days=367)}, "out of bounds"),
        ({"schedule": "* * * * *", "catch_up": "latest", "catch_up_max": 60}, "Remove catch_up_max"),
        ({"catch_up": "latest"}, "`catch_up` is 'latest', but the job has no schedule"),
        ({"catch_up_max": 60}, "`catch_up_max` is 60"),
        ({"overlap": "skip"}, "`overlap` is 'skip'"),
    ],
)
def test_a_refusal_names_job_option_and_rule(options: dict[str, Any], says: str) -> None:
    # contract: J1, J5, T1, T3, T6
    with pytest.raises(DeclarationError, match=says) as refused:
        declared(**options)
    assert "test_schedule.py:" in str(refused.value)


@pytest.mark.parametrize(
    "options",
    [
        {"schedule": 5},
        {"schedule": b"* * * * *"},
        {"schedule": "* * * * *", "catch_up": 1},
        {"schedule": "* * * * *", "overlap": True},
        {"schedule": "* * * * *", "catch_up_max": b"7d"},
    ],
)
def test_a_wrong_type_is_refused(options: dict[str, Any]) -> None:
    # contract: J1, J5
    with pytest.raises(DeclarationError):
        declared(**options)


def test_a_job_with_an_input_has_no_schedule() -> None:
    # contract: T3
    @dataclass
    class Input:
        n: int

    with pytest.raises(DeclarationError, match=r"schedule='\* \* \* \* \*' calls .* parameter 'input' is missing"):

        @JobGroup().job(**POLICY, schedule="* * * * *")
        def job(input: Input) -> None: ...


def test_a_schedule_needs_a_job_with_a_handler() -> None:
    # contract: T3, J8
    with pytest.raises(DeclarationError, match="handler is in another program"):
        App().declare("elsewhere", **POLICY, schedule="* * * * *")  # pyright: ignore[reportCallIssue]


# --- one pass ---------------------------------------------------------------------------------------------------------


def schedule(cron: str, **options: Any) -> Schedule:
    made = read_schedule({"schedule": cron, **options}, job="job")
    assert made is not None
    return made


def minutes(*numbers: int) -> list[datetime]:
    return [NOON + n * MINUTE for n in numbers]


@pytest.mark.parametrize("catch_up", ["all", "latest", "none"])
def test_nothing_is_planned_while_nothing_is_due(catch_up: str) -> None:
    # contract: T4, T6
    every = schedule("* * * * *", catch_up=catch_up)
    assert plan_runs(every, NOON, NOON + MINUTE - timedelta.resolution).times == []
    assert plan_runs(every, NOON, NOON - timedelta(days=3_650)) == Plan([], NOON, NOON + MINUTE, 0)
    assert plan_runs(every, NOON, NOON + MINUTE) == Plan(minutes(1), NOON + MINUTE, NOON + 2 * MINUTE, 0)


@pytest.mark.parametrize("seed", range(3))
def test_consecutive_passes_enqueue_each_missed_minute_once(seed: int) -> None:
    # contract: T5, T6: whatever the text, the gap and the look-back
    rng = random.Random(seed)
    for _ in range(60):
        cron = rng.choice(["* * * * *", "*/7 * * * *", "5 */3 * * *", "0 4 * * *", "1-59/2 9-17 * * 1-5"])
        back = timedelta(minutes=rng.choice([1, 300, 1_440, 10_080]))
        given = schedule(cron, catch_up_max=back)
        now = NOON + timedelta(minutes=rng.randint(0, 20_000), seconds=rng.randint(0, 59))
        current = now.replace(second=0)
        last, made, left_out = NOON, list[datetime](), 0
        while last < now:
            one = plan_runs(given, last, now)
            assert last < one.cursor <= now
            assert len(one.times) <= 256
            made, left_out, last = [*made, *one.times], left_out + one.missed, one.cursor
        floor = max(NOON, current - back)
        newest = list(Cron(cron).between(NOON, current))[-1:]
        assert made == (list(Cron(cron).between(floor, current)) or newest), (cron, now, back)
        assert left_out == Cron(cron).count(NOON, current) - len(made)


def test_count_is_the_number_of_minutes() -> None:
    # contract: T6
    rng = random.Random(7)
    for cron in map(Cron, ["* * * * *", "*/7 3-5 * * *", "0 0 29 2 *", "30 12 1 * 1"]):
        for _ in range(20):
            after = NOON + timedelta(minutes=rng.randint(0, 5_000))
            until = after + timedelta(minutes=rng.randint(0, 5_000))
            assert cron.count(after, until) == len(list(cron.between(after, until)))
    assert Cron("* * * * *").count(NOON, NOON + timedelta(days=36_500)) == 36_500 * 1_440


def test_a_clock_behind_the_cursor_does_not_move_it_back() -> None:  # contract: T5
    minutely = schedule_of("* * * * *", {}, where="")
    assert plan_runs(minutely, NOON, NOON - 5 * MINUTE) == Plan([], NOON, NOON + MINUTE, 0)


@pytest.mark.parametrize(("catch_up", "kept"), [("all", [9, 2]), ("latest", [2]), ("none", [])])
def test_each_run_of_a_backlog_is_kept_by_its_own_age(catch_up: str, kept: list[int]) -> None:  # contract: T6, T10
    options = {"catch_up": catch_up} | ({"catch_up_max": "10m"} if catch_up == "all" else {})
    backlog = [NOON - n * MINUTE for n in (10, 9, 2)]

    planned = with_backlog(schedule_of("@yearly", options, where=""), backlog, Plan([], NOON, None, 1))

    assert (planned.times, planned.missed) == ([NOON - n * MINUTE for n in kept], 4 - len(kept))
