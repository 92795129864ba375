"""Read settings strictly, from a mapping, JSON or TOML. Each error names the setting, its value and the rule.

Types and bounds are the annotations in `settings.py`, and msgspec checks the values. It gets them one at a time,
because its own messages can quote a secret, and lack the names of queues and databases.
"""

import json
import os
import re
import tomllib
from collections.abc import Iterator, Mapping
from datetime import timedelta
from functools import cache, partial
from pathlib import Path
from typing import Any, NamedTuple, NoReturn, cast, get_args

import msgspec
from msgspec.inspect import BoolType, DictType, IntType, LiteralType, StrType, StructType, Type, VarTupleType, type_info

from rowlock.errors import SettingsError
from rowlock.model.helpers.durations import format_duration, lacks_unit, parse_duration, whole_ms
from rowlock.model.helpers.introspection import evaluate_field
from rowlock.model.helpers.validation import check_text, did_you_mean, plain_value
from rowlock.model.settings.url import Url
lazy from rowlock.model.settings.small_file import read_small_file

_VARIABLE = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_type_info = cache(type_info)


class Node(NamedTuple):
    """One value of the settings, with its path and origin."""

    value: object
    path: str
    origin: str
    """The path of the settings file, or "settings" if the settings were passed in code."""
    variable: str | None = None
    """The environment variable that the value came from."""

    def refuse(self, rule: str) -> NoReturn:
        """Raise `SettingsError` for this value. The message hides possible secrets, such as URLs and passwords."""
        raise SettingsError(f"{self.origin}: {self.path or 'the top level'} is {self._shown()}, but it must be {rule}.")

    def child(self, key: str, value: object) -> Node:
        """Return the node for this object's entry `key`."""
        return Node(value, f"{self.path}.{key}" if self.path else key, self.origin)

    def _shown(self) -> str:
        if self.variable is not None:  # hide the value, because a mistakenly chosen variable may hold a secret
            return f"read from the environment variable {self.variable}"
        match self.value:
            case timedelta():
                return format_duration(self.value)
            case int() if self.value.bit_length() > 64:  # Python prints no integer of more than 4,300 digits
                return "a huge integer"
            case str() if self.path.startswith(("database", "web.password")) or "://" in self.value:
                return "a string (not shown, because it may contain a secret)"
            case str() if len(self.value) > 60:
                return json.dumps(f"{self.value[:59]}…", ensure_ascii=False)
            case None | bool() | int() | float() | str():
                return json.dumps(self.value, ensure_ascii=False)
            case Mapping():
                return "an object"
            case list() | tuple():
                return "a list"
            case _:
                return f"of type {type(self.value).__name__}"


def read(node: Node, hint: Any, *, reads_variables: bool = True) -> Any:
    """Return the value as the type `hint`. Raises `SettingsError`.

    Without `reads_variables`, a reference to an environment variable becomes None.
    """
    read_part = partial(read, reads_variables=reads_variables)
    match _type_info(hint):
        case StructType():
            fields = fields_of(hint)
            return hint(**{name: read_part(item, fields[name]) for name, item in _known(node, list(fields))})
        case DictType():
            key, value = get_args(hint)
            return {
                _read_name(node, name, key): read_part(node.child(name, item), value) for name, item in _items(node)
            }
        case _ if not reads_variables and _variable_of(node) is not None:
            return None
        case VarTupleType():
            return _read_list(_from_environment(node), get_args(hint)[0])
        case _ if isinstance(hint, type) and issubclass(hint, Url):
            return _read_secret(node, hint)
        case _:
            return _read_value(_from_environment(node), hint)


@cache
def fields_of(section: type[msgspec.Struct]) -> dict[str, Any]:
    """Return the type of each setting in a section. `X | None` becomes `X`, because users can't set None."""
    hints = {name: evaluate_field(section, name) for name in section.__struct_fields__}
    return {name: get_args(hint)[0] if type(None) in get_args(hint) else hint for name, hint in hints.items()}


def bounds_of(hint: Any, path: str = "") -> Iterator[tuple[str, IntType | LiteralType]]:
    """Yield the bounds of the settings below `path`. In a path, `*` stands for a user-defined name."""
    match _type_info(hint):
        case IntType() | LiteralType() as bound:
            yield path, bound
        case StructType():
            for name, inner in fields_of(hint).items():
                yield from bounds_of(inner, f"{path}.{name}" if path else name)
        case DictType():
            yield from bounds_of(get_args(hint)[1], f"{path}.*")
        case _:
            pass


def _read_list(node: Node, hint: Any) -> tuple[Any, ...]:
    """Read a list. In an environment variable, commas separate the items."""
    items = node.value
    if node.variable is not None:
        items = [item.strip() for item in str(items).split(",") if item.strip()]
    if not isinstance(items, list | tuple):
        node.refuse("a list")
    numbered = enumerate(cast("list[object]", items))
    return tuple(_read_value(node._replace(value=item, path=f"{node.path}[{n}]"), hint) for n, item in numbered)


def _read_value(node: Node, hint: Any) -> Any:
    value = node.value
    info = _type_info(hint)
    if isinstance(info, IntType) and node.path.endswith("_ms"):
        # A string needs a unit: "60" means seconds elsewhere, but would mean milliseconds here.
        span = parse_duration(value) if isinstance(value, str) and not lacks_unit(value) else value
        if span is None and isinstance(value, str):
            node.refuse(f'{_rule(info)}, or a duration such as "30s"')
        value = whole_ms(span) if isinstance(span, timedelta) else value
    try:
        value = msgspec.convert(value, hint, strict=node.variable is None)
    except msgspec.ValidationError, UnicodeError:
        node.refuse(_rule(info))
    if isinstance(info, StrType) and info.max_length:  # msgspec counts characters, and databases count bytes
        check_text(value, what=f"{node.origin}: {node.path}", high=info.max_length, error_class=SettingsError)
    return value


