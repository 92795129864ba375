"""The annotations of a class, with names looked up and type variables replaced by their types."""

import sys
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Generic, NoExtraItems, Protocol, TypeVar, TypeVarTuple, cast, get_args, get_origin

from rowlock.errors import DeclarationError
from rowlock.model.helpers.introspection import annotations_of, evaluate_field, with_one_field


@dataclass(frozen=True, slots=True)
class FieldPath:
    """The path to a field in a declaration, for error messages."""

    where: str
    path: str
    depth: int = 0

    def under(self, part: str) -> FieldPath:
        """Return the path of a nested field or item."""
        return FieldPath(self.where, self.path + part, self.depth + 1)

    def error(self, rule: str) -> DeclarationError:
        """Return an error whose message begins with this path."""
        return DeclarationError(f"{self.where}: {self.path}: {rule}")

    def undefined(self, error: NameError) -> DeclarationError:
        """Return the error for a name that an annotation at this path lacks."""
        return self.error(
            f"the annotation {error.name!r} can't be resolved. Define or import it at module level and outside of "
            "TYPE_CHECKING, or declare the job in the function that defines it."
        )


def field_hints(tp: Any, fields: Iterable[str], place: FieldPath, localns: Mapping[str, Any] | None) -> dict[str, Any]:
    """Return the types of these fields of a class, or of a parameterized generic like `Box[int]`.

    A field without an annotation has None. Raises `DeclarationError` if a name can't be found.
    """
    cls = cast("type", get_origin(tp) or tp)
    names = _names(cls, localns)
    try:
        hints = {name: evaluate_field(cls, name, names) for name in fields}
    except NameError as exc:
        raise place.undefined(exc) from exc
    except DeclarationError as exc:  # from an Id[…] that is evaluated here
        raise place.error(str(exc)) from exc
    except Exception as exc:
        raise place.error(f"its annotations can't be evaluated ({type(exc).__name__}: {exc}). Correct them.") from exc
    bindings: dict[type, dict[Any, Any]] = {}
    _bind(tp, bindings)
    if not any(bindings.values()):
        return hints
    return {name: _substitute(hint, _binding_of(name, cls, bindings)) for name, hint in hints.items()}


def extra_items_hint(tp: Any, place: FieldPath, localns: Mapping[str, Any] | None) -> Any:
    """Return a TypedDict's `extra_items`, which Python neither evaluates nor inherits, or None if it has none."""
    bindings: dict[type, dict[Any, Any]] = {}
    _bind(tp, bindings)
    for base, binding in bindings.items():
        if getattr(base, "__closed__", False):
            break
        if (written := getattr(base, "__extra_items__", NoExtraItems)) is not NoExtraItems:
            holder = with_one_field(base, "item", written)
            return _substitute(field_hints(holder, ["item"], place, _names(base, localns))["item"], binding)
    return None


def alias_value(tp: Any) -> Any:
    """Return the type behind `type X = …`, with the arguments of `X[…]` or their defaults in it."""
    alias = get_origin(tp) or tp
    return _substitute(alias.__value__, _binding(alias.__type_params__, get_args(tp)))


def _binding(parameters: Sequence[Any], arguments: Sequence[Any]) -> dict[Any, Any]:
    """Return the arguments of each type variable. Only a `*Ts` can have more or less than one."""
    binding: dict[Any, Any] = {}
    for index, parameter in enumerate(parameters):
        if arguments:
            count = len(arguments) - len(parameters[index + 1 :]) if isinstance(parameter, TypeVarTuple) else 1
            binding[parameter] = arguments[:count]
            arguments = arguments[count:]
        elif parameter.has_default():
            binding[parameter] = [_substitute(parameter.__default__, binding)]
    return binding


def _names(cls: type, localns: Mapping[str, Any] | None) -> dict[str, Any]:
    """Return the names that annotations may use besides their module's globals. The inner scope wins."""
    module = vars(sys.modules[cls.__module__]) if cls.__module__ in sys.modules else {}
    names = {name: value for name, value in vars(cls).items() if name not in module}
    if cls.__name__ not in module:  # a local class may refer to itself
        names[cls.__name__] = cls
    names.update({p.__name__: p for p in getattr(cls, "__type_params__", ())})
    names.update(localns or {})
    return names


def _bind(tp: Any, bindings: dict[type, dict[Any, Any]]) -> None:
    """Collect the type arguments that `tp` gives to the type variables of its class and bases."""
    cls: Any = get_origin(tp) or tp
    if not isinstance(cls, type) or cls in bindings:
        return
    bindings[cls] = _binding(getattr(cls, "__parameters__", ()), get_args(tp))
    for base in vars(cls).get("__orig_bases__", cls.__bases__):
        if get_origin(base) not in (Generic, Protocol):  # Generic and Protocol only declare type variables
            _bind(_substitute(base, bindings[cls]), bindings)


def _binding_of(name: str, cls: type, bindings: dict[type, dict[Any, Any]]) -> dict[Any, Any]:
    """Return the type arguments of the class that declares the field.

    Two classes may bind the same type variable differently.
    """
    if issubclass(cls, dict):  # a TypedDict has no bases in its MRO, and its annotations repeat the inherited ones
        declaring = [base for base in bindings if name in annotations_of(base)][-1:]
    else:
        declaring = [base for base in cls.__mro__ if name in annotations_of(base)][:1]
    return bindings.get(declaring[0], {}) if declaring else {}


def _substitute(tp: Any, binding: Mapping[Any, Any]) -> Any:
    """Substitute the type variables in an annotation. Unbound variables stay unchanged."""
    if isinstance(tp, TypeVar):
        return binding[tp][0] if tp in binding else tp
    parameters: tuple[Any, ...] = getattr(tp, "__parameters__", ())
    if get_origin(tp) is None:  # a class or an alias has its own variables, but pydantic's `Page[T]` is a class, too
        parameters = getattr(tp, "__pydantic_generic_metadata__", {}).get("parameters", ())
    if not binding or not parameters:
        return tp
    return tp[tuple(each for parameter in parameters for each in binding.get(parameter, [parameter]))]
