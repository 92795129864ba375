"""An outbox in another library's shape works, or is refused before a row runs (Q3, Q12)."""

from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from enum import Enum, IntEnum
from typing import Any
from uuid import UUID, uuid4

import pytest
import sqlalchemy as sa
from sqlalchemy.dialects import mysql

from rowlock import App, Dead, Lease, QueueTable
from rowlock.errors import DeclarationError, StartRefused
from support.databases import Database
from support.live import Live
from support.queue_tables import FORMS, Instant, Queue, SteppedWorker

pytestmark = pytest.mark.sql

FLAG = {"types": {"status": sa.Boolean}, "words": {"waiting": False, "done": True}}
ROLES: dict[str, Any] = {"lease": "until", "processed_at": "sent_at", "token": "holder", "status": "state"}


def publish(body: str) -> Dead | None:
    return Dead("torn") if body == "torn" else None


Step = IntEnum("Step", "new running done dead")
Phase = Enum("Phase", "new done")


class Coded(sa.TypeDecorator[Any]):
    """A custom type that stores each of its values as a code."""

    impl = sa.SmallInteger
    cache_ok = True

    def __init__(self, *codes: tuple[Any, Any]) -> None:
        super().__init__()
        self.codes = codes

    def process_bind_param(self, value: Any, dialect: Any) -> Any:
        return dict(self.codes)[value]

    def process_result_value(self, value: Any, dialect: Any) -> Any:
        return {code: each for each, code in self.codes}[value]


class Letter(Coded):
    impl = sa.String(1)
    cache_ok = True


FLAGS: dict[str, tuple[Any, Any, Any]] = {  # the type, waiting and done
    "boolean": (sa.Boolean, False, True),
    "boolean by numbers": (sa.Boolean, 0, 1),
    "smallint": (sa.SmallInteger, 0, 1),
    "inverted": (sa.Integer, 1, 0),
    "numeric": (sa.Numeric(1, 0, asdecimal=False), 0, 1),
    "members": (sa.Integer, Step.new, Step.done),
    "custom IntEnum": (Coded((Step.new, 0), (Step.done, 1)), Step.new, Step.done),
    "custom Enum": (Coded((Phase.new, 0), (Phase.done, 1)), Phase.new, Phase.done),
    "custom letter": (Letter((False, "N"), (True, "Y")), False, True),
}


@pytest.mark.parametrize("has_dead_letter", [True, False])
@pytest.mark.parametrize("flag", FLAGS)
def test_a_flag_needs_only_waiting_and_done(live: Live, form: str, flag: str, has_dead_letter: bool) -> None:
    # contract: Q12
    check_flag(live, form, *FLAGS[flag], has_dead_letter=has_dead_letter)


@pytest.mark.core  # also with the lowest SQLAlchemy, whose BIT has no `python_type`
@pytest.mark.databases("mariadb", "mysql", reason="Q12: only their BIT is a number")
@pytest.mark.filterwarnings("ignore:Type object .*BIT.* OperatorClass")  # SQLAlchemy 2.1, at any comparison of a BIT
@pytest.mark.parametrize(("waiting", "done"), [(0, 1), (False, True)])
def test_a_bit_is_a_flag(live: Live, form: str, waiting: int, done: int) -> None:  # contract: Q12
    check_flag(live, form, mysql.BIT(1), waiting, done, has_dead_letter=True)


def check_flag(live: Live, form: str, kind: Any, waiting: Any, done: Any, *, has_dead_letter: bool) -> None:
    words = {"waiting": waiting, "done": done}
    outbox = Queue(live, form, "status", "attempt", "run_at", types={"status": kind}, words=words)
    letters = outbox.letters()
    options = {"max_attempts": 3, "dead_letter": letters} if has_dead_letter else {}
    outbox.subscribe(backoff=300, **options)(publish)
    outbox.add("paid", "torn", status=waiting)
    live.app.run_burst()
    rows = [(row.body, row.status) for row in outbox.rows() + outbox.rows(letters)]
    assert rows == [("paid", done), ("torn", waiting)], "a failed row never looks published"
    assert outbox.bodies(letters) == ["torn"] * has_dead_letter
    assert live.app.status().databases[0].dead == has_dead_letter


def test_a_boolean_status_refuses_what_it_cannot_store(live: Live) -> None:  # contract: Q6, Q12
    with pytest.raises(DeclarationError, match="bool"):
        Queue(live, "lease", "status", types=FLAG["types"])
    with pytest.raises(DeclarationError, match="needs a place"):
        Queue(live, "lease", "status", "attempt", **FLAG).subscribe(max_attempts=3)(publish)


