"""Keep the workload from saturating the machine. Otherwise stalls would excuse the whole time without faults."""

import threading
import time
from collections import deque
from pathlib import Path

TICK = 0.05
"""The seconds between two turns on an idle machine."""
WINDOW = 5
"""Over how many ticks the idle share is measured."""
MIN_IDLE = 0.3
"""The share of the CPUs' time that must have been idle."""
LONGEST_PAUSE = 1.0
"""The seconds after which the next turn comes anyway, because other programs may keep the machine busy."""


def cpu_times() -> tuple[int, int]:
    """Return Linux's counters of idle time and of all time. See proc_stat(5)."""
    counters = [int(each) for each in Path("/proc/stat").read_text().split(maxsplit=9)[1:9]]
    return counters[3] + counters[4], sum(counters)


class Pace:
    """Gives the threads of the workload turns, one at a time, while the CPUs have time to spare."""

    def __init__(self) -> None:
        self._turn = threading.Condition()
        self._has_ended = False

    def wait(self) -> None:
        """Wait for a turn to send new work."""
        with self._turn:
            if not self._has_ended:
                self._turn.wait()

    def run(self) -> None:
        """Give turns until `end` is called."""
        samples, last_turn = deque([cpu_times()], WINDOW + 1), time.monotonic()
        while not self._has_ended:
            time.sleep(TICK)
            samples.append(cpu_times())
            idle, total = (after - before for before, after in zip(samples[0], samples[-1], strict=True))
            if idle >= MIN_IDLE * total or time.monotonic() - last_turn >= LONGEST_PAUSE:
                last_turn = time.monotonic()
                with self._turn:
                    self._turn.notify()

    def end(self) -> None:
        """Let all threads go on at their own rates."""
        with self._turn:
            self._has_ended = True
            self._turn.notify_all()
