import io
import random
import re
import struct
from collections.abc import Iterator
from datetime import UTC, date, datetime, timedelta, timezone
from time import process_time
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from cronsim import CronSim

from rowlock import Cron, RowlockError
from rowlock.errors import ArgumentError
from rowlock.features.schedules.cron_parser import FIELDS
from rowlock.features.schedules.schedule import decode_schedule, schedule_of

MINUTE = timedelta(minutes=1)


def at(text: str) -> datetime:
    return datetime.fromisoformat(text).replace(tzinfo=UTC)


# --- what is one, and what is none (T1) ----------------------------------------------------------------------

ACCEPTED = [
    # The expression, a field's index, and that field's values.
    ("* * * * *", 0, set(range(60))),
    ("0 * * * *", 0, {0}),
    ("59 * * * *", 0, {59}),
    ("00 007 * * *", 1, {7}),
    ("* 23 * * *", 1, {23}),
    ("* * 31 * *", 2, {31}),
    ("* * * 12 *", 3, {12}),
    ("* * * * 0", 4, {0}),
    ("* * * * 6", 4, {6}),
    ("1,3,5 * * * *", 0, {1, 3, 5}),
    ("5,1,1 * * * *", 0, {1, 5}),
    ("1-5 * * * *", 0, {1, 2, 3, 4, 5}),
    ("5-5 * * * *", 0, {5}),
    ("*/15 * * * *", 0, {0, 15, 30, 45}),
    ("*/7 * * * *", 0, {0, 7, 14, 21, 28, 35, 42, 49, 56}),
    ("* * */10 * *", 2, {1, 11, 21, 31}),
    ("10-20/5 * * * *", 0, {10, 15, 20}),
    ("1-2,4,10-14/2 * * * *", 0, {1, 2, 4, 10, 12, 14}),
    ("*/60 * * * *", 0, {0}),
    ("* */24 * * *", 1, {0}),
    ("1-5/5 * * * *", 0, {1}),
    ("0-59 * * * *", 0, set(range(60))),
    ("*,5 * * * *", 0, set(range(60))),
    ("  0\t9  * *   1-5 ", 4, {1, 2, 3, 4, 5}),
    ("0 0 29 2 *", 2, {29}),  # leap years have it
    ("0 0 31 1,2 *", 2, {31}),  # January has it
    ("0 0 31 2 1", 2, {31}),  # also matches every Monday in February
    ("0 0 30 4 *", 2, {30}),
]

