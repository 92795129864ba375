"""The decorators that `jobs.subscribe(…)` returns, typed by the handlers that they accept."""

from collections.abc import Callable, Coroutine, Sequence
from types import FrameType
from typing import Any

from rowlock.features.queue_tables.model.subscription import Subscription
from rowlock.model.attempts.context import Context
from rowlock.model.attempts.outcomes import Outcome
from rowlock.model.helpers.source_location import caller_frame

type _One = Outcome | None
type _Each = _One | Sequence[_One]
type _Answer = _One | Coroutine[Any, Any, _One]
type _Answers = _Each | Coroutine[Any, Any, _Each]
type _OfOneRow = (
    Callable[[], _Answer]
    | Callable[[Any], _Answer]
    | Callable[[Any, Context], _Answer]
    | Callable[[Context, Any], _Answer]
)
type _OfManyRows = (
    Callable[[], _Answers]
    | Callable[[Context], _Answers]
    | Callable[[list[Any]], _Answers]
    | Callable[[list[Any], Context], _Answers]
    | Callable[[Context, list[Any]], _Answers]
)
type Subscribe = Callable[[FrameType, Callable[..., Any]], Subscription[Any]]


class Subscriber:
    """The decorator of a handler that takes one row."""

    def __init__(self, subscribe: Subscribe) -> None:
        self._subscribe = subscribe

    def __call__[H: _OfOneRow](self, handler: H, /) -> Subscription[H]:
        """Subscribe `handler`."""
        return self._subscribe(caller_frame(), handler)


class BatchSubscriber:
    """The decorator of a handler that takes a list of rows."""

    def __init__(self, subscribe: Subscribe) -> None:
        self._subscribe = subscribe

    def __call__[H: _OfManyRows](self, handler: H, /) -> Subscription[H]:
        """Subscribe `handler`."""
        return self._subscribe(caller_frame(), handler)
