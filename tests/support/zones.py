"""Time zones for a process and its sessions, and each kind of time column."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import Any, NamedTuple

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.types import TypeDecorator

from support.installed import require_module

EAST = "Europe/Berlin"
WEST = "America/Los_Angeles"
_WINTER_OFFSETS = {EAST: "+01:00", WEST: "-08:00", "UTC": "+00:00", "Etc/GMT-12": "+12:00", "Etc/GMT+11": "-11:00"}
"""For MySQL and MariaDB, which know zones by name only if somebody has loaded their tables."""
REPEATED_HOUR = {EAST: datetime(2027, 10, 31, 1, 30, tzinfo=UTC), WEST: datetime(2027, 11, 7, 9, 30, tzinfo=UTC)}
"""Half an hour after the clocks have gone back."""
DRIVERS = {
    "sqlite": ("pysqlite", "aiosqlite"),
    "postgresql": ("asyncpg", "psycopg", "psycopg2", "psycopg_async"),
    "mariadb": ("pymysql", "asyncmy", "mysqldb"),
    "mysql": ("asyncmy", "pymysql", "mysqldb"),
}


@contextmanager
def process_in(zone: str) -> Iterator[None]:
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("TZ", zone)
            time.tzset()
            yield
    finally:
        time.tzset()


def set_zone(dialect: str, zone: str) -> str:
    """Return the statement that sets a session's zone."""
    return f"SET TIME ZONE '{zone}'" if dialect == "postgresql" else f"SET time_zone = '{_WINTER_OFFSETS[zone]}'"


def engine_in(zone: str, url: sa.URL | str, driver: str | None = None, *, pooled: bool = False) -> Any:
    """Return an engine whose sessions begin in this zone. It is async if its driver is."""
    url = sa.make_url(url)
    dialect = url.get_backend_name()
    if driver == "mysqldb":
        require_module("MySQLdb")
    if driver is not None:
        url = url.set(drivername=f"{dialect}+{driver}")
    options: dict[str, Any] = {}
    if driver == "asyncpg":
        options["server_settings"] = {"timezone": zone}
    elif dialect == "postgresql":
        options["options"] = f"-c timezone={zone}"
    elif dialect != "sqlite":
        options["init_command"] = set_zone(dialect, zone)
    create = create_async_engine if url.get_dialect().is_async else sa.create_engine
    return create(url, connect_args=options, poolclass=None if pooled else sa.NullPool)


class AwareOnly(TypeDecorator[datetime]):
    impl = sa.DateTime
    cache_ok = True

    def process_bind_param(self, value: Any, dialect: sa.Dialect) -> Any:
        assert value is None or value.tzinfo is not None
        return value and value.astimezone(UTC).replace(tzinfo=None)

    def process_result_value(self, value: Any, dialect: sa.Dialect) -> Any:
        return value and value.replace(tzinfo=UTC)


class NaiveOnly(TypeDecorator[datetime]):
    impl = sa.DateTime(timezone=True)
    cache_ok = True

    def process_bind_param(self, value: Any, dialect: sa.Dialect) -> Any:
        assert value is None or value.tzinfo is None
        return value


class Unchanged(TypeDecorator[datetime]):
    impl = sa.DateTime
    cache_ok = True


class UnixTime(TypeDecorator[datetime]):
    impl = sa.BigInteger
    cache_ok = True

    def process_bind_param(self, value: Any, dialect: sa.Dialect) -> Any:
        return value and int(value.timestamp())

    def process_result_value(self, value: Any, dialect: sa.Dialect) -> Any:
        return value and datetime.fromtimestamp(value, UTC)


class IsoText(TypeDecorator[datetime]):
    impl = sa.String(40)
    cache_ok = True

    def process_bind_param(self, value: Any, dialect: sa.Dialect) -> Any:
        return value and value.isoformat(" ", "seconds")

    def process_result_value(self, value: Any, dialect: sa.Dialect) -> Any:
        return value and datetime.fromisoformat(value)


class Kind(NamedTuple):
    """A time column as the program declares it, and as the database has it."""

    declared: Any
    real: Any


ZONELESS = sa.DateTime()
ZONED = sa.TIMESTAMP(timezone=True)
KINDS = {
    "zoneless": Kind(ZONELESS, ZONELESS),
    "zoned": Kind(ZONED, ZONED),
    "only_declared_zone": Kind(sa.DateTime(timezone=True), ZONELESS),
    "undeclared_zone": Kind(ZONELESS, ZONED),
    "variant": Kind(ZONELESS.with_variant(ZONED, "postgresql", "mysql", "mariadb"), ZONED),
    "aware_only": Kind(AwareOnly(), ZONELESS),
    "naive_only": Kind(NaiveOnly(), ZONED),
    "unchanged": Kind(Unchanged(), ZONELESS),
    "unix_time": Kind(UnixTime(), UnixTime()),
    "iso_text": Kind(IsoText(), IsoText()),
}


def instant(stored: datetime) -> datetime:
    """Return the instant of a value that was read in a UTC session."""
    return stored.replace(tzinfo=stored.tzinfo or UTC).astimezone(UTC)
