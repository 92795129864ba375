# shop.py
import os
from pathlib import Path

from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from rowlock import App, Context, Signal

URL = os.environ.get("DATABASE_URL", "sqlite:///shop.db")
app = App(URL, max_attempts=3, timeout="30s", errors="full")


class Base(DeclarativeBase): ...


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    item: Mapped[str]


@app.job
def send_invoice(order_id: int) -> None:
    if Path("outage").exists():
        raise ConnectionError("the mail server is down")
    print(f"invoice for order {order_id}")


def place_order(session: Session, item: str) -> int:
    order = Order(item=item)
    session.add(order)
    session.flush()  # gives the order its id
    send_invoice.using(session).enqueue(order.id)
    if item == "unicorn":
        raise ValueError("sold out")
    return order.id


@app.job
def export_orders(ctx: Context) -> None:
    print(f"exporting, attempt {ctx.attempt}")
    if ctx.attempt == 1:
        os._exit(1)  # ends the worker at once, as a power cut would
    print("exported")


@app.job(schedule="0 6 * * *", catch_up="latest", transactional=True)
def report(ctx: Context) -> None:
    print("orders so far:", ctx.session.query(Order).count())


should_ship = Signal[bool]("should ship")


def charge(order_id: int, payment: str) -> None:
    print(f"charging order {order_id}")


def refund(order_id: int, payment: str) -> None:
    print(f"refunding order {order_id}")


@app.job
def fulfil(ctx: Context, order_id: int) -> None:
    payment = ctx.idempotency_key
    ctx.step("charge", charge, order_id, payment)
    if ctx.wait_signal("decision", should_ship, timeout="3d"):
        ctx.step("ship", print, f"shipping order {order_id}")
    else:
        ctx.step("refund", refund, order_id, payment)


def check_out(session: Session, item: str) -> None:
    order_id = place_order(session, item)
    fulfil.using(session, key=f"order:{order_id}").enqueue(order_id)


def mark_packed(order_id: int) -> None:
    fulfil.using(key=f"order:{order_id}").signal(should_ship, True)


def withdraw(order_id: int) -> None:
    fulfil.using(key=f"order:{order_id}").signal(should_ship, False)
