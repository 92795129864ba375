"""The role `error` says why a row has died (Q17)."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.dialects import mysql

from rowlock import App, Context, Dead, Lease, QueueTable, Retry, SafeError
from rowlock.errors import ArgumentError, DeclarationError
from rowlock.model.attempts.settlement import Raised, Returned, TimedOut
from rowlock.types import RowsResult
from support.databases import Database
from support.dead_rows import PLACES, Mail, audited, without_a_key
from support.live import Live
from support.queue_tables import Queue, SteppedWorker
from support.waiting import wait_until_async

pytestmark = pytest.mark.sql("postgresql", "mariadb", "mysql")
SAFE = "failed: rowlock.errors.SafeError"


def errors(mail: Queue, name: str = "mail") -> dict[str | None, str | None]:
    """Return the dead rows' errors by their payloads."""
    return {row.payload: row.error for row in mail.live.app.queues.dead_rows(name, payloads=True).items}


@pytest.mark.core
@pytest.mark.parametrize("place", PLACES)
async def test_rows_get_their_causes_and_are_replayed_by_one(live: Live, form: str, place: str) -> None:
    # contract: Q17
    mail = Mail(live, form, place, "error")
    mail.broken = {"offline", "unsafe", "safe"}
    mail.errors = {"unsafe": ValueError("secret"), "safe": SafeError("100% full")}
    mail.add("offline", "unsafe", "safe", None, "fine", **mail.waiting)
    mail.add("used up", attempt=3, error="older", **mail.waiting)
    async with live.worker():
        await wait_until_async(lambda: len(errors(mail, mail.name)) == 5)
        causes = errors(mail, mail.name)
        assert (causes.pop(None) or "").startswith("corrupt_payload: the payload in mail.body is NULL")
        assert causes == {
            "offline": "failed: ConnectionError",
            "unsafe": "failed: ValueError",
            "safe": f"{SAFE}: 100% full",
            "used up": "attempts_exhausted",
        }
        mail.broken.clear()
        assert await asyncio.to_thread(mail.queues.replay, mail.name, error="connectionerror") == RowsResult(1)
        await wait_until_async(lambda: mail.runs.count(("offline", 1)) == 2)
        assert await asyncio.to_thread(mail.queues.purge, mail.name, error="%") == RowsResult(1)
    assert set(mail.dead()) == {"unsafe", None, "used up"}
    assert all(row.error is None for row in mail.rows() if row.body in ("offline", "fine"))
    assert all("error" not in detail for *_, detail in audited(live))


@pytest.mark.parametrize("has_table", [True, False])
async def test_each_row_of_a_batch_gets_its_own_cause(live: Live, form: str, has_table: bool) -> None:
    # contract: Q17
    mail = Queue(live, form, "attempt", "status", "error")
    outcomes = {"a": Dead("no address"), "b": Dead("no name"), "c": Dead("no address"), "d": Retry(), "e": None}

    @mail.subscribe(batch_size=8, max_attempts=1, dead_letter=mail.letters() if has_table else None)
    async def send(bodies: list[str]) -> list[Dead | Retry | None]:
        return [outcomes[body] for body in bodies]

    mail.add(*outcomes, status="waiting")
    async with live.worker():
        await wait_until_async(lambda: len(errors(mail)) == 4)
    address = "rejected: no address"
    assert errors(mail) == {"a": address, "b": "rejected: no name", "c": address, "d": "attempts_exhausted"}


def test_only_a_death_writes_the_column(live: Live, form: str) -> None:
    # contract: Q17
    mail = Queue(live, form, "attempt", "status", "error")
    retried, done, dead = mail.add("retried", "done", "dead", status="waiting", error="mine")
    mail.update(mail.table.c.id == dead, attempt=2)
    with SteppedWorker(mail, max_attempts=2, batch_size=3) as worker:
        worker.finish(worker.claim(3), Raised(OSError()), Returned(None), TimedOut())
    assert [mail.row(each).error for each in (retried, done, dead)] == ["mine", "mine", "timed_out"]


