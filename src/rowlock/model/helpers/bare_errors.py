"""Keep an exception without its tracebacks, which hold the local variables of every frame."""

from types import BuiltinFunctionType, GetSetDescriptorType, MemberDescriptorType
from typing import Any

_UNSET = sentinel("_UNSET")


def without_tracebacks(error: BaseException) -> BaseException:
    """Return the error with its class, arguments and attributes, but without tracebacks.

    The result is a copy, because others may still need the traceback. Only an error that can't be copied loses its own.
    """
    try:
        return _bare(error)
    except Exception:  # noqa: BLE001 - a class of a compiled extension, such as pydantic's, can raise anything
        return BaseException.with_traceback(error, None)


def _bare(value: Any) -> Any:
    if type(value) in (list, tuple):
        return type(value)(map(_bare, value))
    if not isinstance(value, BaseException):
        return value
    # Run no constructor of the user's, which often takes other arguments than it stores.
    classes: tuple[Any, ...] = type(value).__mro__
    create = next(each.__new__ for each in classes if isinstance(each.__new__, BuiltinFunctionType))
    original: Any = value
    members = (original.message, _bare(original.exceptions)) if isinstance(value, BaseExceptionGroup) else ()
    copy = create(classes[0], *members)
    copy.__dict__.update({name: _bare(each) for name, each in original.__dict__.items()})
    for name in _fields(classes):
        field = getattr(original, name, _UNSET)
        if field is not getattr(copy, name, _UNSET):  # an OSError prints a `filename2` that was set to None
            object.__setattr__(copy, name, _bare(field))
    return copy


def _fields(classes: tuple[type, ...]) -> list[str]:
    """Return the attributes that aren't in `__dict__`: `args`, slots, and built-in fields such as `errno`."""
    return [
        name
        for each in classes
        if each is not BaseExceptionGroup  # its fields are read-only
        for name, field in vars(each).items()
        if isinstance(field, MemberDescriptorType | GetSetDescriptorType) and not name.startswith("__")
    ]
