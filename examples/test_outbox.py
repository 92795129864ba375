"""How outbox.py is tested: `pytest examples/test_outbox.py`."""

import threading
from collections.abc import Iterator
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, HTTPServer

import outbox
import pytest
from outbox import Base, Delivery, OrderPaid, forward
from sqlalchemy.orm import Session

from rowlock.testing import TestApp


@dataclass
class Hook:
    """A receiver that notes the keys it gets, and answers as long as it is told to."""

    keys: list[str] = field(default_factory=list)
    answers: bool = True


@pytest.fixture
def hook(monkeypatch: pytest.MonkeyPatch) -> Iterator[Hook]:
    hook = Hook()

    class Request(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            self.rfile.read(int(self.headers["Content-Length"]))
            hook.keys.append(self.headers["Idempotency-Key"])
            if hook.answers:
                self.send_response(200)
                self.end_headers()
                self.wfile.write(b"thank you")

        def log_message(self, format: str, *args: object) -> None: ...

    with HTTPServer(("127.0.0.1", 0), Request) as server:
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        monkeypatch.setenv("HOOK_URL", f"http://127.0.0.1:{server.server_port}/")
        yield hook
        server.shutdown()
        thread.join()


@pytest.fixture
def case() -> Iterator[TestApp]:
    with TestApp(outbox.app) as case:
        Base.metadata.create_all(case.engine())
        yield case


def receipts(case: TestApp) -> list[str]:
    with Session(case.engine()) as session:
        return [delivery.receipt for delivery in session.query(Delivery)]


def test_a_message_is_there_exactly_if_its_order_is(case: TestApp) -> None:
    with Session(case.engine()) as session, session.begin():
        order = outbox.pay(session).id
    with pytest.raises(ZeroDivisionError), Session(case.engine()) as session, session.begin():
        outbox.pay(session)
        raise ZeroDivisionError
    [message] = case.assert_enqueued(forward, count=1)
    assert message.input == OrderPaid(order)


def test_a_lost_answer_is_asked_for_again_and_kept_once(case: TestApp, hook: Hook) -> None:
    with Session(case.engine()) as session, session.begin():
        outbox.pay(session)

    hook.answers = False
    assert case.drain() == 1
    assert len(case.failures) == 1
    assert receipts(case) == []

    hook.answers = True
    case.advance(seconds=1)
    assert case.drain() == 1
    assert receipts(case) == ["thank you"]
    assert hook.keys == ["order:1:paid", "order:1:paid"]
    case.advance(days=1)
    assert case.drain() == 0
