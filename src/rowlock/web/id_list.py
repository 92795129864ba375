"""Carry the ids of a preview through a form. They are compressed, because proxies limit the size of a request."""

import json
import re
import zlib
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Iterable, Mapping
from datetime import datetime
from itertools import accumulate, pairwise
from typing import Annotated
from urllib.parse import quote, unquote

import msgspec
from starlette.exceptions import HTTPException

MAX_IDS = 250_000
_URL_SAFE_BASE64 = re.compile(r"[A-Za-z0-9_=-]*")


def pack(ids: Mapping[str, list[int]]) -> str:
    """Encode ids by database name. Each line has a name, and the differences between neighbouring ids."""
    lines = (
        " ".join([quote(name), *(str(id - before) for before, id in pairwise([0, *sorted(schema_ids)]))])
        for name, schema_ids in ids.items()
        if schema_ids
    )
    return _compress("\n".join(lines))


def unpack(packed: str) -> dict[str, list[int]]:
    """Decode the ids of each database, in ascending order. Raises HTTPException (400) if the list is corrupt."""
    lines = _decompress(packed).splitlines()
    gaps_by_schema = {name: gaps.split() for name, _, gaps in (line.partition(b" ") for line in lines)}
    are_numbers = all(gaps and all(gap.isdigit() and len(gap) < 20 for gap in gaps) for gaps in gaps_by_schema.values())
    if not are_numbers or sum(map(len, gaps_by_schema.values())) > MAX_IDS:
        raise _damaged_error()
    return {unquote(name): list(accumulate(map(int, gaps))) for name, gaps in gaps_by_schema.items()}


def pack_texts(ids: Iterable[str]) -> str:
    """Encode the ids of a queue table's rows, which can be any text."""
    return _compress(json.dumps(list(ids)))


def unpack_texts(packed: str, max_ids: int) -> list[str]:
    """Decode the result of `pack_texts`. Raises HTTPException (400) if the list is corrupt."""
    try:
        ids = msgspec.json.decode(_decompress(packed), type=list[str])
    except msgspec.DecodeError, UnicodeDecodeError:
        raise _damaged_error() from None
    if len(ids) > max_ids:
        raise _damaged_error()
    return ids


def pack_times(times: Mapping[str, datetime]) -> str:
    """Encode the time of a preview in each declared database, since their clocks can differ."""
    return _compress(msgspec.json.encode(times).decode())


def unpack_times(packed: str) -> dict[str, datetime]:
    """Decode the result of `pack_times`. Raises HTTPException (400) if it is corrupt."""
    try:
        return msgspec.json.decode(_decompress(packed), type=dict[str, Annotated[datetime, msgspec.Meta(tz=True)]])
    except msgspec.DecodeError, UnicodeDecodeError:
        raise _damaged_error() from None


def _compress(text: str) -> str:
    return urlsafe_b64encode(zlib.compress(text.encode())).decode()


def _decompress(packed: str) -> bytes:
    if not _URL_SAFE_BASE64.fullmatch(packed):  # the decoder would skip other characters, or warn of them
        raise _damaged_error()
    reader = zlib.decompressobj()
    try:
        data = reader.decompress(urlsafe_b64decode(packed), 20 * MAX_IDS)
    except ValueError, zlib.error:
        raise _damaged_error() from None
    if not reader.eof:
        raise _damaged_error()
    return data


def _damaged_error() -> HTTPException:
    return HTTPException(400, "The form's list of ids is damaged. Open the preview again.")


def split_ids(ids: Mapping[str, list[int]], count: int) -> tuple[dict[str, list[int]], dict[str, list[int]]]:
    """Return the first `count` ids and the others, both by database name."""
    first: dict[str, list[int]] = {}
    rest: dict[str, list[int]] = {}
    for name, schema_ids in ids.items():
        if schema_ids[:count]:
            first[name] = schema_ids[:count]
        if schema_ids[count:]:
            rest[name] = schema_ids[count:]
        count = max(count - len(schema_ids), 0)
    return first, rest


def count_ids(ids: Mapping[str, list[int]]) -> int:
    """Return the number of ids in all databases."""
    return sum(map(len, ids.values()))
