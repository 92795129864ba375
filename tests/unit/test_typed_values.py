"""Durations, times, zones and URLs as people type them. Each works, or its error names the cause."""

from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest
from sqlalchemy.dialects.postgresql.psycopg import dialect as psycopg_dialect

from rowlock import App, Cron, Every
from rowlock.cli.options import parse_run_at
from rowlock.errors import ArgumentError, DeclarationError, SettingsError, UnsupportedDatabase
from rowlock.features.retention.overrides import parse_override
from rowlock.model.helpers.typed_times import parse_time
from rowlock.model.settings.settings import Settings
from rowlock.store.connections.targets import url_of
from support.cli import commands

# --- durations -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "minutes"),
    [
        *((text, 30) for text in ("30min", "30 min", "30 Minutes", "30mins ", "1800 sec", "0.5hr", "PT30M", "pt1800s")),
        *((text, 90) for text in ("1h30m", "1h 30min", "1 hour, 30 minutes", "1.5H", "PT1H30M", "5400000 msec")),
        *((text, 1_440) for text in ("1 day", "1D", "P1D", "P0DT24H")),
    ],
)
def test_a_duration_can_have_words_or_be_iso_8601(text: str, minutes: int) -> None:
    # contract: J1
    assert Every(text) == Every(timedelta(minutes=minutes))
    assert Settings.load({"job": {"retry_max_ms": text}}).job.retry_max_ms == minutes * 60_000


@pytest.mark.parametrize("text", ["6M", "P6M", "6mo", "6 months", "1y6M", "P", "PT", "1h30", "1,5h", "1h,", "5 mi"])
def test_months_and_unclear_durations_are_refused(text: str) -> None:
    # contract: J1
    with pytest.raises(DeclarationError, match=r"isn't a duration.*For months, count the days"):
        Every(text)
    with pytest.raises(SettingsError, match="or a duration such as"):
        Settings.load({"job": {"retry_max_ms": text}})


def test_an_override_takes_minutes_only_where_they_cannot_be_months() -> None:
    # contract: N5
    for text in ("90min", "90 minutes", "PT90M", "1 hour 30m"):
        assert parse_override("login", text) == timedelta(minutes=90)
    for text in ("90m", "2 years 6m", "3days 6m"):
        with pytest.raises(DeclarationError, match="minutes or months"):
            parse_override("login", text)


def test_a_duration_in_place_of_a_cron_expression_gets_advice() -> None:
    with pytest.raises(ArgumentError, match=r"write Every\(.5 minutes.\)"):
        Cron("5 minutes")


# --- times ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "text",
    [
        "2027-01-31T09:30+01:00",
        "2027-01-31 9:30 +0100",
        "2027-01-31T08:30:00.000Z",
        "2027-01-31t08:30z",
        "2027-01-31 08:30 UTC",
        " 2027-01-31 08:30:00 gmt ",
        "2027-01-31T14+05:30",
        "2027-01-31 03:30-05",
        "20270131T083000Z",
        "2027-W04-7T08:30Z",
    ],
)
def test_a_time_is_iso_8601_or_ends_in_utc(text: str) -> None:
    assert parse_run_at(text) == datetime(2027, 1, 31, 8, 30, tzinfo=UTC)


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("2027-01-31T09.30+01:00", "colon before the minutes"),
        ("2027-01-31T09,30", "colon before the minutes"),
        ("2027-01-31T09:30.5Z", "isn't a time"),
        ("2027-01-31T0930.5Z", "isn't a time"),
        ("2027-01-31T09:30+05.30", "isn't a time"),
        ("2027-01-31T09:30+01:75", "isn't a time"),
        ("2027-01-31+01:00", "isn't a time"),
        ("2027-01-31-05:00", "isn't a time"),
        ("2027-01-31T09:30:15:20Z", "isn't a time"),
        ("2027-01-31 09:30 PST", "as UTC or as an offset"),
        ("2027-01-31 09:30 UTC+2", "as UTC or as an offset"),
        ("2027-01-31 09:30+01:00Z", "as UTC or as an offset"),
        ("31.01.2027 09:30", "Begin with the year"),
        ("2027-02-30T09:30Z", "out of range"),
        ("9999-12-31T23:30-05:00", "out of range"),
    ],
)
def test_a_time_that_could_be_misread_is_refused(text: str, cause: str) -> None:
    with pytest.raises(ArgumentError, match=cause):
        parse_time(text, what="--from", default_zone=UTC)


