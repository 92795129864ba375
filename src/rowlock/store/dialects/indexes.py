"""The SQL with which a dialect makes a query use the indexes of the job table."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple


@dataclass(frozen=True, slots=True)
class IndexHints:
    """Index hints for searches of the job table by state, id or key, and whether it has partial indexes."""

    by_state: Mapping[str, str] = field(default_factory=dict[str, str])
    by_id: str = ""
    by_key: str = ""
    partial: bool = True
    """Whether the database supports partial indexes."""
    repeats: bool = False
    """Whether a query must repeat a partial index's WHERE clause to use the index.

    On other databases, repeating the clause skews the planner's row estimates.
    """


class OrderedIndex(NamedTuple):
    """The SQL with which a query reads the index `rowlock_job_ordered`."""

    lock: str
    """The index's first column, which has the lock's name."""
    condition: str
    """The condition for the jobs that are in the index."""
    same_lock: str
    """The condition that the job `o` has the lock of the job `t`."""
