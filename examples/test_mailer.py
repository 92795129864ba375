"""How mailer.py is tested: `pytest examples/test_mailer.py`. It needs no server, though the program does.

A test case has a SQLite file of its own. Letters are claimed and settled there by the same code; only who has them is
remembered in memory, in place of the row locks. `@pytest.mark.rowlock("postgresql")` runs a test on a server.
"""

from collections.abc import Iterator
from email.message import EmailMessage
from typing import Any

import mailer
import pytest
from mailer import Base, Letter, Sent
from sqlalchemy import Select, select
from sqlalchemy.orm import Session

from rowlock.testing import TestApp, context


@pytest.fixture
def posted(monkeypatch: pytest.MonkeyPatch) -> list[EmailMessage]:
    """What the mail server got."""
    posted: list[EmailMessage] = []
    monkeypatch.setattr(mailer, "post", posted.append)
    return posted


@pytest.fixture
def case() -> Iterator[TestApp]:
    with TestApp(mailer.app) as case:
        Base.metadata.create_all(case.engine())
        yield case


def add(case: TestApp, *addresses: str) -> None:
    with Session(case.engine()) as session, session.begin():
        session.add_all(Letter(address=address, subject="Welcome") for address in addresses)


def column(case: TestApp, statement: Select[Any]) -> list[Any]:
    with Session(case.engine()) as session:
        return list(session.scalars(statement))


def test_a_letter_is_sent_and_booked(case: TestApp, posted: list[EmailMessage]) -> None:
    add(case, "ann@example.org", "bob@example.org")
    assert case.drain() == 2
    assert [message["To"] for message in posted] == ["ann@example.org", "bob@example.org"]
    assert column(case, select(Sent.address)) == ["ann@example.org", "bob@example.org"]
    assert column(case, select(Letter.id)) == []


def test_a_letter_that_was_posted_twice_is_booked_once(
    case: TestApp, posted: list[EmailMessage], monkeypatch: pytest.MonkeyPatch
) -> None:
    def lose_the_answer(message: EmailMessage) -> None:
        posted.append(message)
        if len(posted) == 1:
            raise TimeoutError("accepted, but nobody heard of it")

    monkeypatch.setattr(mailer, "post", lose_the_answer)
    add(case, "ann@example.org")
    assert case.drain() == 1
    assert [str(error) for _, error in case.failures] == ["accepted, but nobody heard of it"]
    assert column(case, select(Sent.letter)) == []
    case.advance(minutes=1)
    assert case.drain() == 1
    assert column(case, select(Sent.letter)) == [1]
    first, second = (message["Message-ID"] for message in posted)
    assert first == second
    assert first.endswith("@shop.example>")


def test_what_can_not_be_sent_is_put_aside(case: TestApp, posted: list[EmailMessage]) -> None:
    add(case, "nobody")
    assert case.drain() == 1
    assert posted == []
    assert column(case, select(Letter.id)) == []
    assert column(case, select(mailer.undeliverable.c.address)) == ["nobody"]


def test_the_handler_alone(posted: list[EmailMessage]) -> None:
    with Session() as session:
        mailer.send.handler(Letter(id=7, address="ann@example.org", subject="Hello"), context(connection=session))
        [sent] = session.new
    assert (sent.letter, sent.address) == (7, "ann@example.org")
