"""The column type of a timestamp, for statements that SQLAlchemy builds."""

from datetime import UTC, datetime
from typing import Any, override

from sqlalchemy import DateTime, String
from sqlalchemy.engine import Dialect
from sqlalchemy.types import TypeDecorator, TypeEngine
lazy from sqlalchemy.dialects import mysql

LATEST = datetime(9000, 1, 1, tzinfo=UTC)
"""A decoder refuses later times if durations are added to them, because the sum could overflow."""


class Instant(TypeDecorator[datetime]):
    """An aware UTC timestamp, in each database's native form."""

    impl = DateTime(timezone=True)
    cache_ok = True

    @override
    def load_dialect_impl(self, dialect: Dialect) -> Any:
        kinds: dict[str, TypeEngine[Any]] = {
            "sqlite": String(26),
            "mysql": mysql.DATETIME(fsp=6),
            "mariadb": mysql.DATETIME(fsp=6),
        }
        return dialect.type_descriptor(kinds.get(dialect.name) or DateTime(timezone=True))

    @override
    def process_bind_param(self, value: datetime | None, dialect: Dialect) -> Any:
        if value is None:
            return None
        utc = value.astimezone(UTC)
        forms: dict[str, Any] = {"sqlite": to_text, "mysql": _naive, "mariadb": _naive}
        return forms.get(dialect.name, _same)(utc)

    @override
    def process_result_value(self, value: Any, dialect: Dialect) -> datetime | None:
        if value is None:
            return None
        if isinstance(value, str):
            return from_text(value)
        return value.replace(tzinfo=UTC) if value.tzinfo is None else value.astimezone(UTC)


def _naive(value: datetime) -> datetime:
    return value.replace(tzinfo=None)


def _same(value: datetime) -> datetime:
    return value


def to_text(moment: datetime) -> str:
    """Format a time for SQLite: 26 characters, UTC, with microseconds. The strings sort chronologically."""
    utc = moment.astimezone(UTC)
    return f"{utc.year:04d}-{utc:%m-%d %H:%M:%S}.{utc.microsecond:06d}"


def from_text(value: str) -> datetime:
    """Return a stored timestamp as an aware UTC datetime."""
    return datetime.fromisoformat(value).replace(tzinfo=UTC)
