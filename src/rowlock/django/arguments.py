"""The arguments of a Django task: JSON values, stored by the names of the function's parameters."""

import functools
import inspect
import json
from collections.abc import Mapping, Sequence
from inspect import Parameter
from types import NoneType
from typing import Any, cast

from django.utils.json import normalize_json

from rowlock.errors import EncodeError
from rowlock.model.helpers.introspection import inspect_signature
from rowlock.model.payload.parameters import WRAPPER_KWARGS
from rowlock.model.payload.scalars import is_lazy_text
from rowlock.model.payload.size_budget import (
    ITEM_BYTES,
    BudgetSpentError,
    convert_within,
    paying_for_each,
    spend,
    too_large,
)


def to_json_value(value: Any, max_bytes: int) -> Any:
    """Return the value after a JSON round trip: tuples become lists, and keys become strings.

    Raises TypeError, and `EncodeError` if the JSON would be far larger than `max_bytes`.
    """
    try:
        plain = convert_within(max_bytes, _with_plain_text, value)
    except BudgetSpentError:
        raise EncodeError(f"For this task, {too_large(None, max_bytes)}") from None
    return json.loads(json.dumps(normalize_json(plain)))


def _with_plain_text(value: Any) -> Any:
    """Replace lazy strings, such as translations, by their text. Pay for the size of all that Django would convert."""
    if type(value) in (int, float, bool, NoneType):
        return value
    if isinstance(value, str | bytes):
        spend(len(value))
        return value
    if isinstance(value, Mapping):
        spend(len(value) * ITEM_BYTES)
        return {_with_plain_text(key): _with_plain_text(each) for key, each in value.items()}
    if isinstance(value, list | tuple):
        spend(len(value))
        return tuple(map(_with_plain_text, value))
    if isinstance(value, Sequence):  # such as a range, which can be too long for `len`
        return tuple(map(_with_plain_text, paying_for_each(value, 1)))
    return str(value) if is_lazy_text(value) else value


def parameters_of(task: Any) -> list[Parameter]:
    """Return the parameters that `enqueue` takes, without annotations, which mean nothing to Django."""
    declared = list(inspect_signature(task.func).parameters.values())[int(task.takes_context) :]
    parameters = [each.replace(annotation=Parameter.empty) for each in declared]
    if not hasattr(task.func, "__wrapped__"):
        return parameters
    # A decorator may pass or consume arguments, so any call has to be accepted.
    variadic = {Parameter.VAR_POSITIONAL: "_args", Parameter.VAR_KEYWORD: WRAPPER_KWARGS}
    parameters = [
        each.replace(default=None) if each.default is Parameter.empty and each.kind not in variadic else each
        for each in parameters
    ]
    kinds = {each.kind for each in parameters}
    parameters += [Parameter(name, kind) for kind, name in variadic.items() if kind not in kinds]
    return sorted(parameters, key=lambda each: each.kind)


def without_annotations(accepts: Any) -> Any:
    """Return the option `accepts` with untyped parameters, like those of the tasks that its functions stand for."""

    def untyped(function: Any) -> Any:
        @functools.wraps(function)
        def upgrade(*args: Any, **kwargs: Any) -> Any:
            return function(*args, **kwargs)

        parameters = inspect_signature(function).parameters.values()
        signature = inspect.Signature([each.replace(annotation=Parameter.empty) for each in parameters])
        vars(upgrade)["__signature__"] = signature
        return upgrade

    if not isinstance(accepts, list | tuple):
        return accepts  # the job's own validation refuses it
    entries = cast("Sequence[Any]", accepts)
    return [
        untyped(each) if inspect.isfunction(each) and not inspect.iscoroutinefunction(each) else each
        for each in entries
    ]


def as_enqueued(
    parameters: Sequence[Parameter], args: Sequence[Any], kwargs: Mapping[str, Any], positional: int | None
) -> tuple[list[Any], dict[str, Any]]:
    """Restore the caller's split of `args` and `kwargs`.

    Arguments after the first `positional` move to `kwargs`. If `positional` is None, nothing moves.
    """
    named = parameters[positional : len(args)]
    if positional is None or any(each.kind is not Parameter.POSITIONAL_OR_KEYWORD for each in named):
        return list(args), dict(kwargs)
    by_name = {each.name: value for each, value in zip(named, args[positional:], strict=True)}
    return list(args[:positional]), {**by_name, **kwargs}
