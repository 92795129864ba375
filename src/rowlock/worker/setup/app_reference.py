"""References to an application: `shop`, `shop:app` or `shop:create_app("production")`."""

import ast
import re
from operator import attrgetter
from types import ModuleType
from typing import Any, NamedTuple

_NAME = r"[^\W\d]\w*(?:\.[^\W\d]\w*)*"
_REFERENCE = re.compile(rf"({_NAME})(?::({_NAME})(\(.*\))?)?")


class AppReference(NamedTuple):
    """A parsed reference to an application: a module, an optional attribute, and a factory's arguments."""

    module: str
    attribute: str = ""
    arguments: tuple[list[Any], dict[str, Any]] | None = None

    @classmethod
    def parse(cls, text: str) -> AppReference | None:
        """Return the reference, or None if the text isn't one. As in gunicorn, arguments must be literals."""
        parsed = _REFERENCE.fullmatch(text)
        if parsed is None:
            return None
        if parsed[3] is None:
            return cls(parsed[1], parsed[2] or "")
        try:
            match ast.parse(f"factory{parsed[3]}", mode="eval").body:
                case ast.Call(ast.Name(), args, keywords) if all(each.arg for each in keywords):
                    named = {str(each.arg): ast.literal_eval(each.value) for each in keywords}
                    return cls(parsed[1], parsed[2], ([ast.literal_eval(each) for each in args], named))
                case _:
                    return None
        except SyntaxError, ValueError, TypeError:
            return None

    def resolve(self, module: ModuleType) -> object:
        """Look up the attribute in `module`, and call it if needed. For a Flask app, return Rowlock's extension."""
        target = attrgetter(self.attribute)(module)
        if self.arguments is not None:
            target = target(*self.arguments[0], **self.arguments[1])
        match getattr(target, "extensions", None):
            case {"rowlock": extension}:
                extension.init_app(target)  # workers then use this Flask app
                return extension
            case _:
                return target