REFUSED = [
    # The expression, and what its error message must contain.
    ("", "0 fields"),
    ("   ", "0 fields"),
    ("* * * *", "4 fields"),
    ("* * * * * *", "6 fields"),
    ("0 0 12 * * 2030", "6 fields"),
    ("0, 30 * * * *", "Remove the spaces"),
    ("@REBOOT", "macro"),
    ("TZ=Europe/Berlin 0 9 * * *", 'Pass it separately: Cron.*timezone="Europe/Berlin"'),
    ("*/90 * * * *", "minute is '\\*/90'.*60 values is too short for a step of 90. Instead, .* just 0"),
    ("0 */25 * * *", "24 values is too short for a step of 25"),
    ("0 9-17/10 * * *", "9 values is too short for a step of 10. Instead, .* just 9"),
    ("60 * * * *", "minute is '60'.*0..59"),
    ("* 24 * * *", "hour is '24'.*0..23"),
    ("* * 0 * *", "day of month is '0'.*1..31"),
    ("* * 32 * *", "day of month is '32'.*1..31"),
    ("* * * 0 *", "month is '0'.*1..12"),
    ("* * * 13 *", "month is '13'.*1..12"),
    ("* * * * 8", "day of week is '8'.*0..7"),
    ("0 0 * * TUE#6", "#1 to #5"),
    ("0 0 * * TUE#0", "#1 to #5"),
    ("0 0 * * MON-FRI#1", "L and #"),
    ("0 0 * * L", "L and #"),
    ("L 0 * * *", "L and #"),
    ("0 0 * * MOO", "unknown name"),
    ("0 0 * MON *", "unknown name"),
    ("@daily 5", "unknown macro"),
    ("0 0 ? * 1", r"write \*"),
    ("0 0 15W * *", "W isn't supported"),
    ("0 0 LW * *", "W isn't supported"),
    ("5/15 * * * *", "write 5-59/15"),
    ("*/0 * * * *", "at least 1"),
    ("1-5/0 * * * *", "at least 1"),
    ("*/ * * * *", "isn't valid cron syntax"),
    ("*/-5 * * * *", "isn't valid cron syntax"),
    ("*/5/2 * * * *", "only one step"),
    ("*-5 * * * *", "isn't valid cron syntax"),
    ("5- * * * *", "isn't valid cron syntax"),
    ("-5 * * * *", "isn't valid cron syntax"),
    ("1-2-3 * * * *", "isn't valid cron syntax"),
    ("5-1 * * * *", "write 5-59,0-1"),
    ("0 22-2 * * *", "write 22-23,0-2"),
    ("5-0 * * * *", "write 5-59,0"),
    (", * * * *", "between its commas"),
    ("1,,2 * * * *", "between its commas"),
    ("1, * * * *", "between its commas"),
    ("1.5 * * * *", "isn't valid cron syntax"),
    ("+1 * * * *", "isn't valid cron syntax"),
    ("0x1 * * * *", "isn't valid cron syntax"),
    ("** * * * *", "isn't valid cron syntax"),
    ("٣ * * * *", "isn't valid cron syntax"),  # a non-ASCII digit
    ("H * * * *", "isn't valid cron syntax"),
    ("0 9 * * *\n", "isn't valid cron syntax"),
    ("0 9 * *\u00a0*", "fields"),
    ("0 9 * * *\0", "isn't valid cron syntax"),
    ("0 9 * * \ud800", "isn't valid cron syntax"),
    ("0 0 31 2 *", "never occurs"),
    ("0 0 30 2 *", "never occurs"),
    ("0 0 30,31 2 *", "never occurs"),
    ("0 0 31 4,6,9,11 *", "never occurs"),
    ("0 0 31 2 0-6", "never occurs"),  # listing every weekday is the same as *
    ("0 0 31 2 */1", "never occurs"),
    ("1," * 300 + "1 * * * *", "512 bytes"),
    (f"*/{'9' * 503} * * * *", "512 bytes"),
    ("é" * 300, "512 bytes"),
]


@pytest.mark.parametrize(("text", "index", "values"), ACCEPTED)
def test_field_syntax(text: str, index: int, values: set[int]) -> None:
    # contract: T1
    assert Cron(text)._fields[index] == values


@pytest.mark.parametrize(("text", "says"), REFUSED)
@pytest.mark.foundation("Cron has five fields, in UTC")
def test_invalid_expressions_are_refused_with_a_fix(text: str, says: str) -> None:
    # contract: T1
    with pytest.raises(ArgumentError) as raised:
        Cron(text)
    message = str(raised.value)
    assert re.search(says, message)
    assert message.startswith("cron ")
    assert ". " in message  # the remedy
    assert len(message) < 400
    assert isinstance(raised.value, ValueError)
    assert isinstance(raised.value, RowlockError)


def test_the_max_length_is_512_bytes() -> None:
    # contract: T1
    longest = f"*/{'1'.zfill(502)} * * * *"
    assert len(longest) == 512
    assert Cron(longest)._fields[0] == set(range(60))
    with pytest.raises(ArgumentError, match="512 bytes"):
        Cron(longest.replace("0", "00", 1))


@pytest.mark.parametrize("value", [None, 5, b"* * * * *", ["*"] * 5, object()])
def test_a_non_string_is_refused(value: object) -> None:
    # contract: T1
    with pytest.raises(ArgumentError) as raised:
        Cron(value)  # pyright: ignore[reportArgumentType]
    assert isinstance(raised.value, TypeError)


@pytest.mark.parametrize("seed", range(4))
def test_any_string_parses_or_gives_a_clear_error(seed: int) -> None:
    # contract: T1
    rng = random.Random(seed)
    for _ in range(2_000):
        text = " ".join("".join(rng.choices("*0123456789,-/?#LW@=ax. ", k=rng.randint(0, 6))) for _ in range(5))
        try:
            assert Cron(text).describe()
        except ArgumentError as error:
            assert re.fullmatch(r"cron .+\. .+", str(error), re.DOTALL)  # noqa: PT017 - most are none


