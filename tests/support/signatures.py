"""Functions whose one parameter has a type that a test chooses."""

from collections.abc import Callable
from typing import Any


def taking(tp: Any, body: Callable[[Any], Any] = lambda _: None) -> Callable[[Any], Any]:
    """Return a function with the parameter `input` of this type, for `signature=` or `accepts=`. It calls `body`."""

    def function(input: Any) -> Any:
        return body(input)

    function.__annotations__ = {"input": tp}
    return function
