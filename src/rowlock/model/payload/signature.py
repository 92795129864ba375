"""Read a handler's signature: its parameters and their types.

Each error names the job, the parameter and the rule.
"""

import functools
import inspect
import types
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Annotated, Any, Never, NoReturn, Union, cast, get_args, get_origin

from rowlock.errors import DeclarationError
from rowlock.model.attempts.outcomes import Outcome
from rowlock.model.helpers.introspection import evaluate_annotation, inspect_signature, is_type_alias
from rowlock.model.helpers.validation import short_repr
from rowlock.model.payload.annotations import alias_value

_VARIADIC = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)


def read_parameters(
    handler: Callable[..., Any], *, job: str, names: Mapping[str, Any], only: Sequence[type] | None = None
) -> list[inspect.Parameter]:
    """Return the parameters of a job's handler, with annotations resolved. Raises `DeclarationError`.

    `job` prefixes error messages. `names` is the namespace for string annotations, from `names_around`.
    With `only`, all annotations but these classes are dropped, also those that can't be resolved.
    """
    function = require_function(handler, job=job)

    def annotation_of(parameter: inspect.Parameter) -> Any:
        if parameter.annotation is parameter.empty:
            return parameter.empty
        try:
            annotation = resolve_annotation(function, parameter.name, parameter.annotation, names, job=job)
        except DeclarationError as error:
            if only is None or _lacks_one_of(only, error):
                raise
            return parameter.empty
        return annotation if only is None or any(is_annotated_as(cls, annotation) for cls in only) else parameter.empty

    return [each.replace(annotation=annotation_of(each)) for each in signature_of(handler).parameters.values()]


def _lacks_one_of(classes: Sequence[type], error: DeclarationError) -> bool:
    """Return whether the undefined name is that of such a class. Its parameter must not become an argument."""
    cause = error.__context__
    return isinstance(cause, NameError) and cause.name in {cls.__name__ for cls in classes}


def signature_of(handler: Callable[..., Any]) -> inspect.Signature:
    """Return the wrapped function's signature, adjusted for decorators that change its parameters."""
    wrapped = getattr(handler, "__wrapped__", None)
    if wrapped is None or getattr(handler, "__signature__", None) is not None:
        return inspect_signature(handler)
    inner = signature_of(wrapped)
    if not isinstance(handler, types.FunctionType):
        return inner
    own = inspect_signature(handler, follow_wrapped=False)
    if any(each.kind in _VARIADIC for each in own.parameters.values()):
        return _with_keywords_of(own, inner)
    return inner if len(own.parameters) == len(inner.parameters) else own


def _with_keywords_of(wrapper: inspect.Signature, inner: inspect.Signature) -> inspect.Signature:
    """Add a wrapper's keyword-only parameters.

    Parameters that the wrapper can't take by position also become keyword-only.
    """
    keywords = {name: each for name, each in wrapper.parameters.items() if each.kind is each.KEYWORD_ONLY}
    by_name = all(each.kind >= each.KEYWORD_ONLY for each in wrapper.parameters.values())
    parameters: list[inspect.Parameter] = []
    for name, each in inner.parameters.items():
        default = keywords[name].default if name in keywords else each.default
        by_name = by_name or name in keywords
        is_keyword = by_name and each.kind in (each.POSITIONAL_OR_KEYWORD, each.KEYWORD_ONLY)
        parameters.append(each.replace(kind=each.KEYWORD_ONLY, default=default) if is_keyword else each)
    parameters += [each for name, each in keywords.items() if name not in inner.parameters]
    return inner.replace(parameters=sorted(parameters, key=lambda each: each.kind))


def require_callable_as(handler: Callable[..., Any], signature: Callable[..., Any], *, job: str) -> None:
    """Raise `DeclarationError` if inspection shows that the handler can't take the parameters of `signature`."""
    if not isinstance(signature, types.FunctionType) or signature.__name__ == "<lambda>":
        raise DeclarationError(f"{job}: `signature` must be a function, such as `def arguments(order: int): ...`.")
    if not isinstance(handler, types.FunctionType):
        return
    parameters = signature_of(signature).parameters.values()
    args = [None for each in parameters if each.kind < each.VAR_POSITIONAL]
    kwargs = {each.name: None for each in parameters if each.kind is each.KEYWORD_ONLY}
    try:
        inspect_signature(handler, follow_wrapped=False).bind(*args, **kwargs)
    except TypeError as error:
        raise DeclarationError(f"{job}: `signature` doesn't fit the function ({error}). Make them match.") from None


