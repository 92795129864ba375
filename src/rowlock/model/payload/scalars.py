"""Strict JSON codecs for scalar types.

A value of a subclass (an IntEnum member for an int, a driver's own UUID class) is stored as its plain value, if the two
are equal. It comes back as the declared type.
"""

import binascii
import math
import re
from base64 import b64encode
from collections.abc import Callable, Iterable
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal, InvalidOperation
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from pathlib import Path, PurePath, PurePosixPath, PureWindowsPath
from typing import Any
from uuid import UUID

import msgspec

from rowlock.model.helpers.stored_times import AwareTime
from rowlock.model.payload.shape import Shape, TypeMismatch, wrong_json, wrong_kind
from rowlock.model.payload.size_budget import SHORT_TEXT, spend

INT_MIN = -(2**63)
INT_MAX = 2**63 - 1

_DECIMAL = re.compile(r"-?[0-9]+(\.[0-9]+)?([Ee][+-]?[0-9]+)?")
_MINUTE = timedelta(minutes=1)


def _plain(value: Any, base: type, needed: str, convert: Callable[[Any], Any]) -> Any:
    """Convert an instance of a subclass of `base` to `base` itself."""
    if not isinstance(value, base) or isinstance(value, bool):
        raise wrong_kind(needed, value)
    plain = convert(value)
    if not plain == value:  # avoid `!=`, because a subclass may override only `__eq__`
        raise TypeMismatch(
            f"needs {needed}, and this {type(value).__qualname__} would change if it were stored as a plain "
            f"{base.__name__}. Convert it first."
        )
    return plain


# --- bool, int, float, str, bytes --------------------------------------------------------------------------


def _encode_bool(value: Any) -> bool:
    if value is True or value is False:
        return value
    raise wrong_kind("a bool", value)


def _decode_bool(raw: Any) -> bool:
    if raw is True or raw is False:
        return raw
    raise wrong_json("a boolean", raw)


def _encode_int(value: Any) -> int:
    if type(value) is not int:
        value = _plain(value, int, "an int", int.__index__)
    if INT_MIN <= value <= INT_MAX:
        return value
    raise TypeMismatch("the int doesn't fit in 64 bits. Declare and pass it as a str or a Decimal.")


def _are_plain_ints(values: Iterable[Any]) -> bool:
    for value in values:  # noqa: SIM110  # `all` takes twice as long
        if type(value) is not int or not INT_MIN <= value <= INT_MAX:
            return False
    return True


def _decode_int(raw: Any) -> int:
    if type(raw) is not int:
        raise wrong_json("an integer", raw)
    return _encode_int(raw)


def _encode_float(value: Any) -> float:
    if type(value) is not float:
        if type(value) is int:
            return _float_of_int(value)
        value = _plain(value, float, "a float", float.__float__)
    if math.isfinite(value):
        return value
    raise TypeMismatch("JSON can't store NaN or infinity. Use None in an optional field instead.")


def _float_of_int(value: int) -> float:
    try:
        result = float(value)
    except OverflowError:
        result = math.nan
    if result != value:
        raise TypeMismatch("a float can't hold this int exactly. Declare the field as int, or round the value.")
    return result


def _decode_float(raw: Any) -> float:
    if type(raw) is float:
        return raw
    if type(raw) is int:
        return _float_of_int(raw)
    raise wrong_json("a number", raw)


def is_lazy_text(value: object) -> bool:
    """Return whether this is a lazy string of Django, such as a translation, which stands for its text."""
    return any(
        (base.__module__, base.__name__) == ("django.utils.functional", "Promise") for base in type(value).__mro__
    )


def encode_str(value: Any) -> str:
    """Validate a string value or a dict key, and return it as a plain `str`."""
    if type(value) is not str:
        value = _plain(str(value) if is_lazy_text(value) else value, str, "a str", str.__str__)
    if len(value) > SHORT_TEXT:
        spend(len(value))
    if not value.isascii():
        try:
            value.encode()
        except UnicodeEncodeError:
            # `from None`, because the UnicodeEncodeError contains the string, which may be secret
            raise TypeMismatch("the str has a lone surrogate, which UTF-8 can't store. Remove it.") from None
    return value


def _are_plain_strs(values: Iterable[Any]) -> bool:
    for value in values:  # noqa: SIM110  # `all` takes twice as long
        if type(value) is not str or len(value) > SHORT_TEXT or not value.isascii():
            return False
    return True


def decode_str(raw: Any) -> str:
    """Return a JSON string."""
    if type(raw) is str:
        return raw
    raise wrong_json("a string", raw)


def _encode_bytes(value: Any) -> str:
    if type(value) is not bytes:
        value = _plain(value, bytes, "bytes", lambda v: bytes(memoryview(v)))
    spend(len(value))
    return b64encode(value).decode("ascii")


def _decode_bytes(raw: Any) -> bytes:
    try:
        return binascii.a2b_base64(decode_str(raw), strict_mode=True)
    except ValueError:
        raise TypeMismatch("the string isn't base64") from None


# --- Decimal, UUID, dates and times ------------------------------------------------------------------------


def _encode_decimal(value: Any) -> str:
    if not isinstance(value, Decimal):
        raise wrong_kind("a Decimal", value)
    if not value.is_finite():
        raise TypeMismatch("NaN and infinity can't be stored. Pass a finite Decimal.")
    return Decimal.__str__(value)


