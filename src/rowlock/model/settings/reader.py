"""Read the settings' JSON strictly. Each refusal names the setting, its value and the rule.

The fields of the classes in `settings.py` name a reader in their annotation: `Annotated[int, Whole(1, 256)]`.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Mapping
from functools import cache
from pathlib import Path
from typing import Annotated, Any, NamedTuple, NoReturn, TypeAlias, TypeVar, cast, get_origin, get_type_hints

import msgspec

from rowlock.errors import SettingsError
from rowlock.model.settings.url import Password, Url
from rowlock.model.validation import Refusals, check_text, did_you_mean

S = TypeVar("S", bound=Url)
_REFUSALS = Refusals(SettingsError, SettingsError)
_VARIABLE = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")


class Node(NamedTuple):
    """One value of the settings, and where it stands."""

    value: object
    path: str
    origin: str
    """The file, or "settings" for an object."""

    def refuse(self, rule: str) -> NoReturn:
        """Refuse the value. The message shows it only if it can't be a secret: no texts of `database`, no URLs."""
        raise SettingsError(f"{self.origin}: {self.path or 'the top level'} is {self._shown()}; it must be {rule}")

    def child(self, key: str, value: object) -> Node:
        """Return the value of `key` in this object."""
        return Node(value, f"{self.path}.{key}" if self.path else key, self.origin)

    def _shown(self) -> str:
        match self.value:
            case int() if self.value.bit_length() > 64:  # Python prints no integer of more than 4,300 digits
                return "a huge integer"
            case str() if self.path.startswith(("database", "web.password")) or "://" in self.value:
                return "a text (not shown, because it may contain a secret)"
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


Read: TypeAlias = Callable[[Node], Any]
"""Check one value of the file and return it. Raises `SettingsError`."""


class Whole(NamedTuple):
    """A whole number in `low..high`. `true` and 4.0 aren't whole numbers."""

    low: int
    high: int

    def __call__(self, node: Node) -> int:
        """Read it."""
        value = node.value
        if isinstance(value, bool) or not isinstance(value, int) or not self.low <= value <= self.high:
            node.refuse(f"a whole number, {self.low:,} to {self.high:,}")
        return int(value)


class Choice(NamedTuple):
    """One of these words."""

    words: tuple[str, ...]

    def __call__(self, node: Node) -> str:
        """Read it."""
        if not isinstance(node.value, str) or node.value not in self.words:
            node.refuse(" or ".join(map(json.dumps, self.words)))
        return str(node.value)


class Text(NamedTuple):
    """A text of 1 to `high` bytes, not blank."""

    high: int

    def __call__(self, node: Node) -> str:
        """Read it."""
        if not isinstance(node.value, str):
            node.refuse(f"a text of 1 to {self.high:,} bytes")
        return check_text(node.value, what=f"{node.origin}: {node.path}", high=self.high, refuse=_REFUSALS)


class Table(NamedTuple):
    """An object with names of the user's own, read as a dict."""

    key: Read
    value: Read

    def __call__(self, node: Node) -> dict[str, Any]:
        """Read it."""
        return {
            self.key(Node(name, f"a name in {node.path}", node.origin)): self.value(node.child(name, item))
            for name, item in _items(node)
        }


class Section(NamedTuple):
    """An object with the fields of a settings class, each optional."""

    make: type[msgspec.Struct]

    def __call__(self, node: Node) -> Any:
        """Read it."""
        return self.make(**_fields(node, readers(self.make)))


@cache
def readers(make: type[msgspec.Struct]) -> dict[str, Read]:
    """Return the reader of each setting in a settings class. Fields without a reader aren't settings."""
    found: dict[str, Read] = {}
    for name, hint in get_type_hints(make, include_extras=True).items():
        if get_origin(hint) is Annotated:
            found[name] = hint.__metadata__[0]
        elif isinstance(hint, type) and issubclass(hint, msgspec.Struct):
            found[name] = Section(hint)
    return found


def bounds_of(read: object, path: str = "") -> Iterator[tuple[str, Whole | Choice]]:
    """Yield the bounds of the settings below `path`. In a path, `*` stands for a name of the user's own."""
    match read:
        case Whole() | Choice():
            yield path, read
        case Section(make):
            for name, inner in readers(make).items():
                yield from bounds_of(inner, f"{path}.{name}" if path else name)
        case Table(value=inner):
            yield from bounds_of(inner, f"{path}.*")
        case _:
            pass


