"""Queue tables with every kind of key, payload, timestamp and name, in every claim form (Q1, Q4)."""

import json
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any
from uuid import UUID, uuid4

import pytest
import sqlalchemy as sa
from sqlalchemy.dialects import mysql, postgresql
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from rowlock import Context, Dead, Outcome, QueueTable, Retry
from support.databases import Database
from support.live import Live
from support.queue_tables import WHOLE_SECONDS, Epoch, Instant, Queue, claim_of
from support.waiting import wait_until_async

pytestmark = [pytest.mark.sql("postgresql"), pytest.mark.rest]


@pytest.fixture
def live(live_factory: Callable[..., Live]) -> Live:
    return live_factory(workers=1)


@dataclass(frozen=True)
class Mail:
    to: str


class Aware(sa.TypeDecorator[datetime]):
    """A type that rejects naive datetimes, as the usual SQLAlchemy recipe does."""

    impl = Instant
    cache_ok = True

    def process_bind_param(self, value: datetime | None, dialect: Any) -> datetime | None:
        if value is not None and value.tzinfo is None:
            raise TypeError("naive")
        return value if value is None or dialect.name == "postgresql" else value.astimezone(UTC).replace(tzinfo=None)

    def process_result_value(self, value: datetime | None, dialect: Any) -> datetime | None:
        return None if value is None else value.replace(tzinfo=UTC)


class Backwards(sa.TypeDecorator[str]):
    """A stand-in for an encrypted column. Only the type can decode the stored text."""

    impl = sa.Text
    cache_ok = True

    def process_bind_param(self, value: str | None, dialect: Any) -> str | None:
        return None if value is None else value[::-1]

    def process_result_value(self, value: str | None, dialect: Any) -> str | None:
        return None if value is None else value[::-1]


class Document(sa.TypeDecorator[Any]):
    impl = sa.JSON
    cache_ok = True


TIMES: dict[str, Callable[[str], Any]] = {
    "naive": lambda _: sa.DateTime().with_variant(mysql.DATETIME(fsp=6), "mysql", "mariadb"),
    "aware": lambda _: Aware(),
    "epoch": lambda _: Epoch(),
    "seconds": WHOLE_SECONDS.__getitem__,
    "utc": lambda dialect: mysql.TIMESTAMP(fsp=3, timezone=True) if dialect in {"mariadb", "mysql"} else Instant,
}
PAYLOADS: dict[str, tuple[Any, Callable[[str], Any], type]] = {
    "bytes": (sa.LargeBinary(200), str.encode, bytes),
    "json": (sa.JSON(), lambda to: {"to": to}, Mail),
    "jsonb": (sa.JSON().with_variant(postgresql.JSONB(), "postgresql"), lambda to: {"to": to}, Mail),
    "document": (Document(), lambda to: {"to": to}, Mail),
    "binary json": (sa.LargeBinary(200), lambda to: json.dumps({"to": to}).encode(), Mail),
    "own type": (Backwards(), lambda to: json.dumps({"to": to}), Mail),
    "own text": (Backwards(), str, str),
}
KEYS: dict[str, tuple[Any, Callable[[int], Any]]] = {
    "text": (sa.String(40), lambda n: f"Row '{n}' %s :x"),
    "uuid": (sa.Uuid(), lambda _: uuid4()),
    "uuid as text": (sa.Uuid(as_uuid=False), lambda _: str(uuid4())),
    "bytes": (sa.LargeBinary(16).with_variant(mysql.BINARY(16), "mysql", "mariadb"), lambda _: uuid4().bytes),
    "big": (sa.BigInteger(), lambda n: 2**62 + n),
}
STEPS = ["ack", "retry", "fail", "dead"]


def consumed(queue: Queue, takes: Any, name_of: Callable[[Any], str], **options: Any) -> Counter[str]:
    """Subscribe a handler that acks, retries, fails or gives up, depending on the row. Return its call counts."""
    seen: Counter[str] = Counter()
    letters = queue.letters(f"failed_{queue.table.name}")

    def send(mail: takes, ctx: Context) -> Outcome | None:
        name = name_of(mail)
        seen[name] += 1
        assert ctx.attempt == seen[name]
        if seen[name] == 1 and name == "fail":
            raise ValueError
        return {"retry": Retry(delay=0.001), "dead": Dead("no")}.get(name) if seen[name] == 1 else None

    send.__annotations__["mail"] = takes
    queue.subscribe(max_attempts=3, dead_letter=letters, **options)(send)
    queue.letters_there = letters  # type: ignore[attr-defined]
    return seen


