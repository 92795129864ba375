"""Rows and signals that another program writes, and bursts on tables that can't store a delay."""

import json
import threading
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from pathlib import PurePath
from typing import Any

import pytest
import sqlalchemy as sa
from pydantic import BaseModel, Field, field_validator
from sqlalchemy.dialects.postgresql import JSONB

from rowlock import Access, Backoff, Context, Retry, Signal
from rowlock.errors import ArgumentError, StartRefused
from support.live import Live
from support.queue_tables import Queue
from support.shop import Shop, only_logic, open_shop
from support.starting import prepare
from support.visitor import Visitor
from support.waiting import BOUND

shop = pytest.fixture(open_shop)


class Upload(BaseModel):
    file: str = Field(alias="fileName")
    total: Decimal | None = None

    @field_validator("file")
    @classmethod
    def without_folders(cls, file: str) -> str:
        return PurePath(file).name


@dataclass
class Plain:
    file: str

    def __post_init__(self) -> None:
        self.file = PurePath(self.file).name


BODY = {"fileName": "../../etc/passwd", "total": 9.95, "added": True}
CLEAN = Upload(fileName="passwd", total=Decimal("9.95"))


@pytest.mark.parametrize("column", [sa.Text, sa.JSON().with_variant(JSONB, "postgresql")], ids=["text", "json"])
def test_a_handler_gets_what_its_class_makes_of_a_row(live: Live, column: Any) -> None:  # contract: Q4, Q12
    uploads, files = (Queue(live, "lease", name=name, types={"payload": column}) for name in ("upload", "file"))
    seen: list[Any] = []

    @uploads.subscribe(batch_size=4)
    def take_models(batch: list[Upload]) -> None:
        seen.extend(batch)

    @files.subscribe()
    def take_dataclass(upload: Plain) -> None:
        seen.append(upload)

    as_stored: Any = json.dumps if column is sa.Text else dict
    uploads.add(as_stored(BODY))
    files.add(as_stored({"file": "../a"}))
    with live.store.engine().begin() as connection:
        take_models.insert(CLEAN, connection=connection, id=1)
    assert uploads.bodies()[0] in ('{"fileName":"passwd","total":"9.95"}', {"fileName": "passwd", "total": "9.95"})
    live.app.run_burst()
    assert sorted(seen, key=repr) == [Plain("a"), CLEAN, CLEAN]


@only_logic
@pytest.mark.parametrize(("body", "expected"), [(BODY, CLEAN), ({"file": "../a"}, Plain("a"))])
def test_a_job_gets_what_its_class_makes_of_a_signal_in_json(shop: Shop, body: Any, expected: Any) -> None:
    # contract: Q4
    uploaded = Signal[type(expected)](f"uploaded {type(expected).__name__}")

    @shop.job()
    def wait(ctx: Context) -> None:
        shop.calls.append(ctx.wait_signal("upload", uploaded, timeout="1h"))

    id = wait.enqueue().id
    shop.t.app.steps.signal(id, uploaded.name, json.dumps(body))
    assert (shop.run(id), shop.calls) == ("succeeded", [expected])


@only_logic
def test_a_signal_in_json_is_refused_if_its_value_cant_be_stored(shop: Shop) -> None:  # contract: Q4
    class Visit(BaseModel):
        at: datetime

    visited = Signal[Visit]("visited")
    with pytest.raises(ArgumentError, match=r"Visit\.at"):
        shop.t.app.steps.signal(shop.day.enqueue(1).id, visited.name, '{"at": "2030-01-01T00:00:00"}')


async def test_a_dead_row_of_a_fifo_moves_to_the_named_table_with_its_group(live: Live, form: str) -> None:
    # contract: Q6
    outbox = Queue(live, form, "group", "attempt")

    @outbox.subscribe(fifo=True, max_attempts=1, dead_letter="failed_mail")
    def send(body: str) -> None:
        assert body == "good"

    with pytest.raises(StartRefused, match="failed_mail"):  # somebody who meant a group learns that here
        await prepare(live.app)
    letters = outbox.letters()
    outbox.add("bad", "good", kind="customer 7")
    outbox.add("bad", kind="failed_mail")
    async with live.worker():
        await outbox.until_empty()
    assert [row.kind for row in outbox.rows(letters)] == ["customer 7", "failed_mail"]


@pytest.mark.main
@pytest.mark.databases("sqlite", "postgresql", reason="MySQL and MariaDB refuse JSON of this depth")
def test_a_row_whose_json_is_too_deep_is_named(live: Live) -> None:  # contract: W7
    deep = "[" * 2_000 + "]" * 2_000
    with suppress(RecursionError):
        json.loads(deep)
        pytest.skip("this Python reads JSON of that depth")
    inbox = Queue(live, "lease", payload=False, extra=[sa.Column("data", sa.JSON)])

    @inbox.subscribe()
    def take(row: dict[str, Any]) -> None: ...

    inbox.execute(f"INSERT INTO mail (id, data) VALUES (71, '{deep}'), (72, '[]')")
    named = "1 row of mail can't be read: id 71"
    assert named in [problem.summary for problem in live.app.status().problems]
    assert "id 71" in Visitor(live.app.dashboard(authorize=lambda _request: Access("ann"))).text("/")


# --- bursts -----------------------------------------------------------------------------------------------------------


def run_burst(live: Live) -> None:
    stopper = threading.Timer(BOUND, live.app.stop)
    stopper.start()
    has_ended_by_itself = live.app.run_burst()
    stopper.cancel()
    stopper.join()
    assert has_ended_by_itself


@pytest.mark.parametrize("options", [{}, {"fifo": True}, {"max_attempts": 9, "dead_letter": "failed_mail"}], ids=str)
def test_a_burst_ends_although_a_row_keeps_failing(live: Live, form: str, options: dict[str, Any]) -> None:
    # contract: K1, Q5
    mail = Queue(live, form, "attempt", "group")
    mail.letters()
    starts: list[str] = []

    @mail.subscribe(backoff=Backoff(base=300, cap=300), **options)
    def send(body: str) -> None:
        starts.append(body)
        assert body != "bad"

    mail.add("bad", "behind", kind="a")
    mail.add("good", kind="b")
    run_burst(live)
    assert sorted(starts) == (["bad", "good"] if "fifo" in options else ["bad", "behind", "good"])
    assert "bad" in mail.bodies()


@pytest.mark.parametrize(("role", "asks_for_delay"), [("run_at", False), ("group", False), ("attempt", True)])
def test_rows_with_unlimited_attempts_dont_take_turns_in_a_burst(live: Live, role: str, asks_for_delay: bool) -> None:
    # contract: K1, Q5
    mail = Queue(live, "lease", role)
    starts: list[str] = []

    @mail.subscribe(workers=1)
    def send(body: str) -> None:
        starts.append(body)
        raise Retry(delay=60) if asks_for_delay else OSError

    bodies = [str(n) for n in range(30)]  # together, they take longer than a backoff
    mail.add(*bodies)
    run_burst(live)
    assert set(starts) == set(bodies)
