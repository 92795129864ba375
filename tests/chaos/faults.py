"""Decides when each fault happens."""

import threading
import time
from collections.abc import Callable, Collection, Mapping
from contextlib import AbstractContextManager, nullcontext
from random import Random
from typing import Any

from chaos.effects import EffectsLog

Fault = Callable[[Random], str | None]
"""Injects a fault and repairs it. Returns a description for the report, or None if the fault didn't trigger."""


class Injector:
    """A sequence of faults on one component. All injectors run at the same time, so their faults overlap.

    `pause` is the mean number of seconds between two faults. `guard` is entered around each fault.
    """

    def __init__(
        self,
        name: str,
        faults: Mapping[str, Fault],
        pause: float,
        guard: Callable[[], AbstractContextManager[Any]] = nullcontext,
    ) -> None:
        self.name, self.faults, self._pause, self._guard = name, faults, pause, guard
        self.count = 0
        self.ended: dict[str, float] = {}
        """When the last fault of each kind ended, also if it didn't trigger."""

    def kinds(self, only: Collection[str]) -> list[str]:
        return [kind for kind in self.faults if not only or kind in only]

    def run(
        self, seed: int, only: Collection[str], log: EffectsLog, stop: threading.Event, is_due: Callable[[], bool]
    ) -> None:
        """Inject faults until `stop` is set. Each kind happens once before any is repeated.

        A pause is repeated until `is_due` returns true.
        """
        random, kinds = Random(f"{seed} {self.name}"), self.kinds(only)
        while kinds:
            for kind in random.sample(kinds, len(kinds)):
                pause = self._pause * random.uniform(0.3, 1.7)
                while not stop.wait(pause) and not is_due():
                    pass
                if stop.is_set():
                    return
                with self._guard():
                    if stop.is_set():
                        return
                    start = time.monotonic()
                    detail = self.faults[kind](Random(random.random()))
                self.count += detail is not None
                # A fault that didn't trigger can still have disturbed something, so the checker gets it, too.
                event = "missed" if detail is None else "fault"
                log.write(event, kind=kind, component=self.name, start=start, detail=detail)
                self.ended[kind] = time.monotonic()
