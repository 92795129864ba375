"""An order that survives crashes and waits for a person, without a slot: `python examples/orders.py`."""

import os
from dataclasses import dataclass

import sqlalchemy as sa
from sqlalchemy.exc import IntegrityError

from rowlock import App, Context, Dead, Signal

URL = os.environ.get("DATABASE_URL", "sqlite:///orders.db")
app = App(URL, max_attempts=5, timeout=60)

metadata = sa.MetaData()
accepted = sa.Table("accepted_order", metadata, sa.Column("id", sa.Integer, primary_key=True))
ledger = sa.Table("order_ledger", metadata, sa.Column("payment", sa.String(40)), sa.Column("cents", sa.Integer))


@dataclass(frozen=True)
class Decision:
    approved: bool
    by: str


approval = Signal[Decision]("approval")


def pay(cents: int, idempotency_key: str) -> str:
    """Stands for a payment provider, which ignores a second request with the same key."""
    print(f"paid {cents} cents")
    return f"receipt {idempotency_key}"


def void(idempotency_key: str) -> None:
    """Stands for the provider, which voids the key: it refunds that payment, or refuses it if it arrives later."""
    print(f"voided {idempotency_key}")


def ship(labels: list[str]) -> str:
    """Stands for the carrier, which can't bring a parcel back."""
    return f"shipped {', '.join(labels)}"


def book(ctx: Context, payment: str, cents: int) -> None:
    ctx.connection.execute(ledger.insert().values(payment=payment, cents=cents))


def book_back(ctx: Context, payment: str) -> None:
    balance = sa.select(sa.func.sum(ledger.c.cents)).where(ledger.c.payment == payment)
    if cents := ctx.connection.scalar(balance):  # so a second refund finds nothing left
        book(ctx, payment, -cents)


@app.job(name="orders.label", keep_result="1h")
def label(order: int, parcel: int) -> str:
    return f"{order}-{parcel}"


@app.job(name="orders.refund", max_attempts=20)
def refund(ctx: Context, payment: str) -> None:
    """Undo a payment, which may never have been made or booked."""
    ctx.step("void", void, payment)
    ctx.transaction("book", book_back, ctx, payment)


@app.job(name="orders.fulfil", keep_result="30d")
def fulfil(ctx: Context, order: int, cents: int, cool_off: str = "14d") -> str:
    ctx.cancel_after("30d")
    # The refund voids this key. So it can't be the order's number, or a second try couldn't pay.
    payment = ctx.idempotency_key
    # This runs after a cancel, a refusal, three days without an answer, or the deadline.
    ctx.add_compensation("refund", refund.prepare(payment))
    ctx.step("charge", pay, cents, payment)
    ctx.transaction("book", book, ctx, payment, cents)
    labels = ctx.children("labels", [label.prepare(order, parcel) for parcel in range(3)])
    if not ctx.wait_signal("approval", approval, timeout="3d").approved:
        raise Dead("the order wasn't approved")
    ctx.sleep("cool off", cool_off)
    ctx.point_of_no_return()
    return ctx.step("ship", ship, labels)


def accept_order(engine: sa.Engine, order: int, cents: int, cool_off: str = "14d") -> int | None:
    """Start an order, and return its job's id. Return None if the order has been accepted before.

    The order's row refuses a repeated request. The job's key can't, because it is free again after a refund.
    """
    with engine.connect() as connection:
        try:
            connection.execute(accepted.insert().values(id=order))
        except IntegrityError:
            return None
        job = fulfil.using(connection, key=f"order:{order}").enqueue(order, cents, cool_off)
        connection.commit()
    return job.id


if __name__ == "__main__":
    app.migrate()
    engine = sa.create_engine(URL)
    metadata.create_all(engine)
    order = 7
    while (job := accept_order(engine, order, 1_990, cool_off="1s")) is None:
        print(f"order {order} has been accepted before, so this demo takes the next one")
        order += 1
    with app.worker_thread():
        fulfil.using(key=f"order:{order}").signal(approval, Decision(approved=True, by="ada"))
        print(fulfil.wait_result(job, timeout=60))
