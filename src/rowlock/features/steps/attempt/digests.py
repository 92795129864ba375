"""Reduce the arguments of a call to digests, so that a later attempt can compare them.

This runs no code of the arguments: `isinstance` would load a lazy object, and `repr` or a field could send a query.
It reads a bounded part of each argument, and leaves out one that it can't read, so no step becomes slow or fails.
"""

import dis
import hashlib
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from enum import Enum
from functools import lru_cache, partial
from itertools import chain, islice
from pathlib import PurePath
from types import CodeType, FunctionType, MethodType
from typing import Any, NamedTuple, cast
from uuid import UUID

import msgspec
from sqlalchemy import Row, RowMapping

from rowlock.model.jobs.job import Call

Digests = dict[str, str]
"""The digests of a call's plain values by their place, such as "0" or "order.id". Each begins with its sort."""
ID = "i"
"""The sort of an integer or a UUID."""
RECORD = "r"
"""The sort of a stored record of SQLAlchemy or Django. Only its key counts."""
TEXT = "t"
MAX_VALUES = 20
"""How many values of each argument are read, if it is a container."""
MAX_ARGUMENTS = 100
MAX_SET = 100
"""The size of the largest set that is read. Its members have to be sorted."""
TEXT_END = 1_024
"""How many characters are read at each end of a long text."""
_SEQUENCE = "sequence"
_SET = "set"
_MAPPING = "mapping"
_FIELDS = "fields"
_DECODER = msgspec.json.Decoder(list[Digests])


class Reading(NamedTuple):
    """The plain values of a call's arguments, and their digests. Both are in the order of the call."""

    digests: Digests
    values: Mapping[str, object]


NOTHING = Reading({}, {})