# --- which days match (T2) -----------------------------------------------------------------------------------


def days(text: str, first: str = "2026-01-01", count: int = 10) -> list[str]:
    return [f"{moment:%Y-%m-%d}" for moment in Cron(text).next(at(first) - MINUTE, count)]


def test_two_restricted_day_fields_are_an_or() -> None:
    # contract: T2
    found = days("0 9 1 * 1", count=8)
    assert found == [
        "2026-01-01",
        "2026-01-05",
        "2026-01-12",
        "2026-01-19",
        "2026-01-26",
        "2026-02-01",
        "2026-02-02",
        "2026-02-09",
    ]
    assert "one of the two is enough" in Cron("0 9 1 * 1").describe()


@pytest.mark.parametrize("any_day", ["*", "*/1", "1-31", "1-31/1", "1-15,16-31", "*,5"])
def test_a_field_that_admits_every_day_of_the_month_is_unrestricted(any_day: str) -> None:
    # contract: T2
    assert days(f"0 0 {any_day} * 1", count=3) == ["2026-01-05", "2026-01-12", "2026-01-19"]


@pytest.mark.parametrize("any_day", ["*", "*/1", "0-6", "0,1,2,3,4,5,6", "0-3,4-6"])
def test_a_field_that_admits_every_day_of_the_week_is_unrestricted(any_day: str) -> None:
    # contract: T2
    assert days(f"0 0 1 * {any_day}", count=3) == ["2026-01-01", "2026-02-01", "2026-03-01"]


def test_a_stepped_star_that_leaves_days_out_is_restricted() -> None:
    # contract: T2 (other crons look at the first character: here the sets count)
    assert days("0 0 */2 * 1", count=4) == ["2026-01-01", "2026-01-03", "2026-01-05", "2026-01-07"]
    assert "2026-01-12" in days("0 0 */2 * 1")


def test_sunday_is_0() -> None:
    # contract: T1
    assert date.fromisoformat(days("0 0 * * 0", count=1)[0]).isoweekday() == 7
    assert [date.fromisoformat(day).isoweekday() for day in days("0 0 * * 5-6,0", count=6)] == [5, 6, 7, 5, 6, 7]


@pytest.mark.parametrize(
    ("text", "same"),
    [
        ("0 9 * jan-Mar,APRIL,JUL MON-FRI", "0 9 * 1-4,7 1-5"),
        ("0 9 * * 7", "0 9 * * Sunday"),
        ("0 9 * * sat-sun", "0 9 * * 0,6"),
        ("0 9 * * 7-2", "0 9 * * SUN-TUE"),
        ("0 9 * * 7-7", "0 9 * * SUN"),
        ("0 9 1 * 1-7", "0 9 1 * *"),
        ("0 9 * * FRI#L,7#2", "0 9 * * SUN#2,5L"),
        ("@DAILY", "0 0 * * *"),
        ("@hourly", "0 * * * *"),
    ],
)
def test_names_and_macros(text: str, same: str) -> None:
    # contract: T1
    assert Cron(text, timezone="Europe/Berlin") == Cron(same, timezone="Europe/Berlin")


def test_last_days_and_nth_weekdays_agree_with_another_library() -> None:
    # contract: T1 T2 T3
    texts = ["L * *", "L 2 *", "15,L * *", "L * MON", "* * TUE#1", "* * TUE#2", "* * 0#5", "* * 5L", "1 * 1,3#2,6L"]
    for text in texts:
        other = CronSim(f"0 9 {text}", at("2027-01-01"))
        assert Cron(f"0 9 {text}").next(at("2027-01-01"), 30) == [next(other) for _ in range(30)], text
    assert len({Cron(f"0 9 {text}") for text in texts}) == len(texts)


def test_leap_day() -> None:
    # contract: T1
    leap = Cron("0 0 29 2 *")
    assert leap.next(at("2024-02-29"), 3) == [at("2028-02-29"), at("2032-02-29"), at("2036-02-29")]
    assert leap.next(at("2096-02-29")) == at("2104-02-29")  # 2100 is none
    assert leap.previous(at("2104-02-29")) == at("2096-02-29")
    assert leap.previous(at("2024-02-29 00:01")) == at("2024-02-29")
    assert Cron("0 0 * 2 *").next(at("2024-02-28")) == at("2024-02-29")
    assert Cron("0 0 * 2 *").next(at("2023-02-28")) == at("2024-02-01")


