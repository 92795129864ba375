"""Find the types of steps' results and of signals' values."""

import inspect
import json
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from functools import lru_cache, partial
from types import FunctionType
from typing import Any, TypeVar, Union, cast, get_args, get_origin, get_overloads

from rowlock.errors import ArgumentError, CorruptPayload, DeclarationError, EncodeError
from rowlock.model.attempts.steps import Published, Signal, declared_signals
from rowlock.model.helpers.introspection import annotations_of
from rowlock.model.helpers.validation import short_repr
from rowlock.model.payload.codec import WireType, wire_type
from rowlock.model.payload.signature import is_outcome_type, members_of, names_around, resolve_annotation
from rowlock.model.payload.signature_changes import with_fields
from rowlock.model.payload.standard_value import STANDARD

_UNTYPED = WireType[Any](None, "the result", STANDARD, allows_tags=True)


def result_codec(function: Callable[..., Any]) -> WireType[Any]:
    """Return the codec for what a function returns: by its annotation, if any. Raises `DeclarationError`."""
    plain = _plain_function(function)
    try:
        return _result_codec(_return_type(plain))
    except DeclarationError:
        # Its annotation covers all overloads, such as an SDK's `Reply | Stream`. The result tells which was called.
        if isinstance(plain, FunctionType) and get_overloads(plain):
            return _UNTYPED
        raise


def _result_codec(returned: Any) -> WireType[Any]:
    if returned is Any or returned is None:  # the commonest cases skip the inspection, which each step pays for
        return _UNTYPED
    members = [each for each in members_of(returned) if not is_outcome_type(each)]
    if all(each is None or each is type(None) or each is Any or isinstance(each, TypeVar) for each in members):
        return _UNTYPED
    return _codec(Union[tuple(members)], "the result")  # noqa: UP007 - the members are only known at run time


def signal_codec(signal: Signal[Any]) -> WireType[Any]:
    """Return the codec for the values of a signal. Raises `ArgumentError` or `DeclarationError`."""
    if not isinstance(signal, Signal):  # pyright: ignore[reportUnnecessaryIsInstance]  # callers need not be typed
        raise ArgumentError(f'The signal is {short_repr(signal)}. Pass a Signal, such as Signal[bool]("approval").')
    value_type = _value_type(signal)
    return json_codec() if value_type is type(None) else _codec(value_type, f"signal {signal.name!r}")


def json_signal_codec(signal: Signal[Any]) -> WireType[Any]:
    """Return the codec for a signal's value that a person or another program sends as JSON.

    Raises `DeclarationError`.
    """
    value_type = _value_type(signal)
    if value_type is type(None):
        value_type = Any  # `encode_signal` refuses a value
    return wire_type(value_type, where=f"signal {signal.name!r}", open_models=True, from_outside=True)


def signal_type(signal: Signal[Any]) -> str:
    """Return the type of a signal's values with its fields, or why it has none, for a person who writes JSON."""
    try:
        schema = json.loads(json_signal_codec(signal).schema)
    except DeclarationError as error:
        return str(error)
    return "null" if _value_type(signal) is type(None) else with_fields(schema)


def is_text(type_name: str) -> bool:
    """Return whether a `signal_type` is `str`, `str | None`, or a choice of strings."""
    return type_name in {"str", "str | None"} or type_name.startswith('"')


def typed_as_json(name: str, typed: str) -> str:
    """Return the JSON for what a person has typed. A text signal takes it as text, unless it fits as JSON."""
    signals = [each for each in declared_signals if each.name == name]
    for signal in signals:
        with suppress(CorruptPayload):
            json_signal_codec(signal).decode(typed)
            return typed
    return json.dumps(typed) if any(is_text(signal_type(each)) for each in signals) else typed


def encode_signal(signal: Signal[Any], value: object, max_bytes: int) -> str:
    """Return a signal's value as JSON. Raises `EncodeError`, and the errors of `signal_codec`."""
    codec = signal_codec(signal)
    if value is not None and _value_type(signal) is type(None):
        raise EncodeError(f"Signal {signal.name!r} doesn't take a value. Pass None.")
    try:
        return codec.encode(value, max_bytes)
    except EncodeError as error:
        raise EncodeError(f"signal {signal.name!r}: {error}") from None


def published_codec(published: Published[Any]) -> WireType[Any]:
    """Return the codec for a published value. Raises `ArgumentError` or `DeclarationError`."""
    if not isinstance(published, Published):  # pyright: ignore[reportUnnecessaryIsInstance]  # callers need not be typed
        raise ArgumentError(f'Pass a Published, such as Published[str]("status"), instead of {short_repr(published)}.')
    return _codec(_value_type(published), f"published value {published.name!r}")


def json_codec() -> WireType[Any]:
    """Return the codec for any JSON value."""
    return _codec(Any, "the result")


def _value_type(signal: Signal[Any] | Published[Any]) -> Any:
    return next(iter(get_args(getattr(signal, "__orig_class__", None))), Any)


def _plain_function(function: Any) -> Any:
    while isinstance(function, partial):
        function = cast("Any", function).func
    if isinstance(function, type):
        return function
    plain = inspect.unwrap(function)
    if not inspect.isroutine(plain):  # an object with `__call__`
        plain = inspect.unwrap(plain.__call__)
    return getattr(plain, "__func__", plain)


def _return_type(plain: Any) -> Any:
    if isinstance(plain, type):
        return plain
    if not isinstance(plain, FunctionType):
        return Any
    written = annotations_of(plain)
    if "return" not in written:
        return Any
    annotation = written["return"]
    names = names_around(plain, {})
    hint = resolve_annotation(plain, "return", annotation, names, job=f"function {plain.__qualname__}")
    return get_args(hint)[-1] if get_origin(hint) in (Awaitable, Coroutine) and get_args(hint) else hint


def _codec(tp: Any, where: str) -> WireType[Any]:
    try:
        hash(tp)
    except TypeError:  # an Annotated with extras that can't be hashed
        return wire_type(tp, where=where, open_models=True)
    return _kept_codec(tp, where)


@lru_cache(maxsize=1_024)
def _kept_codec(tp: Any, where: str) -> WireType[Any]:
    """Keep codecs alive. `wire_type` caches them weakly, so each step would compile its type again."""
    return wire_type(tp, where=where, open_models=True)
