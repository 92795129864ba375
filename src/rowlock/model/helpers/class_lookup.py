"""Find a class by a name from the database. That name must not choose code to run."""

import importlib
import inspect
import sys
from collections.abc import Iterable
from contextlib import suppress
from typing import Any


def imported_class(module: str, names: Iterable[str]) -> type | None:
    """Return the class that these attributes lead to. Return None if there is none, or the module isn't imported."""
    value: Any = sys.modules.get(module)
    for name in names:
        value = inspect.getattr_static(value, name, None)  # a module's `__getattr__` may import
    kind: Any = type(value)  # pyright: ignore[reportUnknownVariableType]  # it can be any object
    return value if issubclass(kind, type) else None  # `isinstance` would evaluate a lazy object


def load_lazy_imports(module: str) -> None:
    """Load the program's lazy imports from this module's top-level package, until one has imported the module."""
    package = module.partition(".")[0]
    tried: set[str] = set()
    while module not in sys.modules:
        declared = {*sys.lazy_modules, *sys.modules}  # another thread may still be importing one of the latter
        if not (names := {name for name in declared - tried if name.partition(".")[0] == package}):
            return
        tried |= names
        for name in sorted(names, key=lambda name: (not f"{module}.".startswith(f"{name}."), name)):  # parents first
            with suppress(Exception):  # `lazy from billing import create` also declares "billing.create"
                importlib.import_module(name)
            if module in sys.modules:
                return