# --- next and previous ---------------------------------------------------------------------------------------


def brute(cron: Cron, first: datetime, count: int) -> list[datetime]:
    """Return the matching minutes by testing each one against the rules of T2."""
    minutes, hours, of_month, months, of_week = cron._fields
    found = []
    for n in range(count):
        moment = first + n * MINUTE
        week_day = (moment.weekday() + 1) % 7
        if len(of_month) == 31 or len(of_week) == 7:
            on = moment.day in of_month and week_day in of_week
        else:
            on = moment.day in of_month or week_day in of_week
        if on and moment.minute in minutes and moment.hour in hours and moment.month in months:
            found.append(moment)
    return found


def legal(rng: random.Random) -> str:
    """Return a random, well-formed cron expression. It can use any syntax, and may never match."""

    def item(low: int, high: int) -> str:
        first, last = sorted((rng.randint(low, high), rng.randint(low, high)))
        steps = rng.randint(1, high - low + 1), rng.randint(1, last - first + 1)
        return rng.choice(["*", f"{first}", f"{first}-{last}", f"*/{steps[0]}", f"{first}-{last}/{steps[1]}"])

    def field(low: int, high: int) -> str:
        return ",".join(item(low, high) for _ in range(rng.choice([1, 1, 1, 2, 3])))

    return " ".join(field(one.low, one.high) for one in FIELDS)


def crons(seed: int, count: int) -> list[Cron]:
    rng, found = random.Random(seed), list[Cron]()
    while len(found) < count:
        try:
            found.append(Cron(legal(rng)))
        except ArgumentError as error:
            assert "never occurs" in str(error)  # noqa: PT017 - some do not
    return found


@pytest.mark.rest
@pytest.mark.parametrize("seed", range(6))
def test_next_agrees_with_brute_force(seed: int) -> None:
    # contract: T1, T2: 300 expressions over four years. Of each every day, and of some days every minute.
    first = at("2024-01-01")
    calendar = [first + timedelta(days=n) for n in range(1461)]
    for cron in crons(seed, 50):
        time_of_day = timedelta(hours=min(cron._fields[1]), minutes=min(cron._fields[0]))
        matching = [day for day in calendar if brute(cron, day + time_of_day, 1)]
        assert list(days_of(cron, first, first + timedelta(days=1461))) == matching, cron
        for day in random.Random(seed).sample(calendar, 3) + matching[:1]:
            assert list(cron.between(day - MINUTE, day + 1439 * MINUTE)) == brute(cron, day, 1440), cron


def days_of(cron: Cron, first: datetime, end: datetime) -> Iterator[datetime]:
    moment = cron.next(first - MINUTE)
    while moment < end:
        yield moment.replace(hour=0, minute=0)
        moment = cron.next(moment.replace(hour=23, minute=59))


@pytest.mark.parametrize("seed", range(100, 103))
def test_next_and_previous_from_any_instant(seed: int) -> None:
    # contract: T1
    rng = random.Random(seed)
    for cron in crons(seed, 100):
        moment = at("2020-01-01") + timedelta(seconds=rng.randint(0, 10 * 365 * 86_400), microseconds=rng.randint(0, 9))
        following = cron.next(moment)
        before = cron.previous(moment)
        assert before < moment < following
        assert cron.matches(following)
        assert cron.matches(before)
        assert (following.second, following.microsecond) == (0, 0)
        assert cron.previous(following + timedelta(microseconds=1)) == following
        assert cron.next(before - timedelta(microseconds=1)) == before
        assert list(cron.between(before, following)) == [following] or cron.matches(moment)
        if cron.next(before) != following:  # the instant itself matches, and both `next` and `previous` exclude it
            assert cron.next(before) == moment


