"""Shared memory through which the sidecar and Celery's main process watch each other.

A pipe wouldn't do. It blocks its sender when the other process hangs, and its messages are stale after a pause.
"""

import mmap


class Heartbeats:
    """Values that both processes see, if this is created before the fork. Times are from `time.monotonic`."""

    def __init__(self, slots: int) -> None:
        values = memoryview(mmap.mmap(-1, 8 * (1 + 3 * slots))).cast("d")
        self.main = values[:1]
        """One value: when the main process last ran its loop. It is infinite while a task of the pool `solo` runs."""
        self.lease_end = values[1 : 1 + slots]
        """For each slot, when its task must stop. The sidecar writes it."""
        self.received = values[1 + slots : 1 + 2 * slots]
        """For each slot, 1 if the main process has received its task."""
        self.outage_end = values[1 + 2 * slots :]
        """For each slot, the last time of an outage that its task may outlast. The sidecar writes it."""