def _fields(node: Node, known: Mapping[str, Read]) -> dict[str, Any]:
    values: dict[str, Any] = {}
    for name, item in _items(node):
        if name not in known:
            raise SettingsError(
                f"{node.origin}: there is no setting {node.child(name[:60], item).path}{did_you_mean(name, known)}; "
                f"{node.path or 'at the top'} has {', '.join(known)}"
            )
        values[name] = known[name](node.child(name, item))
    return values


def _items(node: Node) -> list[tuple[str, object]]:
    value = node.value
    if not isinstance(value, Mapping):
        node.refuse("an object")
    items = list(cast("Mapping[object, object]", value).items())
    for name, _ in items:
        if not isinstance(name, str):
            node.refuse(f"an object whose keys are texts, and one is of type {type(name).__name__}")
    return cast("list[tuple[str, object]]", items)


# --- readers of single settings ------------------------------------------------------------------------------


def read_flag(node: Node) -> bool:
    """Read `true` or `false`."""
    if not isinstance(node.value, bool):
        node.refuse("true or false")
    return node.value


def read_any_text(node: Node) -> str:
    """Read any text. Others judge its meaning."""
    if not isinstance(node.value, str):
        node.refuse("a text")
    return str(node.value)


def read_database_name(node: Node) -> str:
    """Read a database's name. A URL in this place is refused, because messages show names."""
    if isinstance(node.value, str) and "://" in node.value:
        node.refuse('a name such as "default", not a URL')
    return Text(128)(node)


def read_schema(node: Node) -> str:
    """Read a schema's name. It is written into statements, and PostgreSQL cuts names at 63 bytes."""
    name = Text(63)(node)
    if not all(character.isalnum() or character in "_- " for character in name):
        node.refuse("a name of letters, digits, underscores, hyphens and spaces, without quotes")
    return name


def read_url(node: Node) -> Url:
    """Read a URL: a text, `{"env": "NAME"}` or `{"file": "/run/…"}`."""
    return _read_secret(node, Url, "a database URL")


def read_password(node: Node) -> Password:
    """Read a password: a text, `{"env": "NAME"}` or `{"file": "/run/…"}`."""
    return _read_secret(node, Password, "a password")


def _read_secret(node: Node, make: type[S], what: str) -> S:
    where = f"{node.origin}: {node.path}"
    if isinstance(node.value, str) and _is_line(node.value):
        return make(where, text=str(node.value))
    found = _fields(node, {"env": _read_variable, "file": _read_path})
    if len(found) != 1:
        node.refuse(f'{what}, {{"env": "NAME"}} or {{"file": "/run/…"}}')
    return make(where, **found)


def _read_variable(node: Node) -> str:
    # Somebody may have put the URL itself here, so it isn't shown.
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
    """Return the JSON of a settings file. Raises `SettingsError` if the file can't be read or isn't JSON."""
    try:
        content = Path(path).read_bytes().decode("utf-8")
    except (OSError, ValueError) as error:
        why = "it isn't UTF-8" if isinstance(error, UnicodeDecodeError) else getattr(error, "strerror", None) or error
        raise SettingsError(f"the settings file {path} can't be read: {why}") from None
    try:
        return json.loads(content, object_pairs_hook=_object, parse_constant=_refuse_constant)
    except json.JSONDecodeError as error:
        why = f"{error.msg} in line {error.lineno}, column {error.colno}"
    except RecursionError:
        why = "it is nested too deeply"
    except ValueError as error:  # a repeated name, a constant, or an integer of more digits than Python reads
        why = str(error).partition(";")[0]
    raise SettingsError(f"the settings file {path} isn't valid JSON: {why}")


def _object(pairs: list[tuple[str, object]]) -> dict[str, object]:
    found: dict[str, object] = {}
    for name, value in pairs:
        if name in found:  # `json` alone would silently keep the last one
            raise ValueError(f"{name[:60]!r} stands twice in the same object")
        found[name] = value
    return found


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} isn't a JSON number")
