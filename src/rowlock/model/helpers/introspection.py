"""Read signatures and annotations. No other module does, and `make check` enforces that.

A name under `TYPE_CHECKING` needs no quotes, and the usual ways to read a signature raise
NameError for it. So reading has two steps here. The first leaves such a name as a forward reference. The second
evaluates one annotation, and is only for those that Rowlock needs.
"""

import ast
import inspect
from annotationlib import Format
from collections.abc import Callable, Mapping
from types import FunctionType, SimpleNamespace
from typing import Any, get_args, get_origin, get_type_hints

# --- reading --------------------------------------------------------------------------------------------------


def inspect_signature(function: Callable[..., Any], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Return a signature as `inspect.signature` does, also if an annotation has a name that isn't defined.

    Args:
        function: Any callable.
        follow_wrapped: Whether to look through decorators that use `functools.wraps`.

    Returns:
        The signature. Its annotations can be strings, or have forward references in them.

    Raises:
        TypeError: `function` isn't callable.
        ValueError: It has no signature, like some builtins.
    """
    return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF)


def annotations_of(owner: type | FunctionType) -> dict[str, Any]:
    """Return a function's or a class's own annotations, unresolved. Those of a TypedDict include the inherited ones."""
    return inspect.get_annotations(owner, format=Format.FORWARDREF)


# --- evaluating: NameError for an undefined name, and whatever else an annotation's code raises -----------------


def evaluate_annotation(function: FunctionType, name: str, annotation: Any, names: Mapping[str, Any]) -> Any:
    """Return one annotation of a function as a type. It may use `names` besides those of the function's module."""
    _require_defined(function, name)
    holder = SimpleNamespace(__annotations__={name: annotation})
    type_params = {each.__name__: each for each in function.__type_params__}
    hint = get_type_hints(holder, function.__globals__, {**names, **type_params}, include_extras=True)[name]
    _evaluate_aliases(hint, set())
    return hint


def evaluate_field(cls: type, name: str, names: Mapping[str, Any] | None = None, *, include_extras: bool = True) -> Any:
    """Return the type of one attribute of a class, or None if it has no annotation.

    The annotation may use `names` besides those of its module. Without `include_extras`, `Annotated` is stripped.
    """
    base = next((base for base in cls.__mro__ if name in annotations_of(base)), None)
    if base is None:
        return None
    _require_defined(base, name)
    # `get_type_hints` evaluates all annotations of a class, so it gets a class that has only this one.
    holder = with_one_field(base, name, annotations_of(base)[name])
    hint = get_type_hints(holder, localns=names, include_extras=include_extras)[name]
    _evaluate_aliases(hint, set())
    return hint


def with_one_field(cls: type, name: str, annotation: Any) -> type:
    """Return a class with only this annotation, which means there what it would mean in `cls`."""
    body = {"__annotations__": {name: annotation}, "__module__": cls.__module__, "__type_params__": cls.__type_params__}
    return type(cls.__name__, (), body)


def evaluate_signature(function: Callable[..., Any]) -> inspect.Signature:
    """Return a signature with all annotations as types. This is only for Rowlock's own functions."""
    return inspect.signature(function, eval_str=True)


def is_type_alias(hint: Any) -> bool:
    """Return whether this is a `type X = …`, or its counterpart in `typing_extensions`."""
    return type(hint).__name__ == "TypeAliasType"


def _require_defined(owner: type | FunctionType, name: str) -> None:
    """Raise the NameError of the owner's annotations, if this annotation causes it.

    `get_type_hints` would miss a forward reference that has ended up inside an object, as in `Field(le=LIMIT)`.
    """
    try:
        inspect.get_annotations(owner)
    except Exception as error:
        source = inspect.get_annotations(owner, format=Format.STRING).get(name, "")
        if isinstance(error, NameError) and error.name in _names_in(source):
            raise


def _names_in(source: str) -> set[str]:
    try:
        return {node.id for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Name)}
    except SyntaxError:  # Python can't restore the source of a lambda
        return set()


def _evaluate_aliases(hint: Any, seen: set[Any]) -> None:
    """Evaluate each `type X = …` in a type now. Python waits for its first use, where nobody expects a NameError."""
    alias = get_origin(hint) or hint
    if is_type_alias(alias) and alias not in seen:
        seen.add(alias)
        _evaluate_aliases(alias.__value__, seen)
    for argument in get_args(hint):
        _evaluate_aliases(argument, seen)