def test_the_setting_for_full_errors_stores_no_more(app_factory: Callable[..., App], database: Database) -> None:
    # contract: Q17
    live = Live(app_factory, database, errors="full")
    mail = Queue(live, "lease", "attempt", "status", "error")

    @mail.subscribe(max_attempts=1)
    def send(body: str) -> None:
        raise SafeError("x" * 900) if body == "long" else ValueError("secret")

    mail.add("long", "unsafe", status="waiting")
    live.app.run_burst()
    assert errors(mail) == {"long": f"{SAFE}: {'x' * 500}", "unsafe": "failed: ValueError"}


class Ascii(sa.TypeDecorator[str]):
    impl = sa.Text
    cache_ok = True

    def process_bind_param(self, value: str | None, dialect: Any) -> str | None:
        return value and value.encode("ascii").decode()


def strict_column(kind: str, dialect: str) -> tuple[Any, Any, list[Any], str | None]:
    """Return a column's declared type, its real type and constraints, and what it gets of a long summary."""
    is_mysql = dialect in {"mysql", "mariadb"}
    length = "length" if dialect == "sqlite" else "char_length"
    return {
        "declared length": (sa.String(36), sa.String(36), [], f"{SAFE}: 📮 "),
        "shorter than declared": (sa.Text, sa.String(35), [f"{length}(error) <= 35"], SAFE),
        "check": (sa.Text, sa.Text, ["error IN ('older', 'failed')"], "failed"),
        "no other text": (sa.Text, sa.Text, ["error = 'older'"], None),
        "no other value": (sa.Text, sa.Text, ["coalesce(error, '') = 'older'"], "older"),
        "character set": (*((sa.Text, mysql.TEXT(charset="latin1")) if is_mysql else (Ascii, sa.Text)), [], SAFE),
        "enum": (*[sa.Enum("older", "failed", name="cause")] * 2, [], "failed"),
        "other enum": (*[sa.Enum("older", "bounced", name="cause")] * 2, [], None),
    }[kind]


STRICT = ["check", "declared length", "shorter than declared", "no other text", "no other value", "character set"]


@pytest.mark.parametrize("kind", [*STRICT, "enum", "other enum"])
@pytest.mark.parametrize("place", ["table", "status"])
def test_a_value_that_the_column_refuses_is_shortened(
    live: Live, dialect: str, form: str, place: str, kind: str
) -> None:  # contract: Q17
    declared, real, checks, expected = strict_column(kind, dialect)
    mail = Queue(live, form, "attempt", "status", "error", types={"error": declared})
    name = "failed_mail" if place == "table" else "mail"
    columns = [
        sa.Column(c.name, real if c.name == "error" else c.type, primary_key=c.primary_key) for c in mail.table.c
    ]
    mail.execute(f"DROP TABLE IF EXISTS {name}")
    with live.store.engine().connect() as connection:
        sa.Table(name, sa.MetaData(), *columns, *map(sa.CheckConstraint, checks)).create(connection, checkfirst=True)

    @mail.subscribe(max_attempts=1, dead_letter=name if place == "table" else None)
    def send() -> None:
        raise SafeError("📮 is full")

    mail.add("a", status="waiting", error="older")
    live.app.run_burst()
    assert errors(mail) == {"a": expected}
    assert not live.app.queues.dead_rows("mail", error="📮 is empty")
    assert live.app.queues.replay("mail") == RowsResult(1)
    [row] = mail.rows()
    assert (row.status, row.error) == ("waiting", "older" if (kind, place) == ("no other value", "status") else None)


@pytest.mark.parametrize("place", PLACES)
def test_a_replay_empties_a_column_that_is_not_null(live: Live, place: str) -> None:
    # contract: Q17
    mail = Mail(live, "lease", place, "error", extra=[sa.CheckConstraint("error IS NOT NULL")])
    mail.add_dead("a", error="failed")
    assert mail.queues.replay(mail.name) == RowsResult(1)
    assert [row.error for row in mail.rows()] == [""]


@pytest.mark.parametrize("is_async", [False, True])
async def test_a_refused_value_keeps_the_writes_of_a_transactional_handler(
    live: Live, form: str, is_async: bool
) -> None:  # contract: Q17
    mail = Queue(live, form, "status", "error", extra=[sa.CheckConstraint("error = 'rejected'")])
    effects = mail.letters("effects")
    effect = effects.insert().values(id=1, body="written")

    def send(ctx: Context) -> Dead:
        ctx.connection.execute(effect)
        return Dead("no address")

    async def asend(ctx: Context) -> Dead:
        await ctx.aconnection.execute(effect)
        return Dead("no address")

    mail.subscribe(transactional=True, timeout=20)(asend if is_async else send)
    mail.add("a", status="waiting")
    async with live.worker():
        await mail.until(lambda rows: rows[0].status == "dead")
    assert (errors(mail), mail.bodies(effects)) == ({"a": "rejected"}, ["written"])