def _rule(info: Type) -> str:
    match info:
        case IntType(ge=low, le=high):
            return f"a whole number from {low:,} to {high:,}"
        case LiteralType(values=words):
            return " or ".join(map(json.dumps, words))
        case BoolType():
            return "true or false"
        case StrType(max_length=int(high), pattern=str()):
            return f"a name of 1 to {high} bytes, with only letters, digits, underscores, hyphens and spaces"
        case StrType(max_length=int(high)):
            return f"a string of 1 to {high:,} bytes"
        case _:
            return "a string"


def _from_environment(node: Node) -> Node:
    """Replace `{"env": NAME}` by the variable's value."""
    if (name := _variable_of(node)) is None:
        return node
    if name not in os.environ:
        raise SettingsError(
            f"{node.origin}: {node.path} refers to the environment variable {name}, which is not set. Set it "
            "before you start the program."
        )
    return node._replace(value=os.environ[name].strip(), variable=name)


def _variable_of(node: Node) -> str | None:
    """Return the name in `{"env": NAME}`, or None for any other value."""
    match node.value:
        case {"env": str()}:
            [(_, reference)] = _known(node, ["env"])
            return _read_variable(reference)
        case _:
            return None


def _read_name(table: Node, name: str, hint: Any) -> str:
    node = Node(name, f"a name in {table.path}", table.origin)
    if "://" in name:  # reject a URL as a name, because error messages would show its password
        node.refuse('a name such as "default", not a URL')
    return _read_value(node, hint)


def _known(node: Node, known: list[str]) -> Iterator[tuple[str, Node]]:
    for name, item in _items(node):
        if name not in known:
            raise SettingsError(
                f"{node.origin}: there is no setting {node.child(name[:60], item).path}{did_you_mean(name, known)}. "
                f"Under {node.path or 'the top level'}, you can set {', '.join(known)}."
            )
        yield name, node.child(name, item)


def _items(node: Node) -> list[tuple[str, object]]:
    value = node.value
    if not isinstance(value, Mapping):
        node.refuse("an object")
    items = list(cast("Mapping[object, object]", value).items())
    for name, _ in items:
        if not isinstance(name, str):
            node.refuse(f"an object whose keys are strings, not {type(name).__name__}")
    return [(cast("str", plain_value(name)), plain_value(item)) for name, item in items]


def _read_secret(node: Node, make: type[Url]) -> Url:
    """Read a string, `{"env": NAME}` or `{"file": PATH}`. References are followed when the secret is used."""
    where = f"{node.origin}: {node.path}"
    if isinstance(node.value, str) and _is_line(node.value):
        return make(where, text=str(node.value))
    references = {
        name: (_read_variable if name == "env" else _read_path)(item) for name, item in _known(node, ["env", "file"])
    }
    if len(references) != 1:
        node.refuse(f'a {make.what}, {{"env": "NAME"}} or {{"file": "/run/…"}}')
    return make(where, **references)


def _read_variable(node: Node) -> str:
    # The value may be a URL given by mistake, so `refuse` hides URLs.
    if not isinstance(node.value, str) or not _VARIABLE.fullmatch(node.value):
        node.refuse("the name of an environment variable")
    return str(node.value)


def _read_path(node: Node) -> str:
    if not isinstance(node.value, str) or not _is_line(node.value) or "://" in node.value:
        node.refuse("the path of a file, not a URL")
    return str(node.value)


def _is_line(text: str) -> bool:
    return bool(text.strip()) and text.isprintable()


# --- the file ------------------------------------------------------------------------------------------------


def read_file(path: str | Path) -> object:
    """Return the content of a settings file: TOML if its name ends with .toml, else JSON. Raises `SettingsError`."""
    try:
        content = read_small_file(path).removeprefix("\ufeff")  # some editors begin with a byte order mark
    except (OSError, ValueError) as error:
        why = "it isn't UTF-8" if isinstance(error, UnicodeDecodeError) else getattr(error, "strerror", None) or error
        raise SettingsError(f"The settings file {path} can't be read: {why}.") from None
    is_toml = Path(path).suffix.lower() == ".toml"
    try:
        if is_toml:
            return tomllib.loads(content)
        return json.loads(content, object_pairs_hook=_object, parse_constant=_refuse_constant)
    except json.JSONDecodeError as error:
        why = f"{error.msg} in line {error.lineno}, column {error.colno}"
    except RecursionError:
        why = "it is nested too deeply"
    except ValueError as error:  # bad TOML, a repeated name, a constant, or an integer with too many digits
        why = str(error).partition(";")[0]
    raise SettingsError(f"The settings file {path} isn't valid {'TOML' if is_toml else 'JSON'}: {why}.")


def _object(pairs: list[tuple[str, object]]) -> dict[str, object]:
    members: dict[str, object] = {}
    for name, value in pairs:
        if name in members:  # `json` alone would silently keep the last one
            raise ValueError(f"{name[:60]!r} appears twice in the same object")
        members[name] = value
    return members


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} isn't a JSON number")
