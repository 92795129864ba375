"""The base class of an argument that a feature supplies after the call was prepared."""

from abc import ABC, abstractmethod
from typing import Self


class LateArgument(ABC):
    """An argument that callers leave out of `job.prepare(…)`. A feature adds it when it enqueues the call.

    The parameter is found by its annotation, like `Context`. Unlike `Context`, it is stored in the payload.
    """

    @classmethod
    @abstractmethod
    def _placeholder(cls) -> Self:
        """Return a new value to encode until the real one is known."""

    @classmethod
    @abstractmethod
    def _hint(cls) -> str:
        """Return the advice for a caller who enqueues the job without this argument."""
