"""Carry the ids of a preview through a form. They are compressed, because proxies limit the size of a request."""

from __future__ import annotations

import zlib
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Iterable
from itertools import accumulate, pairwise

from starlette.exceptions import HTTPException

MAX_IDS = 250_000


def pack(ids: Iterable[int]) -> str:
    """Encode ids as the compressed differences between neighbours."""
    gaps = " ".join(str(id - before) for before, id in pairwise([0, *sorted(ids)]))
    return urlsafe_b64encode(zlib.compress(gaps.encode())).decode()


def unpack(packed: str) -> list[int]:
    """Decode the ids, in ascending order. Raises HTTPException (400) if the list is corrupt."""
    damaged = HTTPException(400, "The form's list of jobs is damaged. Open the preview again.")
    reader = zlib.decompressobj()
    try:
        gaps = reader.decompress(urlsafe_b64decode(packed), 20 * MAX_IDS).split()
    except (ValueError, zlib.error):
        raise damaged from None
    if not reader.eof or len(gaps) > MAX_IDS or not all(gap.isdigit() and len(gap) < 20 for gap in gaps):
        raise damaged
    return list(accumulate(map(int, gaps)))
