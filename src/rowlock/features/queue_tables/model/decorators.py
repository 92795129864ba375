"""The decorators that `jobs.subscribe(…)` returns, typed by the handlers that they accept."""

from collections.abc import Callable, Coroutine, Sequence
from types import FrameType
from typing import Any, TypeAlias, TypeVar

from rowlock.features.queue_tables.model.subscription import Subscription
from rowlock.model.attempts.context import Context
from rowlock.model.attempts.outcomes import Outcome
from rowlock.model.helpers.source_location import caller_frame

_One: TypeAlias = Outcome | None
_Each: TypeAlias = _One | Sequence[_One]
_Answer: TypeAlias = _One | Coroutine[Any, Any, _One]
_Answers: TypeAlias = _Each | Coroutine[Any, Any, _Each]
Handler = TypeVar(
    "Handler",
    bound=Callable[[], _Answer]
    | Callable[[Any], _Answer]
    | Callable[[Any, Context], _Answer]
    | Callable[[Context, Any], _Answer],
)
BatchHandler = TypeVar(
    "BatchHandler",
    bound=Callable[[], _Answers]
    | Callable[[Context], _Answers]
    | Callable[[list[Any]], _Answers]
    | Callable[[list[Any], Context], _Answers]
    | Callable[[Context, list[Any]], _Answers],
)
Subscribe: TypeAlias = Callable[[FrameType, Callable[..., Any]], Subscription[Any]]


class Subscriber:
    """The decorator of a handler that takes one row."""

    def __init__(self, subscribe: Subscribe) -> None:
        self._subscribe = subscribe

    def __call__(self, handler: Handler, /) -> Subscription[Handler]:
        """Subscribe `handler`."""
        return self._subscribe(caller_frame(), handler)


class BatchSubscriber:
    """The decorator of a handler that takes a list of rows."""

    def __init__(self, subscribe: Subscribe) -> None:
        self._subscribe = subscribe

    def __call__(self, handler: BatchHandler, /) -> Subscription[BatchHandler]:
        """Subscribe `handler`."""
        return self._subscribe(caller_frame(), handler)
