"""Telling another system what happened, exactly if it happened: an outbox.

    python examples/outbox.py

pays two orders and tells a web hook of each. A small receiver in this program stands in for the other system, and loses
its first answer; HOOK_URL names a real one. The rows are in shop.db, in the folder you are in; DATABASE_URL names
another database. docs/guides/other-systems/outbox.md says more, also about brokers.

The message is the job of a job. It is written in the transaction of the order, so it exists exactly if the order is
paid. A worker sends it until the receiver has accepted it: at least once, each time with the same Idempotency-Key. What
the receiver answered is written in the transaction that ends the job: exactly once.
"""

import json
import os
import threading
import time
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, HTTPServer
from urllib.request import HTTPRedirectHandler, Request, build_opener

from sqlalchemy import String, create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from rowlock import App, Backoff, Context

DATABASE = os.environ.get("DATABASE_URL", "sqlite:///shop.db")
app = App(DATABASE)


class Base(DeclarativeBase): ...


class Order(Base):
    __tablename__ = "customer_order"
    id: Mapped[int] = mapped_column(primary_key=True)
    status: Mapped[str] = mapped_column(String(20))


class Delivery(Base):
    """What the receiver answered, for each message that it has accepted."""

    __tablename__ = "delivery"
    record: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    receipt: Mapped[str] = mapped_column(String(200))


@dataclass(frozen=True)
class OrderPaid:
    order: int


def pay(session: Session) -> Order:
    """Your program's part: the order and its message, in one transaction."""
    order = Order(status="paid")
    session.add(order)
    session.flush()  # gives it its id
    forward.using(session).enqueue(OrderPaid(order.id))
    return order


@app.job(name="shop.forward", max_attempts=50, timeout=20, backoff=Backoff(base=1, cap=600), transactional=True)
def forward(ctx: Context, event: OrderPaid) -> None:
    """The worker's part. What `post` raises is a failed attempt, and the message is sent again later."""
    receipt = post({"event": "paid", "order": event.order}, key=f"order:{event.order}:paid")
    ctx.session.add(Delivery(record=ctx.id, receipt=receipt))


class NoRedirects(HTTPRedirectHandler):
    """urllib would follow a redirect without the body, and report a success."""

    def redirect_request(self, *_: object) -> None:
        return None


def post(body: dict[str, object], key: str) -> str:
    """Sends, and returns when the other side has accepted."""
    headers = {"Content-Type": "application/json", "Idempotency-Key": key}
    request = Request(os.environ["HOOK_URL"], json.dumps(body).encode(), headers)
    with build_opener(NoRedirects).open(request, timeout=5) as answer:
        return answer.read().decode()


# --- to try it out --------------------------------------------------------------------------------------------


class Receiver(BaseHTTPRequestHandler):
    """The other system: it accepts each key once, whatever it is sent."""

    accepted: dict[str, bytes] = {}

    def do_POST(self) -> None:
        key, body = self.headers["Idempotency-Key"], self.rfile.read(int(self.headers["Content-Length"]))
        if key in self.accepted:
            print(f"receiver: {key} once more, known already", flush=True)
        else:
            print(f"receiver: {key} {body.decode()}", flush=True)
            self.accepted[key] = body
            if len(self.accepted) == 1:
                return  # accepted, but its answer is lost
        self.send_response(200)
        self.end_headers()
        self.wfile.write(f"receipt for {key}".encode())

    def log_message(self, format: str, *args: object) -> None: ...


def main() -> None:
    if "HOOK_URL" not in os.environ:
        server = HTTPServer(("127.0.0.1", 0), Receiver)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        os.environ["HOOK_URL"] = f"http://127.0.0.1:{server.server_port}/"

    engine = create_engine(DATABASE)
    Base.metadata.create_all(engine)
    app.migrate()  # makes Rowlock's own tables, for the first enqueue
    with Session(engine) as session, session.begin():
        before = session.query(Delivery).count()
        pay(session)
        pay(session)

    with app.worker_thread(), Session(engine) as session:
        while session.query(Delivery).count() < before + 2:
            session.rollback()  # the next look is to see what has changed
            time.sleep(0.1)
        for delivery in session.query(Delivery).order_by(Delivery.record):
            print(f"delivery of job {delivery.record}: {delivery.receipt}")


if __name__ == "__main__":
    main()
