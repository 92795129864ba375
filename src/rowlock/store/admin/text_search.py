"""Text search as a SQL condition on the job table.

Databases disagree about the case of non-ASCII letters. So case variants are computed here and passed to the dialect.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from functools import cache

from sqlalchemy import BigInteger, ColumnElement, and_, column, or_

from rowlock.model.validation import parsed_id
from rowlock.store.sql_context import SqlContext

_COLUMNS = ("job", "key", "error_class", "error_category")
_PAYLOAD_COLUMNS = ("payload", "error_summary", "lock_name")
_CASED_PLANES_END = 0x20000


@dataclass(frozen=True, slots=True)
class TextSearch:
    """Words that must all occur in a job. Without `payloads`, columns that can contain arguments aren't read."""

    words: tuple[str, ...]
    payloads: bool
    also: tuple[int, ...] | None = None
    """The ids of jobs that match through the rows of a feature. None until `with_features` has looked them up."""

    def condition(self, db: SqlContext) -> ColumnElement[bool]:
        """Return the condition that each word is the job's id, or a substring of one of its columns."""
        columns = _COLUMNS + (_PAYLOAD_COLUMNS if self.payloads else ())
        own = and_(*(_matches(db, columns, word) for word in self.words))
        return or_(own, column("id", BigInteger).in_(self.also)) if self.also else own

    def is_in(self, text: str) -> bool:
        """Return whether each word is a substring of this text, by the same rules."""
        folded = text.translate(_lowercase())
        return all(any(each.translate(_lowercase()) in folded for each in _spellings(word)) for word in self.words)


def id_of(word: str) -> int | None:
    """Return the job id that "42" or "#42" stands for, or None for any other word."""
    return parsed_id(word.removeprefix("#"))


def _matches(db: SqlContext, columns: tuple[str, ...], word: str) -> ColumnElement[bool]:
    options = [db.dialect.contains(columns, [_variants().get(_fold(c), c) for c in each]) for each in _spellings(word)]
    if (id := id_of(word)) is not None:
        options.append(column("id", BigInteger) == id)
    return or_(*options)


def _spellings(word: str) -> list[str]:
    """Return the word and its JSON-encoded forms. For example, `name=value` also matches `"name":"value"`."""
    spellings = {word, json.dumps(word, ensure_ascii=False)[1:-1]}
    name, _, value = word.partition("=")
    if name and value:
        spellings |= {f'"{name}":{value}', f'"{name}":"{value}'}
    return sorted(spellings)


def _fold(character: str) -> str:
    upper = character.upper()
    return (upper if len(upper) == 1 else character).lower()[0]


@cache
def _lowercase() -> dict[int, str]:
    return {ord(each): lower for lower, variants in _variants().items() for each in variants}


@cache
def _variants() -> dict[str, str]:
    """Map each lowercase letter to a string of itself and its other case variants."""
    variants: dict[str, str] = {}
    for character in map(chr, range(_CASED_PLANES_END)):
        if (folded := _fold(character)) != character:
            variants[folded] = variants.get(folded, folded) + character
    return variants
