"""The fingerprint of a payload's schema.

A schema is a JSON description of a type. It contains only what affects the stored payload, so equivalent
annotations, such as `Optional[int]` and `int | None`, have the same fingerprint.
"""

from __future__ import annotations

import hashlib
import json
from typing import TypeAlias

Schema: TypeAlias = "str | int | list[Schema] | dict[str, Schema]"

# This format version is part of every fingerprint. Change it only when a type's stored form changes, so that older
# payloads get a different fingerprint.
_FORMAT = b"rowlock-wire-1\n"


ABSENT = "may be absent"
"""Marks a field that a payload may lack: a parameter with a default, or an optional key of a TypedDict."""
DEFAULT = "has a default"
"""Marks a field that is always written, but isn't needed for reading. It is never part of a stored schema."""


def canonical(schema: Schema) -> str:
    """Serialize a schema as canonical JSON, which is independent of field order and Python version."""
    return json.dumps(schema, sort_keys=True, separators=(",", ":"), ensure_ascii=True, allow_nan=False)


def fingerprint(text: str) -> str:
    """Return the SHA-256 of a canonical schema as 64 hexadecimal digits."""
    return hashlib.sha256(_FORMAT + text.encode()).hexdigest()
