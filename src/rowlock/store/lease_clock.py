"""The monotonic clock for leases and deadlines. Like the database's clock, it advances during system suspend."""

import time
from functools import partial

# `time.monotonic` stops during system suspend on Linux and macOS.
_ID: int | None = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None))

monotonic = time.monotonic if _ID is None else partial(time.clock_gettime, _ID)
"""Return monotonic seconds. Don't compare the result with values of another clock."""
