"""Where a handler is when it writes outside of a step."""

from dataclasses import dataclass

from rowlock.features.steps.attempt.exits import Check, Exit
from rowlock.features.steps.attempt.journal import Journal
from rowlock.features.steps.attempt.order import Order
from rowlock.features.steps.attempt.turns import Turns
from rowlock.features.steps.rows import Checkpoint


@dataclass
class Position:
    """The part of an attempt's steps that `writes.py` needs."""

    _exit: Exit
    _journal: Journal
    _order: Order
    _turns: Turns

    @property
    def is_leaving(self) -> bool:
        """Whether the attempt is ending. A write then comes from a `finally` block, and belongs to each wait."""
        return self._exit.reason is not None or self._turns.has_ended

    def is_behind(self) -> bool:
        """Return whether an earlier attempt has got further than this one is."""
        if not self._journal.is_loaded:
            self._journal.load()
        return self._order.is_behind

    def next_step(self) -> Checkpoint:
        """Return the saved step that a handler which is behind should come to next."""
        steps = [it for it in self._journal.all if it.number > 0]
        reached = max([0, *(it.number for it in steps if it.key in self._order.visited)])
        # A deploy may have removed older ones, but a parallel one can be older, too.
        unvisited = (it for it in steps if it.key not in self._order.visited)
        return min(unvisited, key=lambda it: (it.number < reached, it.number))

    def stop(self, why: str) -> None:
        """End the attempt with a `StepError`, unless a forced replay has turned the checks off."""
        self._exit.refuse_unless_forced(why, Check.WRITES)
