"""What can explain a lost lease, a repeated run or a late reaction. Standard library only."""

import math
from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from itertools import pairwise
from types import SimpleNamespace as Row
from typing import NamedTuple

RECOVERY = 15.0
"""For how many seconds after its end a fault can have effects, such as a backoff or a statement that arrives late."""
JITTER = 0.1
"""A beat that is late by less than this is no stall, and neither is a shorter wait for a CPU between two beats."""
STALL = 2.0
"""The seconds of stalls that can cost a lease. One of 3 s is renewed after a third of its length."""
SHORT_STALL = 0.5
"""The seconds of stalls that count for a rule which leaves a worker less time than a lease does."""
ABANDONED = "session-abandoned"
HOLD_LOCKS = {"worker-sigstop", "network-partition", "network-delay", ABANDONED}
"""The faults of one client that also concern the others, because its open transactions keep their locks."""
ABANDONED_FOR = 30.0
"""How long an abandoned session may keep its locks: the timeout of transactional handlers, and the server's margin."""
ALL_CLIENTS = "all clients"
"""The `detail` of a network fault that isn't limited to one client."""
LOST_CLAIM = "claim-reply-lost"
BRIEF = {LOST_CLAIM, "reply-lost", "commit-reply-lost", "connection-reset", "statement-cut"}
"""The faults that only break connections. The worker can connect again at once."""
MAX_STALLED = 1 / 3
"""The share of the time without faults that stalls may excuse in a run that proves something about timing."""
MIN_JUDGED = 15
"""The seconds without any excuse that such a run needs, of all workers together."""


class Excused(NamedTuple):
    """For how many seconds a lost lease would have been excused by a fault, only by a stall, or by nothing."""

    by_faults: int
    by_stalls: int
    judged: int

    @property
    def stalled_share(self) -> float:
        return self.by_stalls / max(1, self.by_stalls + self.judged)

    @property
    def is_inconclusive(self) -> bool:
        return self.stalled_share > MAX_STALLED or self.judged < MIN_JUDGED

    def lines(self) -> list[str]:
        shares = (
            "Timing isn't judged during faults, except for rescues. "
            f"Faults excused {self.by_faults / max(1, sum(self)):.0%} of the workers' time, "
            f"and stalls {self.stalled_share:.0%} of the rest. That left {self.judged:,} s to judge."
        )
        verdict = "INCONCLUSIVE: the run had to excuse too much, so it proves nothing about timing."
        return [shares, verdict] if self.is_inconclusive else [shares]


