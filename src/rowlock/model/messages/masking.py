"""Hide the passwords of URLs in messages."""

import re
from collections.abc import Iterator
from urllib.parse import unquote

# An unencoded password can contain any character, so these patterns take the longest part that could be one.
_PASSWORD = re.compile(r"[^:]*:(.*)@", re.DOTALL)
_WHOLE_OPTION = re.compile(r".+?(?=&[\w-]+=|\Z)", re.DOTALL)
_OPTION_NAME = re.compile(r"[?&;\s]([^?&;\s=]*)=")
_SECRET_NAME = re.compile(r"pass|pwd|secret|token|key|cred|dsn|conninfo", re.IGNORECASE)


def masked_url(url: str) -> str:
    """Return the URL without its password and its secret options. A string that isn't a URL is hidden altogether."""
    return mask_urls(url) if re.match(r"\s*[\w+.:-]+://", url) else "***"


def mask_urls(text: str) -> str:
    """Return `text` without the passwords and secret options of the URLs in it. If in doubt, this hides too much."""
    before, slashes, rest = text.partition("://")
    parts = [before, slashes]
    position = 0
    # Find all secrets before replacing one. In `user:a@host?password=b@c`, the first hides the name of the second.
    for start, end in sorted(_secret_spans(rest)):
        if start > position:
            parts += [rest[position:start], "***"]
        position = max(position, end)
    return "".join([*parts, rest[position:]])


def is_secret_option(name: str) -> bool:
    """Return whether the URL option with this name can have a secret as its value."""
    return _SECRET_NAME.search(name) is not None


def _secret_spans(text: str) -> Iterator[tuple[int, int]]:
    """Yield the start and the end of each possible secret in the text after a URL's scheme. They can overlap."""
    if password := _PASSWORD.match(text):
        yield password.span(1)
    for option in _WHOLE_OPTION.finditer(text):
        # A mistyped separator can put a second name inside the value: `sslmode=require?password=…`.
        for name in _OPTION_NAME.finditer(text, *option.span()):
            if is_secret_option(unquote(name[1])):
                yield name.end(), option.end()
