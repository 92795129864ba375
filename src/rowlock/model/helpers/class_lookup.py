"""Find a class by a name from the database, without running any code."""

import inspect
import sys
from collections.abc import Iterable
from typing import Any


def imported_class(module: str, names: Iterable[str]) -> type | None:
    """Return the class that these attributes lead to. Return None if there is none, or the module isn't imported."""
    value: Any = sys.modules.get(module)
    for name in names:
        value = inspect.getattr_static(value, name, None)  # a module's `__getattr__` may import
    kind: Any = type(value)  # pyright: ignore[reportUnknownVariableType]  # it can be any object
    return value if issubclass(kind, type) else None  # `isinstance` would evaluate a lazy object
