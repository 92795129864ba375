"""Look at a user's modules without evaluating the lazy objects in them, which may run a query or an import.

A class's name can come from the database, and must not choose code to run. So `load_lazy_imports` loads only
what the program itself has declared.
"""

import importlib
import inspect
import sys
from collections.abc import Iterable
from contextlib import suppress
from types import ModuleType
from typing import Any, TypeGuard


def has_type[T](value: object, cls: type[T]) -> TypeGuard[T]:
    """Like `isinstance`, which would ask a lazy object for the class of its value."""
    return issubclass(type(value), cls)


def globals_of(module: ModuleType) -> dict[str, Any]:
    """Like `vars`, which would execute a lazily imported module. So would reading any of its attributes."""
    return object.__getattribute__(module, "__dict__")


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
