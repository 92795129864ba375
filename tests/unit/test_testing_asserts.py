import textwrap
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, TypedDict
from uuid import UUID

import msgspec
import pytest
import sqlalchemy as sa

from rowlock import App
from rowlock.errors import ArgumentError, CorruptPayload
from rowlock.testing import TestApp, context
from support.signatures import taking

app = App("sqlite:////nowhere/at/all.db")


@dataclass(frozen=True)
class Base:
    article: int


@dataclass(frozen=True)
class Notify(Base):
    channel: str = "web"


@dataclass(frozen=True)
class OldNotify:
    number: int


class Words(msgspec.Struct):
    words: list[str]


class Typed(TypedDict):
    a: int


@app.job(
    max_attempts=1,
    timeout=30,
    name="notify",
    aliases=("tell",),
    accepts=[taking(OldNotify, lambda o: Notify(o.number))],
)
def notify(input: Notify) -> None: ...


@app.job(max_attempts=1, timeout=30, name="charge")
def charge() -> None:
    raise RuntimeError


@app.job(max_attempts=1, timeout=30, name="invoice")
def send_invoice(order: int) -> None: ...


words = app.declare("words", signature=taking(Words), max_attempts=1, timeout=30)
typed = app.declare("typed", signature=taking(Typed), max_attempts=1, timeout=30)
earlier = app.declare("earlier", signature=taking(OldNotify), max_attempts=1, timeout=30)


@pytest.fixture
def t() -> Iterator[TestApp]:
    with TestApp(app, now=datetime(2027, 3, 1, tzinfo=UTC), allow_failures=True) as case:
        yield case


def says(text: str) -> str:
    return textwrap.dedent(text).strip()


def test_returns_the_matches(t: TestApp) -> None:
    # contract: X1
    ids = [notify.using(key=f"k{n}").enqueue(Notify(n)).id for n in range(3)]
    found = t.assert_enqueued(notify)
    assert [record.input for record in found] == [Notify(0), Notify(1), Notify(2)]
    assert [record.record.id for record in found] == ids
    assert t.enqueued(notify) == found
    assert t.enqueued(charge) == []


def test_finds_by_every_value(t: TestApp) -> None:
    # contract: X1
    notify.using(key="k", queue="q").enqueue(Notify(1, "mail"))
    notify.enqueue(Notify(1))
    charge.enqueue()
    words.enqueue(Words(["a", "b"]))
    typed.enqueue({"a": 3})
    t.assert_enqueued(notify, count=2)
    t.assert_enqueued(notify, where={"article": 1}, count=2)  # of the base class
    t.assert_enqueued(notify, where={"article": 1, "channel": "mail"}, key="k", queue="q", state="pending", count=1)
    t.assert_enqueued(notify, where={"channel": "web"}, count=1)
    t.assert_enqueued(notify, queue="default", count=1)
    t.assert_enqueued(words, where={"words": ["a", "b"]})
    t.assert_enqueued(typed, where={"a": 3})
    t.assert_enqueued(charge)
    t.assert_enqueued(charge, state="dead", count=0)
    send_invoice.enqueue(7)
    t.assert_enqueued(send_invoice, where={"order": 7})  # a single value has the parameter's name
    t.refute_enqueued(send_invoice, where={"order": 8})
    t.refute_enqueued(notify, where={"channel": "fax"})
    t.refute_enqueued(notify, key="other")
    t.refute_enqueued(notify, queue="other")
    t.refute_enqueued(notify, state="succeeded")


@pytest.mark.parametrize("key", [7, 0, UUID(int=7)])
def test_a_key_is_matched_as_it_was_enqueued(t: TestApp, key: int | UUID) -> None:
    # contract: X1
    t.refute_enqueued(send_invoice, key=key)
    send_invoice.using(key=key).enqueue(7)
    t.assert_enqueued(send_invoice, key=key, count=1)
    with pytest.raises(AssertionError):
        t.refute_enqueued(send_invoice, key=key)
    assert context(send_invoice, key=key).key == str(key)


@pytest.mark.parametrize("filters", [{"key": 7.0}, {"key": b"7"}, {"key": True}, {"key": ""}, {"queue": ["default"]}])
def test_a_filter_that_can_never_match_is_refused(t: TestApp, filters: dict[str, Any]) -> None:
    # contract: X1
    with pytest.raises(ArgumentError):
        t.refute_enqueued(send_invoice, **filters)


def test_counts_what_has_run_already(t: TestApp) -> None:
    # contract: X1, X2
    notify.enqueue(Notify(1))
    t.drain()
    t.assert_enqueued(notify, count=1)
    t.assert_enqueued(notify, state="succeeded", count=1)
    t.refute_enqueued(notify, state="pending")