def _decode_decimal(raw: Any) -> Decimal:
    if _DECIMAL.fullmatch(decode_str(raw)):
        try:
            value = Decimal(raw)
        except InvalidOperation:
            value = Decimal("NaN")
        if value.is_finite():  # if the decimal context doesn't trap it, an out-of-range exponent gives NaN
            return value
    raise TypeMismatch("the string isn't a decimal number")


def _encode_uuid(value: Any) -> str:
    if type(value) is not UUID:  # asyncpg returns a subclass of its own
        value = _plain(value, UUID, "a UUID", lambda v: UUID(int=v.int))
    return str(value)


def _encode_datetime(value: Any) -> str:
    if not isinstance(value, datetime):
        raise wrong_kind("a datetime", value)
    offset = value.utcoffset()
    if offset is None:
        raise TypeMismatch("the datetime is naive. Add a time zone, as in datetime.now(UTC).")
    plain = datetime(
        value.year, value.month, value.day, value.hour, value.minute, value.second, value.microsecond, timezone(offset)
    )
    if type(value) is not datetime and plain - value.replace(tzinfo=plain.tzinfo):
        raise TypeMismatch(f"this {type(value).__qualname__} is more precise than a microsecond. Round it.")
    if offset % _MINUTE:  # RFC 3339 has only whole minutes
        try:
            plain = plain.astimezone(UTC)
        except OverflowError:
            raise TypeMismatch("the datetime is out of range in UTC. Pass one between the years 1 and 9999.") from None
    return plain.isoformat()


def _encode_date(value: Any) -> str:
    if isinstance(value, date) and not isinstance(value, datetime):
        return date(value.year, value.month, value.day).isoformat()
    raise wrong_kind("a date", value)


def _encode_time(value: Any) -> str:
    if not isinstance(value, time):
        raise wrong_kind("a time", value)
    offset = value.utcoffset()
    if (offset is None and value.tzinfo is not None) or (offset is not None and offset % _MINUTE):
        raise TypeMismatch(
            "a time must be naive or have a fixed offset of whole minutes. Remove the zone, or use a datetime."
        )
    zone = None if offset is None else timezone(offset)
    return time(value.hour, value.minute, value.second, value.microsecond, zone).isoformat()


def _encode_timedelta(value: Any) -> str:
    if type(value) is not timedelta:
        value = _plain(value, timedelta, "a timedelta", lambda v: timedelta(v.days, v.seconds, v.microseconds))
    return str(msgspec.to_builtins(value))  # ISO 8601, exact over the whole range


def _by_msgspec(tp: Any, needed: str) -> Callable[[Any], Any]:
    convert = msgspec.convert
    error = msgspec.ValidationError

    def decode(raw: Any) -> Any:
        if type(raw) is not str:
            raise wrong_json("a string", raw)
        try:
            value: Any = convert(raw, tp)
        except error:
            raise TypeMismatch(f"the string isn't {needed}") from None
        return value

    return decode


def _as_string(cls: type, name: str) -> tuple[str, Callable[[Any], Any], Callable[[Any], Any]]:
    """Return the codec for a class that round-trips as `cls(str(value))`."""

    def encode(value: Any) -> str:
        if not isinstance(value, cls):
            raise wrong_kind(f"a {cls.__name__}", value)
        text = encode_str(str(value))
        decode(text)  # check the round trip, because a subclass such as IPv4Interface may format differently
        return text

    def decode(raw: Any) -> Any:
        try:
            return cls(decode_str(raw))
        except ValueError:
            raise TypeMismatch(f"isn't a valid {cls.__name__}") from None

    return name, encode, decode


_CODECS: dict[type, tuple[str, Callable[[Any], Any], Callable[[Any], Any]]] = {
    bool: ("bool", _encode_bool, _decode_bool),
    int: ("int", _encode_int, _decode_int),
    float: ("float", _encode_float, _decode_float),
    str: ("str", encode_str, decode_str),
    bytes: ("bytes", _encode_bytes, _decode_bytes),
    Decimal: ("decimal", _encode_decimal, _decode_decimal),
    UUID: ("uuid", _encode_uuid, _by_msgspec(UUID, "a UUID")),
    datetime: ("datetime", _encode_datetime, _by_msgspec(AwareTime, "an RFC 3339 date and time with an offset")),
    date: ("date", _encode_date, _by_msgspec(date, "a date")),
    time: ("time", _encode_time, _by_msgspec(time, "a time")),
    timedelta: ("timedelta", _encode_timedelta, _by_msgspec(timedelta, "an ISO 8601 duration")),
    **{cls: _as_string(cls, "path") for cls in (Path, PurePath, PurePosixPath, PureWindowsPath)},
    **{cls: _as_string(cls, cls.__name__.lower()) for cls in (IPv4Address, IPv6Address, IPv4Network, IPv6Network)},
}


def _shape(name: str, encode: Callable[[Any], Any], decode: Callable[[Any], Any]) -> Shape:
    return Shape(name, encode, decode, lambda _outer: name)


SCALARS = {tp: _shape(*codec) for tp, codec in _CODECS.items()}
ARE_PLAIN: dict[object, Callable[[Iterable[Any]], bool]] = {encode_str: _are_plain_strs, _encode_int: _are_plain_ints}
"""For the commonest encoders, a test that they would return all values as they are. It spares a call for each item."""
_DATETIME = SCALARS[datetime]
_DATE = SCALARS[date]


def scalar_of(cls: type) -> Shape | None:
    """Return a scalar type's shape. freezegun replaces `datetime` and `date` in all modules, and so in this one."""
    return _DATETIME if cls is datetime else _DATE if cls is date else SCALARS.get(cls)
