"""An order that survives crashes and waits for a person, without a slot: `python examples/orders.py`."""

from __future__ import annotations

import os
from dataclasses import dataclass

import sqlalchemy as sa

from rowlock import App, Context, Signal
from rowlock.errors import StepFailed

URL = os.environ.get("DATABASE_URL", "sqlite:///orders.db")
app = App(URL, max_attempts=5, timeout=60)

metadata = sa.MetaData()
ledger = sa.Table("order_ledger", metadata, sa.Column("receipt", sa.String(40)), sa.Column("cents", sa.Integer))


@dataclass(frozen=True)
class Decision:
    approved: bool
    by: str


approval = Signal[Decision]("approval")


def pay(cents: int, idempotency_key: str) -> str:
    """Stands for a payment provider, which ignores a second request with the same key."""
    print(f"paid {cents} cents")
    return f"receipt {idempotency_key}"


def book(ctx: Context, receipt: str, cents: int) -> None:
    ctx.connection.execute(ledger.insert().values(receipt=receipt, cents=cents))


@app.job(name="orders.label", keep_result="1h")
def label(order: int, parcel: int) -> str:
    return f"{order}-{parcel}"


@app.job(name="orders.fulfil", keep_result="30d")
def fulfil(ctx: Context, order: int, cents: int, cool_off: str = "14d") -> str:
    receipt = ctx.step("charge", pay, cents, f"{ctx.id}:charge")
    ctx.transaction("book", book, ctx, receipt, cents)
    try:
        labels = ctx.children("labels", [label.prepare(order, parcel) for parcel in range(3)])
        if ctx.wait_signal("approval", approval, timeout="3d").approved:
            ctx.sleep("cool off", cool_off)
            return f"shipped {', '.join(labels)}"
    except StepFailed:  # a label has failed, or nobody has answered
        pass
    refund = ctx.step("refund", pay, -cents, f"{ctx.id}:refund")
    ctx.transaction("book refund", book, ctx, refund, -cents)
    return "refunded"


if __name__ == "__main__":
    app.migrate()
    metadata.create_all(sa.create_engine(URL))
    with app.worker_thread():
        job = fulfil.using(key="order:7").enqueue(7, 1_990, cool_off="1s")
        fulfil.using(key="order:7").signal(approval, Decision(approved=True, by="ada"))
        print(fulfil.wait_result(job.id, timeout=60))
