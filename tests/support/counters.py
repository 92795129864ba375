"""Made-up counters for the attempt history."""

from collections import Counter
from collections.abc import Sequence

from rowlock.model.helpers.percentiles import BINS, bin_of
from rowlock.store.history import Counters


def bins_of(seconds: Sequence[float]) -> tuple[int, ...]:
    counts = Counter(map(bin_of, seconds))
    return tuple(counts[n] for n in range(BINS))


def timed(runs: Sequence[float], waits: Sequence[float], *, succeeded: int = 0, failed: int = 0) -> Counters:
    """Return the counters of attempts with these run times and waiting times, in seconds."""
    sums = (len(runs), round(sum(runs) * 1e6), len(waits), round(sum(waits) * 1e3))
    return Counters(succeeded, failed, *sums, bins_of(runs), bins_of(waits))