@pytest.mark.parametrize(
    ("kind", "words", "reason"),
    [
        (sa.Text, {"waiting": None, "done": "sent"}, "waiting can't be None"),
        (sa.Boolean, {"waiting": None, "done": True}, "waiting can't be None"),
        (mysql.BIT(1), {"waiting": 0}, "both waiting and done"),
        (sa.Numeric(1), {"done": 1}, "both waiting and done"),
    ],
)
def test_a_status_without_a_needed_value_is_refused(kind: Any, words: Any, reason: str) -> None:  # contract: Q12
    outbox = sa.Table("outbox", sa.MetaData(), sa.Column("id", sa.Integer), sa.Column("state", kind))
    with pytest.raises(DeclarationError, match=reason):
        QueueTable(outbox, id="id", status="state", status_words=words)


@pytest.mark.parametrize(
    ("kind", "words", "expected"),
    [
        (sa.String(10), {"waiting": "new"}, ["running", "done", "dead"]),
        (sa.Enum(Step, native_enum=False), {"waiting": Step.new}, [Step.running, Step.done, Step.dead]),
        (sa.Integer, {"waiting": 0, "running": 1, "done": 2, "dead": -1}, [1, 2, -1]),
        (sa.Boolean, {"waiting": False, "running": None, "done": True, "dead": None}, [False, True, False]),
    ],
    ids=["text", "members", "numbers", "flag"],
)
def test_a_status_keeps_its_default_words(live: Live, kind: Any, words: Any, expected: list[Any]) -> None:
    # contract: Q12
    outbox = Queue(live, "lease", "status", "token", types={"status": kind, "token": sa.String(8)}, words=words)
    while_running = []

    @outbox.subscribe(backoff=300)
    def send(body: str) -> Dead | None:
        if body == "paid":
            while_running.append(outbox.rows()[0].status)
        return publish(body)

    outbox.add("paid", "torn", status=words["waiting"])
    live.app.run_burst()
    assert while_running + [row.status for row in outbox.rows()] == expected


@pytest.mark.parametrize("form", FORMS[1:])
@pytest.mark.parametrize("follows_advice", [False, True])
def test_a_rejected_status_names_its_remedy(
    live: Live, form: str, follows_advice: bool, caplog: pytest.LogCaptureFixture
) -> None:  # contract: Q12
    words = {"waiting": "new", "done": "sent", "dead": "failed"} | ({"running": "new"} if follows_advice else {})
    check: Any = sa.CheckConstraint("status IN ('new', 'sent', 'failed')")
    outbox = Queue(live, form, "status", words=words, extra=[check])
    outbox.subscribe()(publish)
    outbox.add("paid", status="new")
    live.app.run_burst()
    assert outbox.rows()[0].status == ("sent" if follows_advice else "new")
    assert any("status_words" in each and "'running': 'running'" in each for each in caplog.messages) != follows_advice


@pytest.mark.sql("postgresql", "mariadb")
@pytest.mark.parametrize("kind", [sa.Uuid(), sa.Uuid(as_uuid=False), sa.Uuid(native_uuid=False), sa.String(36)])
def test_each_token_is_a_valid_uuid(live: Live, kind: Any) -> None:  # contract: Q8
    outbox = Queue(live, "lease", "token", types={"token": kind})
    outbox.add(*"abcdefgh")
    with SteppedWorker(outbox) as worker:
        assert all(worker.claim() for _ in range(8))
    assert [UUID(str(row.token)).version for row in outbox.rows()] == [4] * 8


def table(name: str = "outbox", *not_null: str) -> sa.Table:
    types = {"body": sa.Text, "state": sa.String(9), "holder": sa.String(40), "until": Instant, "sent_at": Instant}
    columns = [sa.Column(column, type, nullable=column not in not_null) for column, type in types.items()]
    tries = sa.Column("tries", sa.Integer)
    return sa.Table(name, sa.MetaData(), sa.Column("id", sa.Integer, primary_key=True), *columns, tries)


def described(outbox: sa.Table) -> QueueTable:
    return QueueTable(outbox, id="id", payload="body", attempt="tries", claim=Lease(), **ROLES)


def test_a_lease_that_is_declared_not_null_is_refused() -> None:  # contract: Q3
    with pytest.raises(DeclarationError, match="'until' is declared NOT NULL"):
        described(table("outbox", "until"))


