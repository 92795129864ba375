"""Carry the ids of a preview through a form. They are compressed, because proxies limit the size of a request."""

from __future__ import annotations

import re
import zlib
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Mapping
from itertools import accumulate, pairwise
from urllib.parse import quote, unquote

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
    return urlsafe_b64encode(zlib.compress("\n".join(lines).encode())).decode()


def unpack(packed: str) -> dict[str, list[int]]:
    """Decode the ids of each database, in ascending order. Raises HTTPException (400) if the list is corrupt."""
    damaged_error = HTTPException(400, "The form's list of jobs is damaged. Open the preview again.")
    if not _URL_SAFE_BASE64.fullmatch(packed):  # the decoder would skip other characters, or warn of them
        raise damaged_error
    reader = zlib.decompressobj()
    try:
        lines = reader.decompress(urlsafe_b64decode(packed), 20 * MAX_IDS).splitlines()
    except (ValueError, zlib.error):
        raise damaged_error from None
    gaps_by_schema = {name: gaps.split() for name, _, gaps in (line.partition(b" ") for line in lines)}
    are_numbers = all(gaps and all(gap.isdigit() and len(gap) < 20 for gap in gaps) for gaps in gaps_by_schema.values())
    if not (reader.eof and are_numbers) or sum(map(len, gaps_by_schema.values())) > MAX_IDS:
        raise damaged_error
    return {unquote(name): list(accumulate(map(int, gaps))) for name, gaps in gaps_by_schema.items()}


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
