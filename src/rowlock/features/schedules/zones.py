"""Find a time zone by its name."""

import difflib
from contextlib import suppress
from datetime import UTC
from zoneinfo import ZoneInfo, available_timezones

from rowlock.errors import ArgumentError
from rowlock.model.helpers.validation import plain_value, short_repr

_NAME_MAX = 64
_CITY_REGIONS = ("africa", "america", "asia", "europe")
"""Regions whose zones are all named after places. Others have names such as Australia/West and Etc/GMT+2."""
_TYPO_SIMILARITY = 0.9
"""A less similar name is often another city, with other times: Beijing and Beirut."""


def name_of(zone: object) -> str:
    """Return the name of a zone that is a `ZoneInfo`, `datetime.UTC`, or a name already. Raises `ArgumentError`."""
    if zone is UTC:
        return "UTC"
    name = zone.key if isinstance(zone, ZoneInfo) else zone
    if not isinstance(name, str):
        raise ArgumentError(f'Cron: timezone is {short_repr(zone)}. Pass the name of a zone, such as "Europe/Berlin".')
    return name


def find_zone(name: str) -> ZoneInfo:
    """Return the zone with this name, in upper or lower case. Raises `ArgumentError`."""
    typed = name.strip().lower().replace(" ", "_")
    if typed == "localtime":
        raise ArgumentError(
            f'Cron: the time zone {name!r} differs between machines. Use a name such as "Europe/Berlin".'
        )
    if len(name) <= _NAME_MAX:  # `zoneinfo` imports a package for each part of the name, recursively
        with suppress(OSError, ValueError, KeyError):  # the name is malformed, unknown, or a region such as "Europe"
            return ZoneInfo(plain_value(name))
    known = {each.lower(): each for each in sorted(available_timezones())}
    if typed in known:
        return ZoneInfo(known[typed])
    raise ArgumentError(f"Cron: the time zone {short_repr(name)} is unknown. {_advice(typed[:_NAME_MAX], known)}")


def is_utc(name: str) -> bool:
    """Return whether this is the name of UTC, which needs no database of time zones."""
    return name.strip().upper() == "UTC"


def _advice(typed: str, known: dict[str, str]) -> str:
    """Suggest a zone only for the same city. A similar abbreviation or offset would give other times."""
    if not known:
        return "This system has no time zones, so install the package tzdata."
    region, _, city = typed.rpartition("/")
    is_region = region != "etc" and any(each.startswith(f"{region}/") for each in known)
    regions = (region,) if is_region else _CITY_REGIONS
    cities = {each.rpartition("/")[2]: name for each, name in known.items() if each.partition("/")[0] in regions}
    if near := difflib.get_close_matches(city, cities, n=1, cutoff=_TYPO_SIMILARITY):
        return f"Did you mean {cities[near[0]]}?"
    return 'Use the name of a region and a city, such as "Europe/Berlin", not an abbreviation or an offset.'
