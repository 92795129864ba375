"""Count durations in bins that double in width, and estimate percentiles from the counts.

Unlike percentiles, such counts can be added up over workers, jobs and periods.
"""

from collections.abc import Sequence
from datetime import timedelta

BINS = 28
"""Bin 0 is for less than 1 ms. Bin n is for 2**(n-1) ms up to 2**n ms. The last has everything from 18.6 hours."""


def bin_of(seconds: float) -> int:
    """Return the bin of a duration that isn't negative."""
    return min(int(seconds * 1000).bit_length(), BINS - 1)


def percentile(counts: Sequence[int], total_us: int, percent: int) -> timedelta | None:
    """Estimate a percentile of durations from their counts by bin and their sum. Return None if there are none.

    Below the last bin, the estimate is in the same bin as the true value, so it is off by less than a factor of two.
    """
    number = sum(counts)
    rank = number * percent / 100
    for n, count in enumerate(counts):
        if count and count == number:  # the mean is in this bin, too, and is exact for a single duration
            return timedelta(microseconds=total_us / number)
        if count and rank <= count:
            share = max(rank - 0.5, 0) / count
            return timedelta(milliseconds=2 ** (n - 1 + share) if n else share)
        rank -= count
    return None