@pytest.mark.parametrize("seed", range(200, 204))
def test_agreement_with_another_library(seed: int) -> None:
    # contract: T1, T2. cronsim follows Debian's cron, where a day field that begins with * is unrestricted, and one
    # that lists every day is not. It also reads a range such as 5-5/2 as "from 5 on". Such expressions are skipped.
    rng, compared = random.Random(seed), 0
    for cron in crons(seed, 300):
        of_month, of_week = (cron.text.split()[index] for index in (2, 4))
        if _other_rule(of_month, 31, cron._fields[2]) or _other_rule(of_week, 7, cron._fields[4]):
            continue
        if any(first == last for first, last in re.findall(r"(\d+)-(\d+)/", cron.text)):
            continue
        start = at("2024-01-01") + timedelta(minutes=rng.randint(0, 4 * 366 * 1440))
        other = CronSim(cron.text, start)
        assert cron.next(start, 20) == [next(other) for _ in range(20)], cron
        compared += 1
    assert compared > 50


def _other_rule(text: str, every: int, admitted: frozenset[int]) -> bool:
    return text.startswith("*") != (len(admitted) == every)


def test_the_instant_itself_is_neither_next_nor_previous() -> None:
    # contract: T1
    daily = Cron("0 9 * * *")
    assert daily.next(at("2026-11-30 09:00")) == at("2026-12-01 09:00")
    assert daily.previous(at("2026-11-30 09:00")) == at("2026-11-29 09:00")
    assert daily.next(at("2026-11-30 08:59:59.999999")) == at("2026-11-30 09:00")
    assert daily.previous(at("2026-11-30 09:00:00.000001")) == at("2026-11-30 09:00")


def test_several_occurrences_are_returned_as_a_list() -> None:
    # contract: T1
    daily = Cron("0 9 * * *")
    assert daily.next(at("2026-12-30 10:00"), n=3) == [
        at("2026-12-31 09:00"),
        at("2027-01-01 09:00"),
        at("2027-01-02 09:00"),
    ]
    assert daily.next(at("2026-12-30 10:00"), n=1) == [at("2026-12-31 09:00")]
    for n in (0, -1, 10_001):
        with pytest.raises(ArgumentError, match=r"1 to 10,000"):
            daily.next(at("2026-12-30"), n=n)
    with pytest.raises(ArgumentError):
        daily.next(at("2026-12-30"), n=1.5)  # pyright: ignore[reportCallIssue, reportArgumentType]


def test_other_time_zones_are_brought_to_utc_and_naive_ones_refused() -> None:
    # contract: T1
    daily = Cron("30 1 * * *")
    east = datetime(2026, 3, 29, 1, 45, tzinfo=timezone(timedelta(hours=2)))  # 23:45 UTC on the day before
    assert daily.next(east) == at("2026-03-29 01:30")
    assert daily.next(east).tzinfo is UTC
    naive = datetime(2026, 3, 29)  # noqa: DTZ001 - what is refused
    for ask in (daily.next, daily.previous, daily.matches):
        with pytest.raises(ArgumentError, match="no time zone"):
            ask(naive)
        with pytest.raises(ArgumentError, match="not a datetime"):
            ask("2026-03-29")  # pyright: ignore[reportArgumentType]


def test_there_is_no_occurrence_after_year_9999() -> None:
    # contract: T1 (no overflow, whatever the instant)
    every = Cron("* * * * *")
    last = datetime.max.replace(tzinfo=UTC)
    with pytest.raises(ArgumentError, match="calendar ends"):
        every.next(last)
    assert every.next(last - 2 * MINUTE, 9) == [at("9999-12-31 23:58"), at("9999-12-31 23:59")]
    with pytest.raises(ArgumentError, match="calendar begins"):
        every.previous(datetime.min.replace(tzinfo=UTC))
    with pytest.raises(ArgumentError, match="in the years 1 to 9999"):
        every.next(datetime.max.replace(tzinfo=timezone(timedelta(hours=-1))))


def test_searching_across_years_is_fast() -> None:
    # contract: T1: no walk minute by minute. The bound is far above what it takes, and far below a walk.
    leap = Cron("0 0 29 2 *")
    begin = process_time()  # not the clock's: other processes may have the machine meanwhile
    for _ in range(100):
        leap.next(at("2096-03-01"))
        leap.previous(at("2104-02-01"))
    assert process_time() - begin < 1.0


# --- time zones ----------------------------------------------------------------------------------------------


