"""Time for an event loop that never waits."""

import selectors
from typing import Any


class SimulatedTime(selectors.SelectSelector):
    """A selector that moves a clock instead of waiting."""

    now = 0.0

    def select(self, timeout: float | None = None) -> list[Any]:
        self.now += timeout or 0.0
        return []
