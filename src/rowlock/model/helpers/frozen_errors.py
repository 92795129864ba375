"""Let an immutable exception, such as a frozen dataclass, pass through a context manager.

`contextlib.contextmanager` assigns `__traceback__` of the exception that leaves its block. An immutable exception
refuses that, and the refusal then takes its place.
"""

from collections.abc import Callable
from functools import wraps
from typing import Any, cast


class FrozenErrorGuard:
    """A sync or async context manager around another one. It lets the block's own exception go on."""

    def __init__(self, manager: Any) -> None:
        self._manager = manager

    def __call__[F: Callable[..., Any]](self, function: F) -> F:
        """Decorate a function, as the manager does."""
        return self._manager(function)

    def __enter__(self) -> Any:
        return self._manager.__enter__()

    def __exit__(self, *raised: object) -> Any:
        try:
            return self._manager.__exit__(*raised)
        except Exception as error:
            if not _is_refusal(error, raised[1]):
                raise

    async def __aenter__(self) -> Any:
        return await self._manager.__aenter__()

    async def __aexit__(self, *raised: object) -> Any:
        try:
            return await self._manager.__aexit__(*raised)
        except Exception as error:
            if not _is_refusal(error, raised[1]):
                raise


def keeps_frozen_errors[F: Callable[..., Any]](function: F) -> F:
    """Decorate a function that returns a context manager for a user's block. Inner managers then need nothing."""

    @wraps(function)
    def wrapped(*args: Any, **kwargs: Any) -> FrozenErrorGuard:
        return FrozenErrorGuard(function(*args, **kwargs))

    return cast("F", wrapped)


def _is_refusal(error: Exception, original: object) -> bool:
    try:
        if isinstance(original, BaseException):
            original.__traceback__ = original.__traceback__
    except Exception as refusal:  # noqa: BLE001 - the class's own `__setattr__` may raise anything
        return (type(refusal), refusal.args) == (type(error), error.args)
    return False