def local(cron: Cron, after: str, count: int) -> list[str]:
    """The next runs after a time in UTC, as the zone's clocks and UTC show them."""
    return [f"{run.astimezone(ZoneInfo(cron.timezone)):%d %H:%M} {run:%H:%M}Z" for run in cron.next(at(after), count)]


@pytest.mark.parametrize(
    ("text", "march", "october"),
    [
        # In Berlin, 02:00 to 03:00 is skipped on 28 March 2027, and occurs twice on 31 October.
        (
            "30 2 * * *",
            ["27 02:30 01:30Z", "28 03:00 01:00Z", "29 02:30 00:30Z"],
            ["30 02:30 00:30Z", "31 02:30 00:30Z", "01 02:30 01:30Z"],
        ),
        (
            "0,30 2,3 28,31 * *",
            ["28 03:00 01:00Z", "28 03:30 01:30Z", "31 02:00 00:00Z"],
            ["31 02:00 00:00Z", "31 02:30 00:30Z", "31 03:00 02:00Z"],
        ),
        (
            "0 * 28,31 * *",
            ["28 00:00 23:00Z", "28 01:00 00:00Z", "28 03:00 01:00Z"],
            ["31 00:00 22:00Z", "31 01:00 23:00Z", "31 02:00 00:00Z", "31 02:00 01:00Z"],
        ),
        (
            "*/30 2 * * *",
            ["27 02:00 01:00Z", "27 02:30 01:30Z", "29 02:00 00:00Z"],
            [
                "30 02:00 00:00Z",
                "30 02:30 00:30Z",
                "31 02:00 00:00Z",
                "31 02:30 00:30Z",
                "31 02:00 01:00Z",
                "31 02:30 01:30Z",
                "01 02:00 01:00Z",
            ],
        ),
        ("0 9 * * *", ["27 09:00 08:00Z", "28 09:00 07:00Z"], ["30 09:00 07:00Z", "31 09:00 08:00Z"]),
    ],
)
def test_both_daylight_saving_transitions(text: str, march: list[str], october: list[str]) -> None:
    # contract: T1
    cron = Cron(text, timezone="Europe/Berlin")
    assert local(cron, "2027-03-26 23:00", len(march)) == march
    assert local(cron, "2027-10-29 22:00", len(october)) == october


def test_a_gap_that_ends_at_midnight_repeats_no_time() -> None:
    # contract: T1. In Nuuk, 23:00 to 24:00 is skipped on 27 March 2027.
    after, until = at("2027-03-27 12:00"), at("2027-03-28 12:00")
    for text in ("0 23 * * *", "0 0,23 * * *"):
        cron = Cron(text, timezone="America/Nuuk")
        assert (list(cron.between(after, until)), cron.count(after, until)) == ([at("2027-03-28 01:00")], 1)


ZONES = [
    "Europe/Berlin",
    "America/New_York",
    "America/Havana",
    "Australia/Lord_Howe",
    "Asia/Kolkata",
    "Africa/Cairo",
    "America/Santiago",
    "Asia/Beirut",
    "Pacific/Chatham",
    "Africa/Casablanca",
    "UTC",
]


@pytest.mark.parametrize("zone", ZONES)
@pytest.mark.rest
def test_zones_agree_with_another_library_and_brute_force(zone: str) -> None:
    # contract: T1, T2, on the days around each change of the clock, and on others
    rng, compared = random.Random(zone), 0
    info = ZoneInfo(zone)
    hours = [at("2025-01-01") + timedelta(hours=n) for n in range(2 * 8766)]
    changes = [
        hour
        for hour in hours
        if (hour + timedelta(hours=1)).astimezone(info).utcoffset() != hour.astimezone(info).utcoffset()
    ]
    for cron in crons(int(zone.encode().hex()[:8], 16), 50):
        of_month, of_week = (cron.text.split()[index] for index in (2, 4))
        if _other_rule(of_month, 31, cron._fields[2]) or _other_rule(of_week, 7, cron._fields[4]):
            continue
        if any(first == last for first, last in re.findall(r"(\d+)-(\d+)/", cron.text)):
            continue
        zoned = Cron(cron.text, timezone=zone)
        start = rng.choice(changes or hours) - timedelta(minutes=rng.randint(0, 1500))
        end = start + timedelta(days=2)
        expected: list[datetime] = []
        if any(part.startswith("*") for part in cron.text.split()[:2]):
            # cronsim makes jumps of whole hours, which is wrong after a gap of half an hour or at midnight.
            elapsed = [start + n * MINUTE for n in range(1, 2 * 1440 + 1)]
            expected = [moment for moment in elapsed if brute(cron, moment.astimezone(info).replace(tzinfo=UTC), 1)]
        else:
            for moment in CronSim(cron.text, start.astimezone(info)):
                if (moment := moment.astimezone(UTC)) > end:
                    break
                if moment > start and moment not in expected[-1:]:
                    expected.append(moment)
        found = list(zoned.between(start, end))
        assert found == expected, (zoned, start)
        assert zoned.count(start, end) == len(found)
        assert all(map(zoned.matches, found[:2] + found[-2:]))
        if found:
            assert zoned.previous(end + MINUTE) == found[-1]
        compared += 1
    assert compared > 5


