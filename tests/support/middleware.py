"""Middleware that calls a function before or after each handler."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

from rowlock import Context


def before(function: Callable[[Context], object]) -> Any:
    return lambda ctx: nullcontext(function(ctx))


def after(function: Callable[[Context], object]) -> Any:
    @contextmanager
    def middleware(ctx: Context) -> Iterator[None]:
        try:
            yield
        finally:
            function(ctx)

    return middleware