@pytest.mark.parametrize("where", ["outbox", "failed"])
@pytest.mark.parametrize("column", ["until", "sent_at", "holder"])
def test_a_column_that_only_the_server_has_as_not_null_is_refused(
    app: App, engine: sa.Engine, column: str, where: str
) -> None:  # contract: Q3
    for name in ("outbox", "failed"):
        table(name, column if name == where else "").create(engine)
    app.subscribe(described(table()), max_attempts=1, dead_letter=table("failed"))(publish)
    with pytest.raises(StartRefused, match=f"'{where}'.*'{column}' is NOT NULL"):
        app.run_burst()


def run_outbox(app: App, engine: sa.Engine, model: sa.Table) -> list[Any]:
    """Run a good and a torn row of the table "outbox", and return their states."""
    with engine.begin() as conn:
        rows = [{"id": id, "body": body} for id, body in enumerate(["paid", "torn"], 1)]
        conn.execute(table().insert().values(state="waiting", holder=""), rows)
    app.subscribe(described(model))(publish)
    app.run_burst()
    with engine.connect() as conn:
        return list(conn.scalars(sa.text("SELECT state FROM outbox ORDER BY id")))


@pytest.mark.parametrize(("on_server", "in_model"), [("holder", "holder"), ("", "sent_at")], ids=["token", "optional"])
def test_a_not_null_that_does_no_harm_is_accepted(app: App, engine: sa.Engine, on_server: str, in_model: str) -> None:
    # contract: Q3
    table("outbox", on_server).create(engine)
    assert run_outbox(app, engine, table("outbox", in_model)) == ["done", "dead"]


@pytest.fixture
def restricted_url(migrated_database: Database, engine: sa.Engine, dialect: str) -> Iterator[sa.URL]:
    """The URL of a user who may only read and write rows."""
    user = f"clerk_{uuid4().hex[:8]}"
    rights = "SELECT, INSERT, UPDATE, DELETE"
    create, drop = [f"CREATE USER {user}"], [f"DROP USER {user}"]
    if dialect == "postgresql":
        create += [f"GRANT USAGE ON SCHEMA public TO {user}"]
        create += [f"GRANT {rights} ON ALL TABLES IN SCHEMA public TO {user}"]
        create += [f"ALTER DEFAULT PRIVILEGES GRANT {rights} ON TABLES TO {user}"]
        create += [f"GRANT USAGE ON ALL SEQUENCES IN SCHEMA public TO {user}"]
        drop.insert(0, f"DROP OWNED BY {user}")
    else:
        create += [f"GRANT {rights} ON {engine.url.database}.* TO {user}"]
    with engine.execution_options(isolation_level="AUTOCOMMIT").connect() as conn:
        for statement in create:
            conn.exec_driver_sql(statement)
        yield sa.make_url(migrated_database.url).set(username=user)
        for statement in drop:
            conn.exec_driver_sql(statement)


@pytest.mark.rest
@pytest.mark.new_database
@pytest.mark.databases("postgresql", "mariadb", "mysql", reason="Q3: SQLite has no users")
def test_the_start_needs_only_the_rights_for_rows(restricted_url: sa.URL, engine: sa.Engine) -> None:  # contract: Q3
    table().create(engine)
    table("strict", "until").create(engine)
    with closing(App(restricted_url)) as app:
        assert run_outbox(app, engine, table()) == ["done", "dead"]
    with closing(App(restricted_url)) as app:
        app.subscribe(described(table("strict")))(publish)
        with pytest.raises(StartRefused, match="NOT NULL"):
            app.run_burst()


@pytest.mark.new_database
@pytest.mark.databases("postgresql", "mariadb", "mysql", reason="Q3: SQLite can't update a view")
def test_a_view_can_be_a_queue_table(app: App, engine: sa.Engine) -> None:  # contract: Q3
    table().create(engine)
    with engine.begin() as conn:
        conn.exec_driver_sql("CREATE VIEW own_outbox AS SELECT * FROM outbox")
    try:
        assert run_outbox(app, engine, table("own_outbox")) == ["done", "dead"]
    finally:
        with engine.begin() as conn:
            conn.exec_driver_sql("DROP VIEW own_outbox")


@dataclass
class Mail:
    to: str


def test_status_names_a_row_by_its_uuid(live: Live) -> None:  # contract: O8
    mail = Queue(live, "lease", id_type=sa.Uuid)

    @mail.subscribe()
    def send(mail: Mail) -> None: ...

    [id] = mail.add("{broken", id=uuid4())
    [summary] = [each.summary for each in live.app.status().problems if each.kind == "unreadable_row"]
    assert str(id) in summary