def test_a_zone_is_part_of_the_fingerprint() -> None:
    # contract: T3: an existing schedule in UTC keeps its own
    plain, berlin = Cron("0 9 * * 1-5"), Cron("0 9 * * 1-5", timezone="Europe/Berlin")
    assert Cron("0 9 * * 1-5", timezone="UTC") == plain
    assert Cron("0 9 * * 1-5", timezone="UTC")._fingerprint == plain._fingerprint
    assert berlin == Cron("00 9 * * 1,2-5", timezone="Europe/Berlin")
    assert len({plain, berlin, Cron("0 9 * * 1-5", timezone="Europe/Paris")}) == 3
    # The same minutes on most days, but not when the clock changes.
    assert Cron("0 * * * *", timezone="Europe/Berlin") != Cron("0 0-23 * * *", timezone="Europe/Berlin")
    assert repr(berlin) == "Cron('0 9 * * 1-5', timezone='Europe/Berlin')"
    assert str(berlin) == "0 9 * * 1-5 in Europe/Berlin"
    assert berlin.describe() == "at 09:00 on Monday to Friday (Europe/Berlin)"


@pytest.mark.parametrize(
    ("zone", "name"), [(UTC, "UTC"), *((ZoneInfo(name), name) for name in ("UTC", "Etc/UTC", "Europe/Berlin"))]
)
def test_a_zone_object_counts_as_its_name(zone: Any, name: str) -> None:
    # contract: T1
    by_object, by_name = (schedule_of(Cron("0 9 * * *", each), {}, where="test") for each in (zone, name))
    assert (by_object.fingerprint, by_object.encode()) == (by_name.fingerprint, by_name.encode())
    assert decode_schedule(by_object.encode()) == by_name
    assert by_object.with_default_zone("Asia/Tokyo") == by_name


def zone_from_file(key: str | None = None) -> ZoneInfo:
    """Return a zone with one fixed offset, which isn't from the system's database."""
    counts = struct.pack(">6l", 0, 0, 0, 0, 1, 4)
    return ZoneInfo.from_file(io.BytesIO(b"TZif" + bytes(16) + counts + bytes(6) + b"UTC\0"), key)


@pytest.mark.parametrize(
    ("zone", "says"),
    [
        ("Europe/Berln", "Did you mean Europe/Berlin"),
        ("Europe", "unknown"),
        ("", "unknown"),
        ("/etc/passwd", "unknown"),
        ("../UTC", "unknown"),
        ("\0", "unknown"),
        pytest.param("a/" * 1_000 + "a", "unknown", id="deep"),
        ("localtime", "differs between machines"),
        (None, "Pass the name of a zone"),
        (5, "Pass the name of a zone"),
        (timezone(timedelta(hours=2)), "Pass the name of a zone"),
        (zone_from_file(), "Pass the name of a zone"),
        (zone_from_file("Mine"), "unknown"),
        (zone_from_file("localtime"), "differs between machines"),
    ],
)
def test_an_unknown_zone_is_refused(zone: Any, says: str) -> None:
    # contract: T1
    with pytest.raises(ArgumentError, match=says):
        Cron("0 9 * * *", timezone=zone)


