"""A deploy adds, changes or removes the return annotation of a step's function while its job waits."""

# contract: U3, Z4

from __future__ import annotations  # many users' modules still have string annotations

from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any, TypedDict
from uuid import UUID

import pydantic
import pytest

from rowlock import Context
from support.shop import Shop, only_logic, open_shop

shop = pytest.fixture(open_shop)
DUE = datetime(2030, 1, 1, tzinfo=UTC)
PRICE = Decimal("1.50")
UNTYPED = "no annotation"
WEBHOOK = {"$datetime": "2030-01-01T00:00:00+00:00", "$tagged": {"$tuple": [1]}, "$$UUID": 1}


class Offer(TypedDict):
    due: datetime


class Counts(TypedDict):
    parcels: int


class Quote(pydantic.BaseModel):
    cents: int
    currency: str = "EUR"


class Event(pydantic.BaseModel, extra="allow"): ...


@dataclass
class Invoice:
    price: Decimal
    notes: dict[str, Any]


@dataclass
class InvoiceWithTax(Invoice):
    tax: int = 0


@dataclass
class LooseInvoice:
    price: Any
    notes: dict[str, Any]


class Order:
    """A job that has saved `value` under the annotation `before`, and sleeps."""

    def __init__(self, shop: Shop, value: object, before: object) -> None:
        self.shop = shop
        self.annotation = before

        @shop.job()
        def order(ctx: Context) -> None:
            def quote():
                return value

            if self.annotation is not UNTYPED:
                quote.__annotations__["return"] = self.annotation
            result = ctx.step("quote", quote)
            ctx.sleep("delivery", 60)
            shop.calls.append(result)

        self.id = order.enqueue().id
        assert shop.run(self.id) == "pending"

    def resume(self, annotation: object) -> str:
        self.annotation = annotation
        return self.shop.run(self.id)


def test_annotating_a_function_exposes_no_tag(shop: Shop) -> None:
    assert Order(shop, {"due": DUE}, UNTYPED).resume(dict) == "succeeded"
    assert shop.calls == [{"due": DUE}]


@only_logic
@pytest.mark.parametrize(
    ("value", "before", "after"),
    [
        ([{"due": [DUE]}], UNTYPED, list[dict[str, Any]]),
        ({"pair": (1, {2})}, UNTYPED, dict[str, object] | None),
        (DUE, UNTYPED, object),
        (DUE, UNTYPED, datetime),
        ({"due": DUE}, UNTYPED, Offer),
        ({7: PRICE}, UNTYPED, dict[int, Decimal]),
        ((b"pdf", UUID(int=7)), UNTYPED, tuple[bytes, str | UUID]),
        ([Quote(cents=5)], UNTYPED, list[Quote]),
        ({"event": Event(at=DUE)}, UNTYPED, dict[str, pydantic.BaseModel]),
        ({"body": WEBHOOK, "due": DUE}, UNTYPED, dict),
        (WEBHOOK, UNTYPED, dict),
        (WEBHOOK, dict, UNTYPED),
        ({"parcels": 2}, Counts, UNTYPED),
        (None, Decimal | None, UNTYPED),
        (PRICE, Decimal, Decimal | None),
        ([PRICE], list[Decimal], list[Decimal] | dict[str, Any]),
    ],
    ids=str,
)
def test_the_handler_gets_the_value_that_was_saved(shop: Shop, value: object, before: object, after: object) -> None:
    assert Order(shop, value, before).resume(after) == "succeeded"
    assert repr(shop.calls) == repr([value])


@only_logic
def test_a_class_with_an_untyped_field_can_get_another_field(shop: Shop) -> None:
    assert Order(shop, Invoice(PRICE, {"by": "mail"}), Invoice).resume(InvoiceWithTax) == "succeeded"
    assert shop.calls == [InvoiceWithTax(PRICE, {"by": "mail"})]


@pytest.mark.parametrize(
    ("value", "before", "after"),
    [
        (PRICE, Decimal, UNTYPED),
        ("7", str | UUID, UNTYPED),
        (UUID(int=7), str | UUID, dict),
        (b"pdf", bytes, str),
        (Quote(cents=5), Quote, UNTYPED),
        (Quote(cents=5), Quote, dict),
        ([{"due": DUE}], list[Offer] | None, list[Any] | None),
        ({"price": PRICE}, dict[str, Decimal], dict),
        (Invoice(PRICE, {}), Invoice, LooseInvoice),
        (DUE, UNTYPED, str),
        ({"due": DUE}, UNTYPED, Event),
        ({"due": DUE}, UNTYPED, pydantic.RootModel[Any]),
        ({"due": DUE}, UNTYPED, dict[str, dict[str, str]]),
    ],
    ids=str,
)
def test_a_value_that_would_change_stops_the_job_until_its_annotation_is_back(
    shop: Shop, value: object, before: object, after: object
) -> None:
    order = Order(shop, value, before)
    assert (order.resume(after), shop.calls) == ("dead", [])
    job = shop.t.jobs.get(order.id)
    assert job.error_class == "rowlock.errors.StepError"
    assert "'quote'" in job.error_summary
    shop.t.jobs.replay(order.id)
    assert (order.resume(before), shop.calls) == ("succeeded", [value])