class Digester:
    """The digests of one run. Its key is the run's own, so equal arguments of two jobs look different."""

    def __init__(self, run_key: str) -> None:
        self._run_key = run_key
        self._hash = hashlib.blake2b(key=run_key.encode(), digest_size=5)
        self._digest_of_key = lru_cache(maxsize=256)(self._digest)  # the rows of a loop have the same keys

    def of_call(self, function: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Reading:
        """Read a call's arguments. If it has none, a local function's variables take their place."""
        kind: object = type(function)  # pyright: ignore[reportUnknownVariableType]
        if kind is partial:
            return self.of_call(function.func, (*function.args, *args), {**function.keywords, **kwargs})
        if kind is MethodType:
            return self.of_call(function.__func__, args, {"self": function.__self__, **kwargs})
        reading = self._of(chain(enumerate(args), kwargs.items()))
        if not reading.digests and kind is FunctionType and "<" in function.__qualname__:  # <lambda> or <locals>
            return self._of(variables_of(function).items())
        return reading

    def of_child(self, call: Call[Any]) -> Reading:
        """Read a child's arguments."""
        with suppress(Exception):  # the child will be blocked, and says why
            return self._of(call.job._definition.decode(call._request.fingerprint, call._request.payload).items())
        return NOTHING

    def _of(self, arguments: Iterable[tuple[object, Any]]) -> Reading:
        digests: Digests = {}
        plain_values: dict[str, object] = {}
        for place, argument in islice(arguments, MAX_ARGUMENTS):
            values = [(str(place), argument)]
            for where, value in values:  # the list grows, so outer values come before nested ones
                try:
                    sort = _sort_of(type(value))  # pyright: ignore[reportUnknownArgumentType]
                    if sort in (_SEQUENCE, _SET, _MAPPING, _FIELDS):
                        members = islice(self._members(sort, value), MAX_VALUES + 1 - len(values))
                        values.extend((f"{where}.{name}", member) for name, member in members)
                    elif sort is not None and (plain := self._plain(sort, value)) is not None:
                        digests[where] = sort + self._digest(plain)
                        plain_values[where] = plain
                except Exception:  # noqa: BLE001, S112 - a class can look like one that is read, and be anything
                    continue
        return Reading(digests, plain_values)

    def _members(self, sort: str, container: Any) -> Iterable[tuple[object, Any]]:
        if sort == _SEQUENCE:
            return enumerate(cast("Iterable[Any]", container))
        if sort == _SET:
            members: list[Any] = list(container) if len(container) <= MAX_SET else []
            return enumerate(sorted(each for each in members if type(each) in (int, str, UUID)))
        if sort == _MAPPING:  # a key can be as secret as a value
            mapping: Mapping[object, Any] = container
            items = list(islice(mapping.items(), MAX_VALUES))  # at once, because another thread may change it
            return ((self._digest_of_key(_bare(key)), value) for key, value in items if type(key) in (str, int))
        if hasattr(container, "__dict__"):
            fields: dict[str, Any] = container.__dict__
            return ((name, value) for name, value in list(fields.items()) if not name.startswith("_"))
        names = getattr(container, "__struct_fields__", None) or getattr(container, "__dataclass_fields__", ())
        return ((name, getattr(container, name, None)) for name in names)

    def _plain(self, sort: str, value: Any) -> object:
        if sort == RECORD:
            if state := value.__dict__.get("_sa_instance_state"):
                return state.identity
            return None if value._state.adding else value.pk  # noqa: SLF001
        plain = _bare(value)
        # A key such as f"{ctx.idempotency_key}:{n}" belongs to the step's name, and says nothing about its item.
        return None if type(plain) is str and self._run_key in plain else plain

    def _digest(self, value: object) -> str:
        digest = self._hash.copy()
        if type(value) is bytes:
            digest.update(value)
        else:  # `str` refuses a huge integer
            digest.update((hex(value) if type(value) is int else str(value)).encode(errors="surrogatepass"))
        return digest.hexdigest()


def encode(calls: Sequence[Digests]) -> str | None:
    """Return the column `digests` for a step's calls."""
    return msgspec.json.encode(calls).decode() if any(calls) else None


def decode(column: str | None) -> list[Digests]:
    """Return the digests of a step's calls. A form that a later release has written counts as none."""
    try:
        return _DECODER.decode(column or "[]") or [{}]
    except msgspec.MsgspecError:
        return [{}]


@lru_cache(maxsize=256)
def _sort_of(kind: type) -> str | None:
    """Return how values of this class are read, or None if they aren't."""
    bases = set(kind.__mro__)
    if bases & {str, bytes, PurePath, Enum}:
        return TEXT
    if bases & {int, UUID}:
        return None if kind is bool else ID
    if hasattr(kind, "_sa_class_manager") or hasattr(kind, "save_base"):
        return RECORD
    if kind in (list, Row) or tuple in bases or (kind.__module__, kind.__name__) == ("sqlite3", "Row"):
        return _SEQUENCE
    if kind in (set, frozenset):
        return _SET
    if kind in (dict, frozendict, RowMapping):
        return _MAPPING
    marks = "__dataclass_fields__", "__struct_fields__", "__pydantic_fields_set__", "__attrs_attrs__"
    return _FIELDS if any(hasattr(kind, mark) for mark in marks) else None


def _bare(value: Any) -> object:
    """Return an id or a text as a short value of a standard class, without a call of its own methods."""
    kind: type = type(value)  # pyright: ignore[reportUnknownVariableType]
    if issubclass(kind, int):
        return int.__index__(value)
    if issubclass(kind, UUID):
        return value if kind is UUID else UUID(int=value.int)
    if issubclass(kind, PurePath):
        return PurePath.__str__(value)
    if not issubclass(kind, str | bytes):
        return value._name_  # a member of an enum
    base: Any = str if issubclass(kind, str) else bytes
    if (length := base.__len__(value)) <= 2 * TEXT_END:
        return base.__getitem__(value, slice(None))
    return str((base.__getitem__(value, slice(TEXT_END)), length, base.__getitem__(value, slice(-TEXT_END, None))))


# --- the values that a lambda or a local function works on, as if they were its arguments -----------------------


def variables_of(function: FunctionType) -> dict[str, Any]:
    """Return the variables of a local function in the order of their use. `items[n]` counts as that item.

    Defaults count too, because of the style `lambda item=item:`.
    """
    code = function.__code__
    parameters = code.co_varnames[: code.co_argcount]
    known: dict[str, Any] = dict(zip(reversed(parameters), reversed(function.__defaults__ or ()), strict=False))
    known |= function.__kwdefaults__ or {}
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # the variable has no value yet
            known[name] = cell.cell_contents
    used: dict[str, Any] = {}
    for use in _uses(code):
        match [known[name] for name in use if name in known]:
            case [items, n] if type(items) in (list, tuple) and type(n) is int and -len(items) <= n < len(items):
                used["{}[{}]".format(*use)] = items[n]
            case _:
                used.update((name, known[name]) for name in use if name in known)
    return used


@lru_cache(maxsize=256)
def _uses(code: CodeType) -> list[tuple[str, ...]]:
    """Return the names of the variables that a function reads, in order. `items[n]` gives a pair."""
    uses: list[tuple[str, ...]] = []
    just_read = 0
    for instruction in dis.get_instructions(code):
        if "LOAD_FAST" in instruction.opname or instruction.opname in {"LOAD_DEREF", "LOAD_CLOSURE"}:
            names = instruction.argrepr.split(", ")  # one instruction can read two
            uses += [(name,) for name in names]
            just_read += len(names)
            continue
        if just_read > 1 and instruction.argrepr == "[]":
            uses[-2:] = [uses[-2] + uses[-1]]
        just_read = 0
    return uses
