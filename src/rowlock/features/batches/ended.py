"""The summary that a batch's callback gets."""

from dataclasses import dataclass
from typing import Self, override

from rowlock.model.payload.parameters import LateArgument


@dataclass(frozen=True)
class BatchEnded(LateArgument):
    """The argument of a batch's callback: the number of jobs in each final state.

    `purged` counts dead or blocked jobs that were deleted.
    """

    id: int
    """The batch's id."""
    succeeded: int
    """The number of its jobs that have succeeded."""
    dead: int
    """The number of its jobs that are dead."""
    cancelled: int
    """The number of its jobs that were cancelled."""
    purged: int

    @classmethod
    @override
    def _placeholder(cls) -> Self:
        return cls(0, 0, 0, 0, 0)

    @classmethod
    @override
    def _hint(cls) -> str:
        return "it is filled in when a batch ends, so use the job only in app.batch(then=…)"