async def finished(live: Live, queues: dict[str, tuple[Queue, Counter[str]]]) -> None:
    async with live.worker():
        for queue, _ in queues.values():
            await queue.until(lambda rows: not rows)
    for name, (queue, seen) in queues.items():
        assert seen == {"ack": 1, "retry": 2, "fail": 2, "dead": 1}, name
        assert len(queue.rows(queue.letters_there)) == 1, name  # type: ignore[attr-defined]


async def test_payloads_of_every_type(live: Live, form: str) -> None:
    # contract: Q1, Q4, Q6, W5
    queues = {}
    for name, (kind, written, takes) in PAYLOADS.items():
        queue = Queue(live, form, "attempt", "run_at", name=name.replace(" ", "_"), types={"payload": kind})
        name_of = {Mail: lambda mail: mail.to, bytes: bytes.decode}.get(takes, str)
        queues[name] = queue, consumed(queue, takes, name_of)
        queue.add(*map(written, STEPS))
    await finished(live, queues)
    for name, (queue, _) in queues.items():  # the dead letter has the original payload
        assert queue.rows(queue.letters_there)[0].body == PAYLOADS[name][1]("dead")  # type: ignore[attr-defined]


async def test_keys_and_times_of_every_type(live: Live, form: str, dialect: str) -> None:
    # contract: Q1, Q5, Q8, L2
    queues = {}
    for name, (kind, made) in KEYS.items():
        queue = Queue(live, form, "attempt", "run_at", name=f"by_{name}".replace(" ", "_"), id_type=kind)
        queues[name] = queue, consumed(queue, str, str)
        for n, step in enumerate(STEPS):
            queue.add(step, id=made(n))
    for name, made in TIMES.items():
        types = dict.fromkeys(("run_at", "lease", "processed_at"), made(dialect))
        queue = Queue(live, form, "attempt", "run_at", name=f"in_{name}", types=types)
        queues[name] = queue, consumed(queue, str, str)
        now = datetime.now(UTC)
        queue.add(*STEPS, run_at=now if name == "aware" else now.replace(tzinfo=None))
    await finished(live, queues)


async def test_names_that_need_quotes_and_a_schema(live: Live, form: str, database: Database) -> None:
    # contract: Q1, Q2, Z2
    schema = None
    if database.dialect == "postgresql":
        schema = "Post office"
        with live.store.engine().connect() as connection:
            connection.execute(sa.schema.CreateSchema(schema))
    metadata = sa.MetaData()
    names = {
        "id": "order",
        "group": "group",
        "priority": "from",
        "run_at": "when",
        "attempt": "select",
        "payload": "key: %s",
        "headers": "Header",
    }
    if form == "lease":
        names |= {"lease": "until", "token": "to"}
    kinds = {"id": sa.Integer, "priority": sa.Integer, "run_at": Instant, "attempt": sa.Integer, "lease": Instant}
    columns = [
        sa.Column(name, kinds.get(role, sa.String(60)), primary_key=role == "id") for role, name in names.items()
    ]
    table = sa.Table("table", metadata, *columns, sa.Column("a.b", sa.Integer), schema=schema)
    described = QueueTable(table, claim=claim_of(form, None, "{group}-{order}"), **names)
    with live.store.engine().connect() as connection:
        table.create(connection)
        rows = [{"order": n, "group": "in", "key: %s": step, "Header": '{"a": "b"}'} for n, step in enumerate(STEPS, 1)]
        connection.execute(table.insert(), rows)
    seen: list[tuple[str, Mapping[str, str]]] = []

    @live.jobs.subscribe(described, group="in", max_attempts=2, dead_letter="dead", transactional=True)
    def send(body: str, ctx: Context) -> Outcome | None:
        seen.append((body, ctx.headers))
        return {"retry": Retry(), "dead": Dead("no")}.get(body)

    def left() -> list[Any]:
        with live.store.engine().connect() as connection:
            return [tuple(row) for row in connection.execute(sa.select(table.c.order, table.c.group))]

    async with live.worker():
        await wait_until_async(lambda: sorted(left()) == [(2, "dead"), (4, "dead")], what=lambda: f"{left()}, {seen}")
    assert all(headers == {"a": "b"} for _, headers in seen)


