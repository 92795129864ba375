"""Find the values that a lambda or a local function works on, as if they were its arguments."""

import dis
from contextlib import suppress
from functools import lru_cache
from types import CodeType, FunctionType
from typing import Any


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
        if just_read > 1 and (instruction.opname == "BINARY_SUBSCR" or instruction.argrepr == "[]"):
            uses[-2:] = [uses[-2] + uses[-1]]
        just_read = 0
    return uses
