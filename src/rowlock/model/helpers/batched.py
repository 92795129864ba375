"""Split a sequence into parts, for statements that take a limited number of values."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TypeVar

T = TypeVar("T")


def batched(items: Sequence[T], size: int) -> Iterator[Sequence[T]]:
    """Yield consecutive slices of at most `size` items. `itertools.batched` needs Python 3.12."""
    return (items[first : first + size] for first in range(0, len(items), size))
