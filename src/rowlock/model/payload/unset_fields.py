"""Remember which fields of a pydantic model were never set, so that `exclude_unset` works in a handler.

A model's JSON lists those keys, as in `{"name": "Ann", "is_active": true, "$unset": ["is_active"]}`. Their values are
stored all the same, because locks and searches read them, and a deploy can change a default.
"""

# This module checks values of any type, so pyright's "Unknown" is expected here.
# pyright: reportUnknownArgumentType=false, reportUnknownVariableType=false

from typing import Any

UNSET = "$unset"


def unset_keys(raw: dict[str, Any]) -> list[str]:
    """Return the keys that a JSON object lists as unset. Any other value under `UNSET` is the user's data."""
    listed = raw.get(UNSET)
    if isinstance(listed, list) and all(isinstance(key, str) and key in raw for key in listed):
        return listed
    return []


def own_keys(raw: dict[str, Any]) -> set[str]:
    """Return the keys of a JSON object, except its list of unset keys."""
    return raw.keys() - {UNSET} if unset_keys(raw) else set(raw)


def without_unset_lists(raw: Any) -> Any:
    """Return JSON without its lists of unset keys, at any depth."""
    if isinstance(raw, dict):
        keys = own_keys(raw)
        return {key: without_unset_lists(item) for key, item in raw.items() if key in keys}
    return list(map(without_unset_lists, raw)) if isinstance(raw, list) else raw