def test_there_is_no_occurrence_after_year_9999_in_any_time_zone() -> None:
    # contract: T1
    for zone in ("Asia/Tokyo", "America/New_York"):
        every = Cron("* * * * *", timezone=zone)
        with pytest.raises(ArgumentError, match="calendar ends"):
            every.next(datetime.max.replace(tzinfo=UTC))
        with pytest.raises(ArgumentError, match="calendar begins"):
            every.previous(datetime.min.replace(tzinfo=UTC))


# --- the fingerprint (T3) and words (T8) ---------------------------------------------------------------------


def test_the_fingerprint_is_of_the_parsed_sets() -> None:
    # contract: T3
    same = ["*/15 0 * * 1-5", "0,15,30,45 0 * * 1,2,3,4,5", " 00-45/15 000 1-31 */1 1-5 "]
    assert {Cron(text)._fingerprint for text in same} == {Cron(same[0])._fingerprint}
    assert len({Cron(text) for text in same}) == 1
    others = ["*/15 1 * * 1-5", "*/20 0 * * 1-5", "*/15 0 1 * 1-5", "*/15 0 * 1 1-5", "*/15 0 * * 1"]
    assert len({Cron(text)._fingerprint for text in [same[0], *others]}) == 6
    assert Cron(same[0]) != Cron(others[0])


def test_the_fingerprint_never_changes() -> None:
    # contract: T3: it is stored, and another one fails a start (T7)
    assert Cron("0 9 * * 1-5")._fingerprint == "459560bfcd684dda2aaf760fd1c4d069542f19514e780996ba8330372ed2b352"


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("* * * * *", "every minute (UTC)"),
        ("*/15 * * * *", "every 15 minutes (UTC)"),
        ("0 * * * *", "every hour (UTC)"),
        ("0 */2 * * *", "every 2 hours (UTC)"),
        ("5 * * * *", "at minute 5 of every hour (UTC)"),
        ("5,35 * * * *", "at minutes 5 and 35 of every hour (UTC)"),
        ("*/7 * * * *", "at minutes 0, 7, 14, 21, 28, 35, 42, 49 and 56 of every hour (UTC)"),
        ("0 9 * * *", "at 09:00 (UTC)"),
        ("30 4,16 * * *", "at 04:30 and 16:30 (UTC)"),
        ("0 9 * * 1-5", "at 09:00 on Monday to Friday (UTC)"),
        ("0 0 29 2 *", "at 00:00 on day 29 of the month in February (UTC)"),
        ("0 0 1,15 1-3,12 *", "at 00:00 on days 1 and 15 of the month in January to March and December (UTC)"),
        ("0 9-17 * * 6,0", "at minute 0 of the hours 9 to 17 on Sunday and Saturday (UTC)"),
        ("* 3 * * *", "every minute of the hour 3 (UTC)"),
        (
            "0 9 1 * 1",
            "at 09:00 on day 1 of the month and also on Monday (one of the two is enough) (UTC)",
        ),
        ("0 0 15,L * *", "at 00:00 on day 15 and the last day of the month (UTC)"),
        ("0 9 * * TUE#1", "at 09:00 on the first Tuesday of the month (UTC)"),
        ("0 0 1-31 * 1", "at 00:00 on Monday (UTC)"),
    ],
)
def test_the_description_in_english(text: str, words: str) -> None:
    # contract: T8
    assert Cron(text).describe() == words


def test_a_cron_shows_its_expression() -> None:
    assert repr(Cron("0 9 * * *")) == "Cron('0 9 * * *')"
    assert Cron("0 9 * * *").text == "0 9 * * *"


def test_a_step_restricts_a_day_field_so_either_field_is_enough() -> None:
    # contract: T2
    def days_in_january(text: str) -> list[int]:
        return [day for day in range(1, 32) if Cron(text).matches(at(f"2027-01-{day:02} 09:00"))]

    mondays = [4, 11, 18, 25]
    assert days_in_january("0 9 */10 * MON") == sorted({1, 11, 21, 31, *mondays})  # a crontab runs only on the 11th
    assert days_in_january("0 9 1-7 * */7") == [*range(1, 8), 10, 17, 24, 31]  # and this only on the 3rd
    assert days_in_january("0 9 * * SUN#1") == [3]
    assert days_in_january("0 9 */1 * MON") == mondays