def decorator_hint(function: object) -> str:
    """Return advice for an error about the parameters of a decorated function, and "" for other functions."""
    if not hasattr(function, "__wrapped__"):
        return ""
    return " If a decorator adds or converts arguments, set signature= to a function with the ones that you enqueue."


def is_annotated_as(cls: type, annotation: Any) -> bool:
    """Return whether an annotation is `cls` or `cls | None`."""
    return [plain_type(each) for each in members_of(annotation) if each is not type(None)] == [cls]


def names_around(handler: object, local_names: Mapping[str, Any]) -> dict[str, Any]:
    """Return the extra namespace for resolving annotations, so that types can be defined inside a function.

    The namespace has the local variables at the declaration, and the handler's closure variables.
    """
    namespace = dict(local_names)
    function = inspect.unwrap(handler) if callable(handler) else handler
    if isinstance(function, types.FunctionType):
        for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
            try:
                namespace[name] = cell.cell_contents
            except ValueError:  # the closure variable isn't assigned yet
                continue
    return namespace


def require_function(handler: object, *, job: str) -> types.FunctionType:
    """Return the plain function behind `handler`, also if decorators wrap it with `functools.wraps`.

    Raises `DeclarationError` for anything else.
    """
    function = inspect.unwrap(handler) if callable(handler) else handler
    instead = "Use a plain function in a module."
    if isinstance(handler, functools.partial):
        what = "a functools.partial"
        instead = "Write a function that calls it."
    elif isinstance(handler, types.MethodType | staticmethod | classmethod):
        what = "a method"
    elif not isinstance(function, types.FunctionType):
        what = short_repr(function)
    elif function.__name__ == "<lambda>":
        what = "a lambda"
    elif (owner := function.__qualname__.rpartition(".")[0]) and not owner.endswith("<locals>"):
        what = f"the method {function.__qualname__}"
    elif any(inspect.isgeneratorfunction(each) or inspect.isasyncgenfunction(each) for each in (handler, function)):
        what = "a generator"
        instead = "Nothing would iterate it, so write a function without yield."
    elif inspect.iscoroutinefunction(function) and not inspect.iscoroutinefunction(handler):
        what = "a sync wrapper around an async function"
        instead = (
            "Make the decorator's wrapper async, or remove it if it only runs the coroutine, as async_to_sync does."
        )
    else:
        return function
    raise DeclarationError(f"{job}: {what} can't be a handler. {instead}")


def resolve_annotation(
    function: types.FunctionType, name: str, annotation: Any, names: Mapping[str, Any], *, job: str
) -> Any:
    """Return an annotation as a type. A string may use the names of the function's module and those of `names`."""
    if annotation is inspect.Signature.empty:
        return None
    what = "the return annotation" if name == "return" else f"the annotation of parameter {name!r}"
    try:
        return evaluate_annotation(function, name, annotation, names)
    except NameError as exc:
        raise DeclarationError(
            f"{job}: {what} uses {exc.name!r}, which isn't defined where the job is declared. Import it in the job's "
            "module, and not only under TYPE_CHECKING."
        ) from None
    except Exception as exc:
        raise DeclarationError(f"{job}: {what} can't be read as a type ({exc}). Use a plain annotation.") from exc


def plain_type(annotation: Any) -> Any:
    """Return the type behind `Annotated[…]` and behind `type X = …`."""
    while True:
        if get_origin(annotation) is Annotated:
            annotation = get_args(annotation)[0]
        elif is_type_alias(annotation):
            annotation = alias_value(annotation)
        else:
            return annotation


def name_of(annotation: Any) -> str:
    """Return an annotation as messages show it."""
    return annotation.__name__ if isinstance(annotation, type) else str(annotation)


def members_of(annotation: Any) -> Iterator[Any]:
    """Yield the types that an annotation allows: the members of a union, or else the annotation itself."""
    plain = plain_type(annotation)
    if get_origin(plain) in (Union, types.UnionType):
        for member in get_args(plain):
            yield from members_of(member)
    elif plain is not NoReturn and plain is not Never:
        yield annotation


def is_outcome_type(annotation: Any) -> bool:
    """Return whether an annotation names an outcome, such as `Retry`."""
    plain = plain_type(annotation)
    return isinstance(plain, type) and issubclass(cast("type[object]", plain), Outcome)
