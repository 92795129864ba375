"""The ids of a preview survive their way through a form, and a damaged list is refused."""

import pytest
from starlette.exceptions import HTTPException

from rowlock.web.id_list import pack, unpack


def test_the_whole_alphabet_is_accepted() -> None:
    ids = {"default": [number**3 for number in range(1, 2_000)]}
    packed = pack(ids)
    assert {"-", "_"} <= set(packed)
    assert unpack(packed) == ids


@pytest.mark.parametrize("character", ["!", "+"])
def test_another_character_is_refused(character: str) -> None:
    with pytest.raises(HTTPException) as refusal:
        unpack(character + pack({"default": [1]}))
    assert refusal.value.status_code == 400
