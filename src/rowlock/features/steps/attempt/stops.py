"""Find the steps whose functions may have swallowed a `Stopped`. Their results are incomplete, and aren't saved.

Discarding every step that ends after a stop would be simpler, but a deploy would then repeat finished parallel steps.
"""

from contextvars import ContextVar
from typing import cast

running_step: ContextVar[str | None] = ContextVar("rowlock_running_step", default=None)
"""The name of the step whose function is running. The tasks that it starts inherit this."""


class Stops:
    """The `Stopped` of one attempt that haven't come out of a step or of the handler. Thread-safe."""

    def __init__(self) -> None:
        self._steps: dict[BaseException, str | None] = {}
        """The step in which each was raised. None can mean any step, because a plain thread inherits no context."""

    def add(self, stop: BaseException) -> None:
        """Note a `Stopped` that the caller is about to raise."""
        self._steps[stop] = running_step.get()

    def remove(self, error: BaseException) -> None:
        """Forget the stops in an error, because nobody has swallowed them."""
        if isinstance(error, BaseExceptionGroup):
            for member in cast("BaseExceptionGroup[BaseException]", error).exceptions:
                self.remove(member)
        else:
            self._steps.pop(error, None)

    def may_be_swallowed_by(self, name: str) -> bool:
        """Return whether this step's function may have caught a stop."""
        return not {name, None}.isdisjoint(self._steps.copy().values())