def test_finds_records_under_an_alias_and_of_an_earlier_type(t: TestApp) -> None:
    # contract: J4, J10
    earlier.enqueue(OldNotify(7))
    with t.engine().begin() as connection:
        connection.execute(sa.text("UPDATE rowlock_job SET job = 'tell'"))
    t.assert_enqueued(notify, where={"article": 7, "channel": "web"}, count=1)


def test_a_failure_shows_near_misses(t: TestApp) -> None:
    # contract: X1
    notify.using(key="k").enqueue(Notify(1, "mail"))
    notify.using(delay=90).enqueue(Notify(2))
    charge.enqueue()
    charge.enqueue()
    t.drain()
    with pytest.raises(AssertionError) as failure:
        t.assert_enqueued(notify, where={"article": 2, "channel": "mail"}, state="pending")
    assert str(failure.value) == says(
        """
        expected at least one job named 'notify' with article=2, channel='mail', state 'pending', but found none
          closest:
            #2 pending, due in 0:01:30, queue 'default': Notify(article=2, channel='web')
              channel is 'web', not 'mail'
            #1 succeeded, queue 'default', key 'k': Notify(article=1, channel='mail')
              state is 'succeeded', not 'pending'; article is 1, not 2
          other jobs: charge (2)
        """
    )


def test_a_wrong_count_shows_what_matches(t: TestApp) -> None:
    # contract: X1
    notify.enqueue(Notify(1))
    charge.enqueue()
    t.drain()
    with pytest.raises(AssertionError) as failure:
        t.assert_enqueued(charge, count=2)
    assert str(failure.value) == says(
        """
        expected 2 jobs named 'charge', but found 1
          found:
            #2 dead, failed, queue 'default': None
          other jobs: notify (1)
        """
    )
    with pytest.raises(AssertionError, match="expected 0 jobs named 'charge', but found 1"):
        t.assert_enqueued(charge, count=0)


def test_a_failure_says_when_nothing_was_enqueued(t: TestApp) -> None:
    # contract: X1
    with pytest.raises(AssertionError) as failure:
        t.assert_enqueued(charge)
    assert str(failure.value) == says(
        """
        expected at least one job named 'charge', but found none
          other jobs: none
        """
    )


def test_a_negative_assertion_shows_the_matches(t: TestApp) -> None:
    # contract: X1
    notify.enqueue(Notify(1))
    notify.enqueue(Notify(2))
    with pytest.raises(AssertionError) as failure:
        t.refute_enqueued(notify, where={"article": 2})
    assert str(failure.value) == says(
        """
        expected no job named 'notify' with article=2, but found 1:
            #2 pending, due now, queue 'default': Notify(article=2, channel='web')
        """
    )


def test_many_records_are_not_all_shown(t: TestApp) -> None:
    # contract: X1
    notify.enqueue_many([Notify(n) for n in range(1200)])
    assert len(t.enqueued(notify)) == 1200
    with pytest.raises(AssertionError, match=r"… and 1190 more$"):
        t.refute_enqueued(notify)


def test_an_undecodable_payload_does_not_match(t: TestApp) -> None:
    # contract: X1, W5
    notify.enqueue(Notify(1))
    with t.engine().begin() as connection:
        connection.execute(sa.text("""UPDATE rowlock_job SET payload = '{"article": "x"}'"""))
    [found] = t.assert_enqueued(notify)
    with pytest.raises(CorruptPayload):
        _ = found.input
    with pytest.raises(AssertionError, match=r"its arguments can't be read \(CorruptPayload\)"):
        t.assert_enqueued(notify, where={"article": 1})
    with t.engine().begin() as connection:
        connection.execute(sa.text("UPDATE rowlock_job SET fingerprint = 'another'"))
    with pytest.raises(LookupError):
        _ = t.enqueued(notify)[0].input


def test_a_misspelt_field_does_not_pass(t: TestApp) -> None:
    # contract: X1, Z1
    with pytest.raises(ArgumentError, match="'chanel', but job 'notify' has only input, article, channel"):
        t.refute_enqueued(notify, where={"chanel": "web"})
    with pytest.raises(ArgumentError, match="no parameters"):
        t.assert_enqueued(charge, where={"x": 1})
    with pytest.raises(ArgumentError, match="Use one of pending"):
        t.refute_enqueued(notify, state="done")


def test_a_foreign_job_is_refused(t: TestApp) -> None:
    # contract: X1, Z1
    other = App().declare("notify", max_attempts=1, timeout=30)
    with pytest.raises(ArgumentError, match="isn't in this application"):
        t.refute_enqueued(other)
    stranger: Any = notify.handler
    with pytest.raises(ArgumentError, match=r"@jobs\.job"):
        t.enqueued(stranger)
