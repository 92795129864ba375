"""The heartbeats of the background loops, for `app.health()`."""

import time
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Literal, TypedDict

from rowlock.worker.monitoring.error_log import describe_error

GRACE_S = 10.0
"""A loop whose heartbeat is overdue by this much is unhealthy, even if its task is alive."""
STUCK_S = 300.0
"""A loop that has neither worked nor failed for this long after it was due is stuck, and only a restart helps."""
IDLE_HEARTBEAT_S = 5.0
"""The heartbeat interval of an idle loop."""

type HealthStatus = Literal["starting", "ok", "failing", "draining", "stopped"]


class LoopReport(TypedDict):
    """One background loop. Times are ISO strings in UTC."""

    beat: str | None
    """The time of the loop's last successful iteration."""
    error: str | None
    """The loop's last failure, in one sentence without secrets. None if the loop never failed."""
    error_at: str | None
    """The time of the loop's last failure."""
    failures: int
    """The number of failures since startup."""
    working: bool
    """Whether the loop's last iteration succeeded and the next iteration isn't overdue."""
    stuck: bool
    """Whether an iteration is overdue by five minutes, and hasn't failed either. Or the worker's host hangs."""


class CountersReport(TypedDict):
    """Counter totals over all queues and jobs. `app.metrics()` has the counts per queue and job."""

    claimed: int
    lost: int
    settled: Mapping[str, int]


class HealthReport(TypedDict):
    """The result of `app.health()`."""

    status: HealthStatus
    """One of starting, ok, failing, draining and stopped."""
    loops: dict[str, LoopReport]
    """The worker's background loops, by name."""
    counters: CountersReport
    """The totals `claimed` and `lost`, and `settled` by outcome."""


class LoopHeartbeat:
    """One loop's heartbeat. The loop writes it, and any thread can read it."""

    def __init__(self, name: str, within: float = IDLE_HEARTBEAT_S) -> None:
        """`within` is the default time until the next heartbeat, in seconds. It may be infinite."""
        self.name = name
        self.within = within
        self.at: float | None = None
        self.error: str | None = None
        self.error_at: float | None = None
        self.failing = False
        self.hangs = False
        """Whether the loop is known to be stuck."""
        self.failures = 0
        # The first heartbeat can be late, too: the loop may hang in its first statement.
        self.late_after = time.monotonic() + within + GRACE_S

    def ok(self, within: float | None = None) -> None:
        """Record a successful iteration. The next heartbeat is due in `within` seconds."""
        self.at = time.time()
        self.failing = False
        self.late_after = time.monotonic() + (self.within if within is None else within) + GRACE_S

    def failed(self, error: BaseException | str) -> None:
        """Record a failed iteration. If `error` is a string, it must not contain secrets."""
        self.failures += 1
        self.failing = True
        self.late_after = max(self.late_after, time.monotonic() + GRACE_S)
        self.error_at = time.time()
        self.error = error if isinstance(error, str) else describe_error(error, location=False)

    def note_wait(self) -> None:
        """Record that the loop is waiting for another loop. It can become overdue that way, but not stuck."""
        self.late_after = max(self.late_after, time.monotonic())

    def end(self) -> None:
        """Expect no more heartbeats. A shutdown ends some loops long before the others."""
        self.late_after = float("inf")

    def report(self) -> LoopReport:
        """Return this loop's entry for `app.health()`."""
        return {
            "beat": _iso(self.at),
            "error": self.error,
            "error_at": _iso(self.error_at),
            "failures": self.failures,
            "working": not self.failing and time.monotonic() <= self.late_after,
            "stuck": self.hangs or time.monotonic() > self.late_after + STUCK_S,
        }


class Health:
    """The status of one worker, and the heartbeats of its loops."""

    def __init__(self) -> None:
        self.beats: dict[str, LoopHeartbeat] = {}
        self._optional: set[str] = set()
        self.status: HealthStatus = "starting"

    def beat(self, name: str, within: float = IDLE_HEARTBEAT_S, *, optional: bool = False) -> LoopHeartbeat:
        """Return the heartbeat of the loop `name`, creating it on first use.

        An `optional` loop is reported, but doesn't make the worker unhealthy.
        """
        if optional:
            self._optional.add(name)
        heartbeat = self.beats.get(name)
        return heartbeat if heartbeat is not None else self.beats.setdefault(name, LoopHeartbeat(name, within))

    def loops(self) -> tuple[HealthStatus, dict[str, LoopReport]]:
        """Return the status and each loop's report. The status is "failing" if a loop of a started worker fails."""
        loops = {beat.name: beat.report() for beat in tuple(self.beats.values())}
        for name in self._optional & loops.keys():  # a tenant's loops also wait for its migration, without a limit
            loops[name]["stuck"] = False
        failing = self.status == "ok" and not all(
            loop["working"] or name in self._optional for name, loop in loops.items()
        )
        return "failing" if failing else self.status, loops


def _iso(at: float | None) -> str | None:
    return None if at is None else datetime.fromtimestamp(at, UTC).isoformat()
