"""Look at a user's modules without evaluating the lazy objects in them, which may run a query or an import."""

from types import ModuleType
from typing import Any, TypeGuard


def has_type[T](value: object, cls: type[T]) -> TypeGuard[T]:
    """Like `isinstance`, which would ask a lazy object for the class of its value."""
    return issubclass(type(value), cls)


def globals_of(module: ModuleType) -> dict[str, Any]:
    """Like `vars`, which would execute a lazily imported module. So would reading any of its attributes."""
    return object.__getattribute__(module, "__dict__")
