"""Split a sequence into parts, for statements that take a limited number of values."""

from collections.abc import Iterator, Sequence


def batched[T](items: Sequence[T], size: int) -> Iterator[Sequence[T]]:
    """Yield consecutive slices of at most `size` items. Unlike `itertools.batched`, a list yields lists."""
    return (items[first : first + size] for first in range(0, len(items), size))
