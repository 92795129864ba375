"""Quoted annotations with undefined names. tests/user/test_lazy_annotations.py has those without quotes."""

from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, ClassVar
from uuid import UUID, uuid4

import msgspec

import rowlock
from rowlock import Id
from rowlock.model.payload.annotations import FieldPath
from rowlock.model.payload.class_layouts import layout_of
from rowlock.model.payload.codec import wire_type

if TYPE_CHECKING:
    from decimal import Decimal


@dataclass
class Order:
    rate: ClassVar[Decimal]
    id: UUID
    parent: Id[Order]


class Line(msgspec.Struct, kw_only=True):
    rate: ClassVar[Decimal]
    item: str
    count: int = 1
    order: int
    tags: list[str] = []


def test_a_class_variable_needs_no_type() -> None:  # contract: J3
    codec, order = wire_type(Order, where="job"), Order(uuid4(), uuid4())
    assert codec.decode(codec.encode(order, 1_000)) == order


def test_the_defaults_of_a_struct_are_found_without_its_signature() -> None:  # contract: J3
    assert layout_of(Line, Line, FieldPath("job", "Line"), None).defaults.keys() == {"count", "tags"}


def test_one_module_reads_annotations() -> None:
    # Ruff bans the functions that read them, but it can't ban an attribute.
    files = Path(rowlock.__file__).parent.rglob("*.py")
    assert [file.name for file in files if b"__annotat" in file.read_bytes()] == ["introspection.py"]
