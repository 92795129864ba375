"""Look at a user's modules without evaluating the lazy objects in them, which may run a query or an import."""

import ast
import importlib
import inspect
import re
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from types import LazyImportType, ModuleType
from typing import Any, TypeGuard

from rowlock.model.messages.log import log


def has_type[T](value: object, cls: type[T]) -> TypeGuard[T]:
    """Like `isinstance`, which would ask a lazy object for the class of its value."""
    return issubclass(type(value), cls)


def globals_of(module: ModuleType) -> dict[str, Any]:
    """Like `vars`, which would execute a lazily imported module. So would reading any of its attributes."""
    return object.__getattribute__(module, "__dict__")


def peek(value: object) -> object:
    """Return what a `lazy import` stands for if that is loaded, or else None. Other values stay as they are."""
    if type(value) is not LazyImportType:
        return value
    path = repr(value).split("'")[1]  # it has no attribute for that
    parent, _, name = path.rpartition(".")
    module = sys.modules.get(parent)
    return globals_of(module).get(name) if has_type(module, ModuleType) else sys.modules.get(path)


def declared_in(module: ModuleType) -> list[object]:
    """Return a module's values, for a search for groups or tasks.

    This loads each `lazy import` that the module only passes on, or enqueues. One that it works with stays lazy.
    """
    names = globals_of(module)
    lazy_names = {name for name, value in list(names.items()) if type(value) is LazyImportType}
    if lazy_names and str(file := names.get("__file__")).endswith(".py") and Path(str(file)).is_file():
        tree = ast.parse(Path(str(file)).read_bytes())
        used = {node.id for node in ast.walk(tree) if isinstance(node, ast.Name)}
        lazy_names -= used - set(re.findall(r"(\w+)[\w.]*\.(?:a?enqueue|using)\b", ast.unparse(tree)))
    for name in sorted(lazy_names):
        try:
            getattr(module, name)
        except Exception as error:  # noqa: BLE001 - the program may never need it, and would run without this search
            message = "The lazy import of %r in %s raised %r, so workers won't know any jobs or tasks that it has."
            log.warning(message, name, module.__name__, error)
    return list(names.values())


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
