"""Source locations of declarations, for messages, default job names and resolving local annotations."""

import sys
from collections.abc import Mapping
from pathlib import PurePath
from types import FrameType, FunctionType
from typing import Any, NamedTuple


class Site(NamedTuple):
    """A source location."""

    module: str
    """The module's import name."""
    file: str
    line: int

    def __str__(self) -> str:
        return f"{self.file}:{self.line}"


def caller_frame() -> FrameType:
    """Return the stack frame of the caller's caller."""
    return sys._getframe(2)  # noqa: SLF001  # inspect.currentframe() may return None


def site_of(frame: FrameType) -> Site:
    """Return the source location that `frame` has reached."""
    return Site(import_name(frame.f_globals), frame.f_code.co_filename, frame.f_lineno)


def site_of_function(function: FunctionType) -> Site:
    """Return the place where `function` is written."""
    code = function.__code__
    return Site(import_name(function.__globals__), code.co_filename, code.co_firstlineno)


def local_names(frame: FrameType) -> dict[str, Any]:
    """Return the local names at a declaration. A module has none: its names are globals."""
    return {} if frame.f_locals is frame.f_globals else dict(frame.f_locals)


def import_name(module: Mapping[str, Any]) -> str:
    """Return the name under which other programs import a module, given its globals.

    Default job names include this name, so it must not depend on how the program was started. Python calls a module
    `__main__` if it was run by `python -m newsroom.main`, and `newsroom.main` in every process that imports it.
    """
    name: str = module.get("__name__") or "__main__"
    if name not in ("__main__", "__mp_main__"):
        return name
    spec = module.get("__spec__")
    if spec is not None and spec.name != name:
        return str(spec.name)
    file: str | None = module.get("__file__")
    return PurePath(file).stem if file else name
