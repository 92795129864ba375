"""Read the signature of a subscription's handler."""

import inspect
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, get_args, get_origin

from rowlock.errors import DeclarationError
from rowlock.model.attempts.context import Context
from rowlock.model.helpers.introspection import inspect_signature
from rowlock.model.payload.signature import (
    is_outcome_type,
    members_of,
    name_of,
    plain_type,
    require_function,
    resolve_annotation,
)

_INPUT_RULE = "a handler takes at most one input and one Context"
_RETURN_RULE = "a handler returns None or an outcome (Ack, Retry, Snooze, Dead, Drop)"
_REFUSED_KINDS = {
    inspect.Parameter.VAR_POSITIONAL: "takes any number of arguments",
    inspect.Parameter.VAR_KEYWORD: "takes any keyword arguments",
    inspect.Parameter.KEYWORD_ONLY: "is keyword-only",
}


@dataclass(frozen=True, slots=True)
class Signature:
    """The parameters of a queue table's handler. `input_type` has no meaning while `input_name` is None."""

    is_async: bool
    input_name: str | None
    input_type: Any
    wants_context: bool
    context_first: bool

    def arguments(self, input: object, context: object) -> tuple[object, ...]:
        """Return the handler's arguments in its own order."""
        if self.input_name is None:
            return (context,) if self.wants_context else ()
        if not self.wants_context:
            return (input,)
        return (context, input) if self.context_first else (input, context)


def read_signature(handler: Callable[..., Any], *, job: str, names: Mapping[str, Any], many: bool = False) -> Signature:
    """Read the signature of a queue table's handler. `job` and `names` are as for `read_parameters`.

    With `many`, the handler takes a list of records, and may return one outcome for all or a list with one for each.
    Raises `DeclarationError`.
    """
    function = require_function(handler, job=job)
    signature = inspect_signature(function)
    inputs: dict[str, Any] = {}
    contexts: list[str] = []
    for name, parameter in signature.parameters.items():
        _require_plain_parameter(parameter, job=job)
        annotation = resolve_annotation(function, name, parameter.annotation, names, job=job)
        if plain_type(annotation) is Context:
            contexts.append(name)
        elif plain_type(annotation) in (None, type(None)):
            raise DeclarationError(
                f"{job}: parameter {name!r} is annotated as None. If the handler needs no input, remove the parameter."
            )
        else:
            inputs[name] = annotation
    if len(inputs) > 1:
        raise DeclarationError(
            f"{job} has {len(inputs)} inputs ({', '.join(map(repr, inputs))}), but {_INPUT_RULE}. Put them into one "
            "payload class, for example a dataclass."
        )
    if len(contexts) > 1:
        raise DeclarationError(
            f"{job}: parameters {' and '.join(map(repr, contexts))} are both a Context. Remove one of them."
        )
    try:
        return_type = resolve_annotation(function, "return", signature.return_annotation, names, job=job)
    except DeclarationError:  # the type is imported only for type checkers
        return_type = None
    _require_outcome(return_type, job=job, many=many)
    input_name = next(iter(inputs), None)
    return Signature(
        is_async=inspect.iscoroutinefunction(handler),
        input_name=input_name,
        input_type=None if input_name is None else inputs[input_name],
        wants_context=bool(contexts),
        context_first=bool(contexts) and next(iter(signature.parameters)) == contexts[0],
    )


def _require_plain_parameter(parameter: inspect.Parameter, *, job: str) -> None:
    where = f"{job}: parameter {str(parameter)!r}"
    if parameter.kind in _REFUSED_KINDS:
        raise DeclarationError(
            f"{where} {_REFUSED_KINDS[parameter.kind]}, but {_INPUT_RULE}. Use plain positional parameters."
        )
    if parameter.default is not inspect.Parameter.empty:
        raise DeclarationError(
            f"{where} has a default, which would never be used. Remove it, or move it to a field of a payload class."
        )
    if parameter.annotation is inspect.Parameter.empty:
        raise DeclarationError(
            f"{where} has no annotation. Annotate it with the type of the row or its payload, or with Context."
        )


def _require_outcome(annotation: Any, *, job: str, many: bool = False) -> None:
    """Check the return annotation, if any. The attempt also checks the returned value at run time."""
    for member in members_of(annotation):
        plain = plain_type(member)
        if plain is None or plain is type(None) or is_outcome_type(plain):
            continue
        if many and get_origin(plain) is list:
            _require_outcome(*get_args(plain), job=job)
            continue
        raise DeclarationError(
            f"{job}: the return annotation has {name_of(plain)} in it, but "
            f"{_RETURN_RULE}{', or a list with one for each row' if many else ''}. Change the annotation."
        )