class Causes:
    """The faults of a run, and the stalls that the probe has measured. All times are those of the log."""

    def __init__(self, events: dict[str, list[Row]], beat: float) -> None:
        self._faults = [each for each in (*events["fault"], *events["missed"]) if each.kind != "clock-skew"]
        self._faults = [
            Row(**vars(each) | {"at": each.at + ABANDONED_FOR}) if each.kind == ABANDONED else each
            for each in self._faults
        ]
        self._injected = [each for each in self._faults if each.event == "fault"]
        self._hosts = {each.worker: each.host for each in events["beat"]}
        self._beat = beat
        self._beats: dict[int, list[float]] = defaultdict(list)
        for each in events["beat"]:
            self._beats[each.worker].append(each.at)
        self._cpu_waits = {(each.worker, each.at): each.cpu_wait for each in events["beat"]}
        self._sigterms = {each.worker: each.at for each in events["sigterm"]}

    def of(self, worker: int, start: float, end: float, stall: float = STALL) -> str | None:
        """Return what has disturbed the worker with this process id between these times, if anything has."""
        return self.fault_of(worker, start, end) or ("stall" if self._stalled(worker, start, end) >= stall else None)

    def fault_of(self, worker: int, start: float, end: float) -> str | None:
        """Like `of`, for what a slow machine can't explain."""
        for fault in self._faults:
            if fault.start <= end and start <= fault.at + RECOVERY and self._concerns(fault, self._hosts.get(worker)):
                return fault.kind
        return "shutdown" if self.was_shut_down(worker, end) else None

    def any_fault(self, start: float, end: float) -> bool:
        """Like `of_anybody`, for what a slow machine can't explain."""
        return any(fault.start <= end and start <= fault.at + RECOVERY for fault in self._faults)

    def was_shut_down(self, worker: int, at: float) -> bool:
        return self._sigterms.get(worker, math.inf) <= at

    def was_abandoned(self, worker: int, start: float, end: float) -> bool:
        """Return whether a session of this worker was abandoned between these times. It may lock the worker's jobs."""
        own = (each for each in self._injected if each.kind == ABANDONED and each.detail == self._hosts.get(worker))
        return any(fault.start <= end and start <= fault.at - ABANDONED_FOR for fault in own)

    def working_time(self, start: float, end: float, *workers: int) -> float:
        """Return for how many seconds none of these workers, or of all that were alive, stalled. After a fault it is 0.

        A time limit on this is still tested on a slow machine.
        """
        is_disturbed = (
            any(self.fault_of(each, start, end) for each in workers) if workers else self.any_fault(start, end)
        )
        alive = self._alive(start, end)
        stalled = max((self._stalled(worker, start, end) for worker in workers or alive), default=math.inf)
        return 0 if is_disturbed else max(0, end - start - stalled)

    def of_anybody(self, start: float, end: float, stall: float = STALL) -> bool:
        """Return whether anything has disturbed any worker between these times."""
        return self.any_fault(start, end) or any(
            self.of(worker, start, end, stall)
            for worker, beats in self._beats.items()
            if start <= beats[-1] + RECOVERY and beats[0] <= end
        )

    def could_reconnect(self, start: float, end: float, *workers: int) -> bool:
        """Return whether only brief faults disturbed these workers, or all that were alive, between these times."""
        lasting = [each for each in self._faults if each.kind not in BRIEF and each.start <= end and start <= each.at]
        return not any(
            self.was_shut_down(worker, end)
            or self._stalled(worker, start, end) >= STALL
            or any(self._concerns(fault, self._hosts.get(worker)) for fault in lasting)
            for worker in workers or self._alive(start, end)
        )

    def workers_on(self, host: str, at: float) -> list[int]:
        return [worker for worker in self._alive(at, at) if self._hosts[worker] == host]

    def excused(self, lease: float) -> Excused:
        """Ask for each second of each worker what would have excused a lease that it lost then."""
        span = 2 * lease  # from a lease before the claim to the lease's end, as in the rule `causes`
        found = Counter(
            self.of(worker, at - span, at)
            for worker, beats in self._beats.items()
            for at in range(int(beats[0] + span) + 1, int(beats[-1]))
        )
        return Excused(found.total() - found["stall"] - found[None], found["stall"], found[None])

    def was_working(self, worker: int, at: float) -> bool:
        """Return whether the worker was alive at this time, and not shutting down."""
        return any(beat > at for beat in self._beats.get(worker, [])[-1:]) and self._sigterms.get(worker, math.inf) > at

    def during_a_fault(self, start: float, end: float) -> bool:
        return any(fault.start <= end and start <= fault.at for fault in self._injected)

    def hit_the_database(self, start: float, end: float) -> bool:
        faults = (each for each in self._faults if each.component == "database")
        return any(fault.start <= end and start <= fault.at for fault in faults)

    def _alive(self, start: float, end: float) -> list[int]:
        return [worker for worker, beats in self._beats.items() if beats[0] <= end and start <= beats[-1]]

    def _concerns(self, fault: Row, host: str | None) -> bool:
        if host is None or fault.kind in HOLD_LOCKS:
            return True
        if fault.component == "network":
            return fault.detail in (host, ALL_CLIENTS, None)
        return fault.component == host or not fault.component.startswith("worker-")

    def _stalled(self, worker: int, start: float, end: float) -> float:
        """Return for how many seconds the beats were overdue, or the worker waited for a CPU.

        Before its first beat and after its last, all are overdue.
        """
        beats = self._beats.get(worker, [])
        first, last = bisect_left(beats, start), bisect_right(beats, end)
        around = [beats[first - 1] if first else -math.inf, *beats[first:last], *(beats[last : last + 1] or [math.inf])]
        cpu_waits = [self._cpu_waits.get((worker, at), 0) for at in around]
        delays = (
            max(after - before - self._beat, waited_after - waited_before)
            for (before, waited_before), (after, waited_after) in pairwise(zip(around, cpu_waits, strict=True))
        )
        return sum(delay for delay in delays if delay > JITTER)