@pytest.mark.databases("sqlite", reason="Q17: only its triggers can keep a failed statement, or end a transaction")
@pytest.mark.parametrize(("how", "expected"), [("FAIL", {"a": "rejected"}), ("ROLLBACK", {})])
def test_a_trigger_that_refuses_a_value_doubles_and_loses_nothing(live: Live, how: str, expected: Any) -> None:
    # contract: Q17, L8
    mail = Queue(live, "lease", "attempt", "error")
    letters, effects = mail.letters("failed_mail"), mail.letters("effects")
    refuse = f"WHEN length(NEW.error) > 10 BEGIN SELECT RAISE({how}, 'too long'); END"
    mail.execute(f"CREATE TRIGGER refuses AFTER INSERT ON failed_mail {refuse}")

    @mail.subscribe(transactional=True, timeout=20, max_attempts=3, backoff=3_600, dead_letter=letters)
    def send(ctx: Context) -> Dead:
        ctx.connection.execute(effects.insert().values(id=1, body="written"))
        return Dead("no address")

    mail.add("a")
    live.app.run_burst()
    assert errors(mail) == expected
    assert len(mail.bodies(letters)) == len(mail.bodies(effects)) == len(expected) == 1 - len(mail.rows())


def test_a_selection_ignores_case_but_not_accents(live: Live) -> None:
    # contract: Q17
    mail = Mail(live, "lease", "status", "error")
    for error in ("Überlauf", "Uberlauf"):
        mail.add_dead("x", error=error)
    assert [row.error for row in mail.queues.dead_rows("mail", error="überLAUF").items] == ["Überlauf"]


def test_a_selection_has_pages_and_a_total(live: Live) -> None:
    # contract: Q16, Q17
    mail = Mail(live, "lease", "table", "error")
    for error in ("a_b", "axb", None, "A_B", "", "a_b/\\'"):
        mail.add_dead("x", error=error)
    first = mail.queues.dead_rows("mail", error="a_b", limit=2)
    rest = mail.queues.dead_rows("mail", error="a_b", after=first.next)
    assert [row.error for row in first.items + rest.items] == ["a_b", "A_B", "a_b/\\'"]
    assert (first.total, rest.total, mail.queues.dead_rows("mail", limit=1).total) == (3, None, 6)
    assert mail.queues.purge("mail", error="/\\'") == RowsResult(1)
    assert mail.queues.purge("mail", error="axb", ids=[first.next]) == RowsResult(0, not_dead=1)


def test_a_purge_by_error_keeps_another_death_of_the_same_id(live: Live) -> None:
    # contract: Q17
    mail, letters = without_a_key(live, "error")
    for error in ("timed_out", "rejected"):
        mail.add(error, table=letters, id=1, error=error)
    assert live.app.queues.purge("mail", error="rejected") == RowsResult(1)
    assert mail.bodies(letters) == ["timed_out"]


@pytest.mark.parametrize("error", [None, "", " ", 7, "\0"])
def test_a_wrong_error_changes_nothing(live: Live, error: Any) -> None:
    # contract: Q17
    mail = Mail(live, "lease", "status", "error")
    mail.add_dead("a", error="failed: 7")
    with pytest.raises(ArgumentError, match="error"):
        mail.queues.purge("mail", error=error)
    assert mail.dead() == ["a"]


def test_a_table_needs_a_text_column_for_the_role(live: Live) -> None:
    # contract: Q17
    mail = Mail(live, "lease", "status")
    with pytest.raises(ArgumentError, match="'mail' stores no errors"):
        mail.queues.purge("mail", error="failed")
    with pytest.raises(DeclarationError, match="the error column 'attempt' is Integer, but it must store text"):
        QueueTable(mail.table, id="id", error="attempt", lease="locked_until", claim=Lease())
