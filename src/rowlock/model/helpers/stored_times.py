"""Times in the structs that are stored as JSON. They also work while freezegun replaces `datetime` with a subclass."""

from datetime import datetime
from typing import Annotated, Any

import msgspec

StoredTime = Annotated[datetime, "UTC"]
"""The annotation for such a time. msgspec resolves annotations late, when the name `datetime` may be replaced.

A module that is loaded on first use can meet the same name. So this one is loaded with every job's declaration.
"""
AwareTime = Annotated[datetime, msgspec.Meta(tz=True)]
"""The same, for a time that must have a zone."""


def to_builtins(value: msgspec.Struct) -> Any:
    """Return a struct as JSON values. msgspec alone refuses a subclass of `datetime`."""
    return msgspec.to_builtins(value, enc_hook=datetime.isoformat)
