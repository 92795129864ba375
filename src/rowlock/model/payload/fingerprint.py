"""The fingerprint of a payload's schema.

A schema is a JSON description of a type. It contains only what affects the stored payload, so equivalent
annotations, such as `Optional[int]` and `int | None`, have the same fingerprint.

A call of a function with optional parameters also records which of them it has passed: its fingerprint is the
signature's, a dash, and one mark for each optional parameter in alphabetical order. `f(a, b=1, **c)` called as
`f(7, 2)` has the fingerprint `<64 digits>-10`.
"""

import hashlib
import json
from collections.abc import Mapping
from typing import Any

type Schema = str | int | list[Schema] | dict[str, Schema]

# This format version is part of every fingerprint. Change it only when a type's stored form changes, so that older
# payloads get a different fingerprint.
_FORMAT = b"rowlock-wire-1\n"


ABSENT = "may be absent"
"""Marks a field that a payload may lack: a parameter with a default, or an optional key of a TypedDict."""
DEFAULT = "has a default"
"""Marks a field that is always written, but isn't needed for reading. It is never part of a stored schema."""

DIGITS = 64
"""The length of a signature's fingerprint."""
MAX_LENGTH = 128
"""The max length of a call's fingerprint. A call that needs more gets no marks, so its whole signature must fit."""
OMITTED, PASSED, VAR_ARGS, VAR_KWARGS = "01ak"
"""The marks of an optional parameter. The last two mean that values went to `*args` or `**kwargs`."""


def canonical_json(schema: Schema) -> str:
    """Serialize a schema as canonical JSON, which is independent of field order and Python version."""
    return json.dumps(schema, sort_keys=True, separators=(",", ":"), ensure_ascii=True, allow_nan=False)


def fingerprint(text: str) -> str:
    """Return the SHA-256 of a canonical schema as 64 hexadecimal digits."""
    return hashlib.sha256(_FORMAT + text.encode()).hexdigest()


def without_marks(of_call: str) -> str:
    """Return the fingerprint of the signature that a call was made with."""
    return str(of_call)[:DIGITS]  # a damaged row of SQLite can have any type


def marks_of(of_call: str, fields: Mapping[str, Any]) -> dict[str, str]:
    """Return a call's mark for each of its signature's `fields`. Unmarked optional parameters are left out."""
    marks = {name: PASSED for name, field in fields.items() if field[0] != ABSENT}
    optional = sorted(fields.keys() - marks.keys())
    given = str(of_call)[DIGITS + 1 :]
    return marks | dict(zip(optional, given, strict=True)) if len(given) == len(optional) else marks
