"""Text search as a SQL condition on the job table.

Databases disagree about the case of non-ASCII letters. So case variants are computed here and passed to the dialect.
"""

import json
import re
from dataclasses import dataclass
from functools import cache

from sqlalchemy import BigInteger, ColumnElement, and_, column, or_

from rowlock.model.helpers.validation import parsed_job_id
from rowlock.store.sql_context import SqlContext

_COLUMNS = ("job", "key", "error_class", "error_category")
_PAYLOAD_COLUMNS = ("payload", "error_summary", "lock_name")
_CASED_PLANES_END = 0x20000
_SEPARATORS = " \n\"'\\,;:/?&()"
"""The characters that begin and end a `name=value` in plain text, such as a key, a URL or an error message."""
_CUT = "…"
"""The mark with which a list ends a text that it has cut."""
_QUOTED = rf"""(?<![^\s=:,\[{{])"(?>\\["\\]|[^"])*?(?:"|{_CUT}(?=, |$))"""
"""A JSON string where a value can begin. It ends at its closing quote, or where a list has cut it."""
_CUT_ARGUMENT = re.compile(rf",[^\w,]*{_CUT}$")
"""The end of a list's arguments, if it has cut the last one before its first letter."""
_WORD = re.compile(rf"job #?[0-9]+(?![^\s,])|(?:{_QUOTED}|\S)+", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class TextSearch:
    """Words that must all occur in a job. Without `payloads`, columns that can contain arguments aren't read."""

    words: tuple[str, ...]
    payloads: bool
    also: tuple[int, ...] | None = None
    """The ids of jobs that match through the rows of a feature. None until `with_features` has looked them up."""

    def condition(self, db: SqlContext) -> ColumnElement[bool]:
        """Return the condition that each word is the job's id, or occurs in one of its columns."""
        columns = _COLUMNS + (_PAYLOAD_COLUMNS if self.payloads else ())
        own = and_(*(_matches(db, columns, word) for word in self.words))
        return or_(own, column("id", BigInteger).in_(self.also)) if self.also else own

    def is_in(self, text: str) -> bool:
        """Return whether each word occurs in this text, by the same rules."""
        return all(any(_contains(text, each) for each in _patterns(word)) for word in self.words)


def words_of(search: str) -> tuple[str, ...]:
    """Split a search as a list joins arguments. `job 42` and `name="Ann Lee"` are one word each, without a comma."""
    words = [each.removesuffix(",") for each in _WORD.findall(_CUT_ARGUMENT.sub("", search)) if each != ","]
    return tuple(dict.fromkeys(words)) or (search,)  # without a word, all jobs would match


def id_of(word: str) -> int | None:
    """Return the id in "42", "#42", "job 42" or the id of a Django task's result, or None for any other word."""
    return parsed_job_id(word.lower().removeprefix("job ").removeprefix("#"))


def _matches(db: SqlContext, columns: tuple[str, ...], word: str) -> ColumnElement[bool]:
    options = [db.dialect.contains(columns, each) for each in _patterns(word)]
    if (id := id_of(word)) is not None:
        options.append(column("id", BigInteger) == id)
    return or_(*options)


def _contains(text: str, pattern: list[str]) -> bool:
    expression = "".join(f"[{re.escape(variants)}]" for variants in pattern)
    return re.search(expression, f" {text} ") is not None


def _patterns(word: str) -> list[list[str]]:
    """Return the ways in which a word can be stored, each as the `characters` of `Dialect.contains`."""
    start = word.removesuffix(_CUT) if any(map(str.isalnum, word)) else word  # a mere quote would match all jobs
    spellings = sorted({start, _escaped(start)})
    name, _, value = start.partition("=")
    is_json = word[0] + word[-1] in {'""', "[]", "{}"}  # as a list shows a positional argument
    if is_json or not name or not value.strip("="):  # Base64 ends with "=" or "=="
        return [in_any_case(each) for each in spellings]
    if start != word:
        return [in_any_case(each) for each in (f'"{name}":{value}', f'"{name}":"{_escaped(value)}', *spellings)]
    # Each pattern includes the value's end, or a cancel of `customer=4` would also hit customer 42.
    in_json = [f'"{name}":{value},', f'"{name}":{value}}}', f'"{name}":"{_escaped(value)}"']
    return [*map(in_any_case, in_json), *map(_between_separators, spellings)]


def _escaped(text: str) -> str:
    return json.dumps(text, ensure_ascii=False)[1:-1]


def in_any_case(text: str) -> list[str]:
    """Return a text as the `characters` of `Dialect.contains`."""
    return [_variants().get(_fold(character), character) for character in text]


def _between_separators(text: str) -> list[str]:
    # `path=a/b` must not match `path=a/b/c`. A space always separates, because one surrounds each column.
    separators = "".join(each for each in _SEPARATORS if each == " " or each not in text)
    return [separators if each == " " else each for each in in_any_case(f" {text} ")]


def _fold(character: str) -> str:
    upper = character.upper()
    return (upper if len(upper) == 1 else character).lower()[0]


@cache
def _variants() -> dict[str, str]:
    """Map each lowercase letter to a string of itself and its other case variants."""
    variants: dict[str, str] = {}
    for character in map(chr, range(_CASED_PLANES_END)):
        if (folded := _fold(character)) != character:
            variants[folded] = variants.get(folded, folded) + character
    return variants