def test_a_time_without_an_offset_needs_a_default_zone() -> None:
    berlin = ZoneInfo("Europe/Berlin")
    assert parse_time("2027-07-01", what="--from", default_zone=berlin) == datetime(2027, 6, 30, 22, tzinfo=UTC)
    assert parse_time("2027-07-01 UTC", what="--from", default_zone=berlin) == datetime(2027, 7, 1, tzinfo=UTC)
    with pytest.raises(ArgumentError, match="has no zone"):
        parse_run_at("2027-07-01T09:00")


# --- zones ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("typed", "name"), [("utc", "UTC"), (" europe/berlin", "Europe/Berlin"), ("America/New York", "America/New_York")]
)
def test_a_zone_ignores_case_and_spaces(typed: str, name: str) -> None:
    # contract: T1
    cron = Cron("0 9 * * *", timezone=typed)
    assert cron.timezone == name
    assert cron == Cron("0 9 * * *", timezone=name)


@pytest.mark.parametrize(
    "typed",
    [
        *("PST", "IST", "CEST", "WEST", "Central", "UTC+2", "GMT+2", "Etc/UTC+2", "Etc/GMT+20", "+02:00"),
        *("Asia/Beijing", "America/San_Francisco", "Europe/Cordoba"),
    ],
)
def test_no_other_zone_is_suggested(typed: str) -> None:
    # contract: T1
    with pytest.raises(ArgumentError, match=r"is unknown\. Use the name of a region and a city"):
        Cron("0 9 * * *", timezone=typed)


@pytest.mark.parametrize("typed", ["Berlin", "Europa/Berlin", "europe/berln"])
def test_the_zone_of_the_same_city_is_suggested(typed: str) -> None:
    # contract: T1
    with pytest.raises(ArgumentError, match="Did you mean Europe/Berlin"):
        Cron("0 9 * * *", timezone=typed)


@pytest.mark.parametrize(
    ("expression", "zone", "first"),
    [("0 9 * * *", "europe/berlin", "08:00"), ("0 9 * * *", "utc", "09:00"), ("30min", "utc", "08:30")],
)
def test_a_command_takes_typed_values(
    expression: str, zone: str, first: str, capsys: pytest.CaptureFixture[str], tmp_path_factory: pytest.TempPathFactory
) -> None:
    with commands(capsys, tmp_path_factory.mktemp("explain")) as cli:
        result = cli("schedules", "explain", expression, "--timezone", zone, "--from", "2027-01-31 8:10", "--count=1")
    assert f"2027-01-31 {first}:00Z" in result.out


# --- URLs, which are only parsed -----------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("scheme", "name"),
    [
        *((scheme, "postgresql") for scheme in ("postgis", "pgsql", "psql", "PostgreSQL")),
        ("postgis+psycopg", "postgresql+psycopg"),
        ("mysqlgis", "mysql"),
    ],
)
def test_a_url_can_have_a_scheme_of_djangos_projects(scheme: str, name: str) -> None:
    # contract: C8
    assert url_of(f"{scheme}://shop@db.invalid/shop", "default").drivername == name


@pytest.mark.parametrize(
    ("address", "expected"),
    [
        ("%2Fno%2Fsuch%20folder", {"host": "/no/such folder"}),
        ("%2fno%2fsuch:5433", {"host": "/no/such", "port": 5433}),
        ("%2Fno%2Fsuch,db.invalid:5433", {"host": "/no/such,db.invalid", "port": "5432,5433"}),
    ],
)
def test_a_percent_encoded_host_is_a_socket(address: str, expected: dict[str, object]) -> None:
    # contract: C8
    url = url_of(f"postgres://shop:a%40b@{address}/shop?sslmode=disable", "default")
    _, options = psycopg_dialect().create_connect_args(url)
    assert options == {"user": "shop", "password": "a@b", "dbname": "shop", "sslmode": "disable", **expected}


def test_a_percent_encoded_host_is_a_socket_for_mysql_too() -> None:
    # contract: C8
    url = url_of("mysql://shop@%2Fno%2Fsuch.sock/shop", "default")
    assert (url.host, url.query) == (None, {"unix_socket": "/no/such.sock"})


@pytest.mark.parametrize(
    ("form", "cause"),
    [
        ('"{}"', "is in quotes"),
        (" '{}'", "is in quotes"),
        ("jdbc:{}", "text before its scheme"),
        ("DATABASE_URL={}", "text before its scheme"),
        ("psql '{}'", "text before its scheme"),
    ],
)
def test_the_error_names_what_was_copied_with_a_url(form: str, cause: str) -> None:
    # contract: C8
    with pytest.raises(UnsupportedDatabase, match=cause) as refused:
        App(form.format("postgresql://shop:S3CR3T@db.invalid/shop"))
    assert "S3CR3T" not in str(refused.value)