class Base(DeclarativeBase): ...


class Letter(Base):
    __tablename__ = "letter"
    number: Mapped[UUID] = mapped_column(primary_key=True)
    to: Mapped[str] = mapped_column("recipient", sa.String(50))
    tries: Mapped[int] = mapped_column(default=0)
    sent_at: Mapped[datetime | None] = mapped_column(Instant)
    until: Mapped[datetime | None] = mapped_column(Instant)


async def test_a_table_without_payload_passes_the_row_to_the_handler(live: Live, form: str) -> None:
    # contract: Q4, Q1, L8
    with live.store.engine().connect() as connection:
        Base.metadata.create_all(connection)
        rows = [{"number": uuid4(), "recipient": to} for to in ("a", "b", "c")]
        connection.execute(Letter.__table__.insert(), rows)
    lease: dict[str, Any] = {"lease": Letter.until} if form == "lease" else {}
    described = QueueTable(
        Letter,
        id="number",
        attempt="tries",
        processed_at="sent_at",
        claim=claim_of(form, None, "{number}"),
        attempt_from=0,
        **lease,
    )
    seen: list[tuple[str, int]] = []

    @live.jobs.subscribe(described, transactional=True)
    def send(letter: Letter, ctx: Context) -> None:
        seen.append((letter.to, letter.tries))
        assert isinstance(letter.number, UUID)
        ctx.session.add(Letter(number=uuid4(), to=f"answer to {letter.to}", sent_at=datetime.now(UTC)))

    def read(statement: Any) -> Any:
        with live.store.engine().connect() as connection:
            return connection.execute(statement).all()

    queue = Queue(live, form, "attempt", "run_at", payload=False, extra=[sa.Column("to", sa.String(9))])
    others: list[dict[str, Any]] = []

    @queue.subscribe(batch_size=2)
    async def send_rows(rows: list[dict[str, Any]]) -> None:
        others.extend(rows)

    with live.store.engine().connect() as connection:
        connection.execute(queue.table.insert(), [{"id": n, "to": f"{n}"} for n in (1, 2, 3)])
    unsent = sa.select(Letter.to).where(Letter.sent_at.is_(None))
    async with live.worker():
        await queue.until(lambda rows: not rows and not read(unsent))
    answers = read(sa.select(Letter.to, Letter.tries).order_by(Letter.to))
    counted = 0 if form == "row lock" else 1  # the row has what its claim has written
    assert sorted(seen) == [("a", counted), ("b", counted), ("c", counted)]
    assert answers == [("a", 1), ("answer to a", 0), ("answer to b", 0), ("answer to c", 0), ("b", 1), ("c", 1)]
    assert [(row["id"], row["to"]) for row in others] == [(1, "1"), (2, "2"), (3, "3")]
    assert set(others[0]) == {column.name for column in queue.table.c}


@pytest.mark.databases("postgresql", "mariadb", "mysql", reason="Q1: all of SQLite's integers have 64 bits")
async def test_an_id_column_may_be_wider_than_its_declared_type(live: Live, form: str, dialect: str) -> None:
    # contract: Q1, Q2
    mail = Queue(live, form, key="one at a time")
    mail.execute(f"ALTER TABLE mail {'ALTER id TYPE BIGINT' if dialect == 'postgresql' else 'MODIFY id BIGINT'}")
    for n in range(9):
        mail.execute("INSERT INTO mail (id, body) VALUES (:id, 'a')", id=2**40 + n)
    seen: list[Any] = []

    @mail.subscribe(workers=3)
    async def send(body: str, ctx: Context) -> None:
        seen.append(ctx.id)

    async with live.worker():
        await mail.until_empty()
    assert sorted(seen) == [2**40 + n for n in range(9)]
