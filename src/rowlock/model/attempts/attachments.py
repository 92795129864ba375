"""Data that an attempt stores beside its job, on behalf of a feature."""

from typing import Any, NamedTuple


class Attachment(NamedTuple):
    """A value that the core passes to a feature's `save` hook, but only while the attempt still owns its job."""

    feature: str
    """The feature's name."""
    value: Any
    """The data, which only the feature reads. It must be picklable, because a handler can run in another process."""
    size: int = 0
    """The bytes of `value`, if it can be large."""
