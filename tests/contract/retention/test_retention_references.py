"""Retention of tables that other tables refer to (N13), and how it reports that it has stopped (N14)."""

import logging
import threading
from collections.abc import Callable, Iterator, Sequence
from datetime import timedelta
from functools import partial
from time import monotonic
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import AdvisoryLock, App, Archive, Lease, Lifecycle, QueueTable, Retention, Ttl
from rowlock.features.retention import guards, sweep, sweep_lease, sweeper
from rowlock.store import schema
from rowlock.testing import TestApp
from rowlock.types import Problem, ProblemKind
from support.databases import Database
from support.races import Blocker
from support.rows import NOW, count, insert, sweep_once, values
from support.statements import all_statements
from support.waiting import wait_until
from support.zones import engine_in

EndPart = Callable[[], None]
WEEK = Lifecycle("transient", retention=Retention("7d"))
OLD = (NOW - timedelta(days=900)).replace(tzinfo=None)
YOUNG = f"created_at = '{NOW:%F %T.%f}'"
PREVIOUS = "nullif(id - 1, 0)"
on_servers = pytest.mark.databases("postgresql", "mariadb", "mysql", reason="N14: SQLite has no timeouts or row locks")


class Shop:
    """Creates tables whose descriptions say nothing about foreign keys."""

    def __init__(self, engine: sa.Engine) -> None:
        self.engine = engine

    def run(self, *statements: str) -> None:
        with self.engine.begin() as conn:
            for statement in statements:
                conn.exec_driver_sql(statement)

    def table(self, name: str, rows: int = 0, *keys: str) -> sa.Table:
        """Create a table with old rows. A key is such as "invoice CASCADE", and each row refers to the same id."""
        parents = dict(key.split(" ", 1) for key in keys)
        columns = [sa.Column("created_at", sa.DateTime), *(sa.Column(f"{each}_id", sa.Integer) for each in parents)]
        time = "timestamp" if self.engine.name == "postgresql" else "datetime"
        parts = ["id int PRIMARY KEY", f"created_at {time}", *(f"{each}_id int" for each in parents)]
        parts += [f"FOREIGN KEY ({to}_id) REFERENCES {to} (id) ON DELETE {action}" for to, action in parents.items()]
        self.run(f"CREATE TABLE {name} ({', '.join(parts)})")
        table = sa.Table(name, sa.MetaData(), sa.Column("id", sa.Integer, primary_key=True), *columns)
        ids = range(1, rows + 1)
        insert(self.engine, table, [{"id": n, "created_at": OLD} | {f"{it}_id": n for it in parents} for n in ids])
        return table

    def add_pointer(self, table: sa.Table, to: str, value: str, action: str = "SET NULL") -> None:
        """Add a key in the column `pointer`, and set it to an SQL expression."""
        key = f"REFERENCES {to} (id) ON DELETE {action}"
        if self.engine.name == "sqlite":
            self.run(f"ALTER TABLE {table} ADD pointer int {key}")
        else:
            self.run(f"ALTER TABLE {table} ADD pointer int", f"ALTER TABLE {table} ADD FOREIGN KEY (pointer) {key}")
        self.run(f"UPDATE {table} SET pointer = {value}")
        table.append_column(sa.Column("pointer", sa.Integer))

    def pointers(self, table: sa.Table) -> dict[int, int | None]:
        with self.engine.connect() as conn:
            return {row.id: row.pointer for row in conn.execute(table.select())}

    def ids(self, *tables: sa.Table) -> list[list[int]]:
        return [values(self.engine, table.c.id) for table in tables]


@pytest.fixture
def shop(engine: sa.Engine) -> Shop:
    return Shop(engine)


@pytest.fixture
def case(app_factory: Callable[..., App], engine: sa.Engine) -> Iterator[TestApp]:
    with TestApp(app_factory(), engine=engine_in("UTC", engine.url, pooled=True), now=NOW) as made:
        yield made


@pytest.fixture
def end_part(monkeypatch: pytest.MonkeyPatch) -> EndPart:
    """Return a function that uses up the time for this part of a sweep."""
    times = [monotonic()]
    for module in (sweep, sweeper):
        monkeypatch.setattr(module, "monotonic", lambda: times[-1])
    return lambda: times.append(times[-1] + 100)


def stopped(app: App) -> list[Problem]:
    return [each for each in app.status().problems if each.kind is ProblemKind.STOPPED_RETENTION]


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [each.getMessage() for each in caplog.records if each.levelno >= logging.WARNING]


# --- references -------------------------------------------------------------------------------------------------------


@pytest.mark.sql
def test_invoices_and_their_lines_all_reach_their_archives(case: TestApp, shop: Shop) -> None:
    # contract: N7, N13
    invoice = shop.table("invoice", 5)
    line = shop.table("line", 3, "invoice CASCADE")
    old_invoice = shop.table("old_invoice")
    shop.run("CREATE TABLE old_line AS SELECT * FROM line WHERE id = 0")
    old_line = line.to_metadata(sa.MetaData(), name="old_line")
    case.app.lifecycle(invoice, Lifecycle("audit", archive=Archive(old_invoice, after="90d")))
    case.app.lifecycle(line, Lifecycle("audit", archive=Archive(old_line, after="90d")))
    assert case.sweep().errors == ()
    assert shop.ids(invoice, line, old_invoice, old_line) == [[], [], [1, 2, 3, 4, 5], [1, 2, 3]]


@pytest.mark.parametrize("action", ["CASCADE", "SET NULL"])
@pytest.mark.parametrize("rule", ["record", "floor", "queue", "dead letters", "archive"])
@pytest.mark.main("sqlite")
def test_no_action_reaches_a_table_with_a_rule_of_its_own(case: TestApp, shop: Shop, rule: str, action: str) -> None:
    # contract: N13
    customer = shop.table("customer", 2)
    cart = shop.table("cart", 1, "customer CASCADE")
    far = shop.table("far", 1, f"cart {action}")
    case.app.lifecycle(customer, WEEK)
    give_rule(case.app, far, rule)
    case.sweep()
    assert shop.ids(customer, cart) == [[1], [1]]
    assert values(shop.engine, far.c.cart_id) == [1]


def give_rule(app: App, table: sa.Table, rule: str) -> None:
    like = table.to_metadata(sa.MetaData(), name="other")
    if rule == "record":
        app.lifecycle(table, Lifecycle("record"))
    elif rule == "floor":
        app.retention_floor(table, at_least="10y", who="tax office", why="it may ask", remedy="keep them")
    elif rule == "archive":
        app.lifecycle(like, Lifecycle("audit", archive=Archive(table, after="1d")))
    else:
        source, dead = (table, None) if rule == "queue" else (like, table)
        queue = QueueTable(source, id="id", attempt="cart_id", lease="created_at", claim=Lease())

        @app.subscribe(queue, dead_letter=dead, max_attempts=3 if dead is not None else None)
        def handle() -> None: ...


def test_an_action_runs_if_it_reaches_only_tables_without_a_rule(case: TestApp, shop: Shop) -> None:
    # contract: N13
    post = shop.table("post", 2)
    tag = shop.table("tag", 2, "post CASCADE")
    link = shop.table("link", 1, "tag SET NULL")
    case.app.lifecycle(post, WEEK)
    assert case.sweep().swept == 2
    assert shop.ids(post, tag, link) == [[], [], [1]]


def test_an_archived_table_lets_no_cascade_run(case: TestApp, shop: Shop) -> None:
    # contract: N13
    invoice = shop.table("invoice", 2)
    line = shop.table("line", 1, "invoice CASCADE")
    case.app.lifecycle(invoice, Lifecycle("audit", archive=Archive(shop.table("old_invoice"), after="90d")))
    assert case.sweep().swept == 1
    assert shop.ids(invoice, line) == [[1], [1]]


@pytest.mark.sql
def test_a_guard_gets_no_row_that_a_reference_keeps(case: TestApp, shop: Shop) -> None:
    # contract: N6, N13
    mail = shop.table("mail", 4)
    shop.table("log", 1, "mail NO ACTION")
    shop.table("part", 3, "mail CASCADE")
    shop.table("complaint", 2, "part NO ACTION")  # the cascade from the second mail would fail
    case.app.lifecycle(mail, WEEK)
    cleaned: list[int] = []

    @case.app.retention_guard(mail)
    def remove_attachments(rows: Sequence[Any]) -> Sequence[Any]:
        cleaned.extend(row.id for row in rows)
        return rows

    report = case.sweep()
    assert (report.swept, report.skipped, report.errors) == (2, 2, ())
    assert (cleaned, *shop.ids(mail)) == ([3, 4], [1, 2])


@pytest.mark.databases("sqlite", reason="N13: only it checks a key after all cascades, whatever their order")
def test_a_cascade_that_also_removes_its_obstacle_runs(case: TestApp, shop: Shop) -> None:
    # contract: N13
    sale = shop.table("sale", 3)
    shop.table("item", 2, "sale CASCADE")
    parcel = shop.table("parcel", 2, "sale CASCADE", "item NO ACTION")
    shop.run("UPDATE parcel SET sale_id = NULL WHERE id = 2")  # only the server can tell that this one stays
    case.app.lifecycle(sale, WEEK)
    assert case.sweep().errors == ()
    assert shop.ids(sale, parcel) == [[2], [2]]


def test_a_history_table_can_count_from_a_column_of_its_own(case: TestApp, shop: Shop) -> None:
    # contract: N1
    times = [sa.Column(name, sa.DateTime) for name in ("created_at", "history_date")]
    history = sa.Table("history", sa.MetaData(), sa.Column("id", sa.Integer, primary_key=True), *times)
    history.create(shop.engine)
    dates = {1: OLD, 2: NOW.replace(tzinfo=None), 3: None}
    insert(shop.engine, history, [{"id": n, "created_at": OLD, "history_date": at} for n, at in dates.items()])
    case.app.lifecycle(history, Lifecycle("audit", ttl=Ttl("history_date", "1y")))
    case.sweep()
    assert shop.ids(history) == [[2, 3]]


def test_rowlocks_own_tables_cost_no_look_at_the_catalog(app: App, database: Database) -> None:
    # contract: N13
    with all_statements(database) as sent:
        sweep_once(app)
    assert sent
    assert [each for each in sent if "foreign_key" in each or "constraint" in each] == []


# --- a SET NULL in the swept table ------------------------------------------------------------------------------------


@pytest.mark.sql
def test_a_chat_goes_with_its_last_message(case: TestApp, shop: Shop) -> None:
    # contract: N13
    chat = shop.table("chat", 202)
    message = shop.table("message", 202, "chat CASCADE")
    shop.add_pointer(chat, "message", "id")
    shop.run(f"UPDATE chat SET {YOUNG} WHERE id > 200", "UPDATE chat SET pointer = 7 WHERE id = 202")
    case.app.lifecycle(chat, WEEK)
    assert case.sweep().errors == ()
    assert shop.pointers(chat) == {7: 7, 201: 201, 202: 7}
    assert shop.ids(message) == [[7, 201, 202]]


@pytest.mark.core  # so that it also runs on Citus
@pytest.mark.parametrize("names_schema", [False, True])
def test_a_chain_of_due_rows_goes_in_one_sweep(case: TestApp, shop: Shop, names_schema: bool) -> None:
    # contract: N13
    state = shop.table("state", 201)
    shop.add_pointer(state, "state", PREVIOUS)
    shop.run(f"UPDATE state SET {YOUNG} WHERE id = 201")
    if names_schema:
        state = state.to_metadata(sa.MetaData(), schema=sa.inspect(shop.engine).default_schema_name)
    case.app.lifecycle(state, WEEK)
    assert case.sweep().errors == ()
    assert shop.pointers(state) == {200: None, 201: 200}


@pytest.mark.parametrize("row", ["young", "without a time", "excluded", "waiting", "in an archive"])
@pytest.mark.main("sqlite")
def test_a_row_that_isnt_due_keeps_its_pointer(case: TestApp, shop: Shop, row: str) -> None:
    # contract: N11, N13
    state = shop.table("state", 3)
    shop.add_pointer(state, "state", "CASE id WHEN 2 THEN 1 END")
    if row == "excluded":
        case.app.lifecycle(state, Lifecycle("transient", retention=Retention("7d", only_when={"pointer": None})))
    elif row == "in an archive":
        shop.run(f"UPDATE state SET {YOUNG} WHERE id = 2")
        case.app.lifecycle(shop.table("recent"), Lifecycle("audit", archive=Archive(state, after="1d", keep="7d")))
    elif row == "waiting":
        shop.run("ALTER TABLE state ADD status varchar(9) DEFAULT 'done'")
        shop.run("UPDATE state SET status = 'waiting' WHERE id = 2")
        state.append_column(sa.Column("status", sa.String(9)))
        case.app.lifecycle(state, WEEK)

        @case.app.subscribe(QueueTable(state, id="id", status="status", claim=AdvisoryLock("state-{id}")))
        def handle() -> None: ...
    else:
        change = YOUNG if row == "young" else "created_at = NULL"
        shop.run(f"UPDATE state SET {change} WHERE id = 2")
        case.app.lifecycle(state, Lifecycle("audit", retention=Retention("7d")))
    assert case.sweep().errors == ()
    assert shop.pointers(state) == {1: None, 2: 1}


def test_a_due_row_reaches_its_archive_with_its_pointer(case: TestApp, shop: Shop) -> None:
    # contract: N7, N13
    state = shop.table("state", 2)
    shop.add_pointer(state, "state", PREVIOUS)
    shop.run("CREATE TABLE old_state AS SELECT * FROM state WHERE id = 0")
    old_state = state.to_metadata(sa.MetaData(), name="old_state")
    case.app.lifecycle(state, Lifecycle("audit", archive=Archive(old_state, after="7d")))
    case.sweep()
    case.sweep()
    assert shop.pointers(old_state) == {1: None, 2: 1}


def test_a_young_row_keeps_a_pointer_that_a_second_cascade_would_clear(case: TestApp, shop: Shop) -> None:
    # contract: N13
    chat = shop.table("chat", 2)
    message = shop.table("message", 2, "chat CASCADE")
    shop.add_pointer(message, "message", PREVIOUS, "CASCADE")  # the young chat's message replies to the old chat's
    shop.add_pointer(chat, "message", "id")
    shop.run(f"UPDATE chat SET {YOUNG} WHERE id = 2")
    case.app.lifecycle(chat, WEEK)
    case.sweep()
    assert shop.pointers(chat) == {1: 1, 2: 2}


@pytest.mark.databases("postgresql", reason="N13: its schemas are part of the test's database")
@pytest.mark.new_database
def test_a_table_of_the_same_name_in_another_schema_keeps_its_pointers(case: TestApp, shop: Shop) -> None:
    # contract: N13
    state = shop.table("state", 2)
    shop.run("CREATE SCHEMA other", "CREATE TABLE other.state AS SELECT * FROM state")
    other = state.to_metadata(sa.MetaData(), schema="other")
    shop.add_pointer(other, "state", PREVIOUS)
    case.app.lifecycle(state, WEEK)
    case.app.lifecycle(other, Lifecycle("record"))
    assert case.sweep().swept == 1
    assert shop.pointers(other) == {1: None, 2: 1}


# --- retention that has stopped ---------------------------------------------------------------------------------------


@pytest.mark.sql
def test_a_renamed_column_is_reported_until_it_is_back(
    case: TestApp, shop: Shop, caplog: pytest.LogCaptureFixture
) -> None:
    # contract: N14
    visit = shop.table("visit", 1)
    case.app.lifecycle(visit, WEEK)
    shop.run("ALTER TABLE visit RENAME COLUMN created_at TO seen_at")
    case.sweep()
    assert ["'visit'" in each for each in warnings(caplog)] == [True]
    assert [(each.table, each.needs_attention) for each in stopped(case.app)] == [("visit", True)]
    shop.run("ALTER TABLE visit RENAME COLUMN seen_at TO created_at")
    assert case.sweep().swept == 1
    assert stopped(case.app) == []


def test_a_guard_that_raises_is_reported_without_its_message(case: TestApp, shop: Shop) -> None:
    # contract: N6, N14
    mail = shop.table("mail", 1)
    case.app.lifecycle(mail, WEEK)
    case.app.retention_guard(mail)(lambda _: {}["card 4111"])
    case.sweep()
    [problem] = stopped(case.app)
    assert "KeyError" in problem.advice
    assert "4111" not in problem.advice


@pytest.mark.parametrize(("rows", "referenced"), [(400, 99), (3, 3)])
@pytest.mark.main("sqlite")
def test_referenced_rows_need_nobody(
    case: TestApp, shop: Shop, caplog: pytest.LogCaptureFixture, rows: int, referenced: int
) -> None:
    # contract: N14
    case.app.lifecycle(shop.table("mail", rows), WEEK)
    shop.table("log", referenced, "mail NO ACTION")
    for swept in (rows - referenced, 0):
        report = case.sweep()
        assert (report.swept, report.skipped, report.errors) == (swept, referenced, ())
        case.advance(timedelta(days=1))
    assert (stopped(case.app), warnings(caplog)) == ([], [])


def test_rows_that_wait_for_a_table_with_a_rule_need_nobody(case: TestApp, shop: Shop) -> None:
    # contract: N14
    case.app.lifecycle(shop.table("invoice", 100), WEEK)
    case.app.lifecycle(shop.table("line", 100, "invoice CASCADE"), Lifecycle("audit", retention=Retention("10y")))
    report = case.sweep()
    assert (report.swept, report.skipped, report.errors) == (0, 100, ())


@pytest.mark.databases("sqlite", reason="N14: its triggers can raise a constraint's error")
def test_another_constraint_is_not_taken_for_a_reference(case: TestApp, shop: Shop) -> None:
    # contract: N3, N14
    post = shop.table("post", 9)
    shop.table("tag", 1, "post CASCADE")
    shop.run("CREATE TRIGGER no BEFORE DELETE ON post WHEN old.id % 3 = 0 BEGIN SELECT RAISE(ABORT, 'card 4111'); END")
    case.app.lifecycle(post, WEEK)
    [error] = case.sweep().errors
    assert "(3 times)" in error
    assert "4111" not in error
    assert shop.ids(post) == [[3, 6, 9]]


def test_the_last_part_of_a_sweep_keeps_the_problem_of_the_first(case: TestApp, shop: Shop, end_part: EndPart) -> None:
    # contract: N14
    mail = shop.table("mail", 501)
    shop.run("UPDATE mail SET created_at = '2025-01-01 00:00:00.000000' WHERE id >= 500")
    case.app.lifecycle(mail, WEEK)

    @case.app.retention_guard(mail)
    def fail_slowly_once(rows: Sequence[Any]) -> Sequence[Any]:
        if len(rows) == 500:
            end_part()
            raise TimeoutError
        return rows

    assert case.sweep().swept == 2
    assert len(stopped(case.app)) == 1
    assert case.sweep().swept == 499
    assert stopped(case.app) == []


def test_a_deleted_row_doesnt_hide_those_that_references_keep(
    case: TestApp, shop: Shop, caplog: pytest.LogCaptureFixture
) -> None:
    # contract: N14
    case.app.lifecycle(shop.table("mail", 101), WEEK)
    shop.table("mail_log", 100, "mail NO ACTION")
    assert case.sweep().swept == 1
    [problem] = stopped(case.app)
    assert (problem.table, problem.needs_attention) == ("mail", True)
    assert "mail_log" in problem.advice
    assert ["mail_log" in each for each in warnings(caplog)] == [True]


def test_rows_that_an_early_part_of_a_sweep_has_kept_are_reported(case: TestApp, shop: Shop, end_part: EndPart) -> None:
    # contract: N14
    mail = shop.table("mail", 501)
    shop.table("mail_log", 100, "mail NO ACTION")
    shop.run("UPDATE mail SET created_at = '2025-01-01 00:00:00.000000' WHERE id >= 500")
    case.app.lifecycle(mail, WEEK)
    case.app.retention_guard(mail)(lambda rows: end_part() or rows)
    assert case.sweep().swept == 401
    assert [each.table for each in stopped(case.app)] == ["mail"]


def test_a_sweep_ends_if_its_tables_end_in_different_parts(app: App, shop: Shop, end_part: EndPart) -> None:
    # contract: N3
    asked: set[tuple[str, int]] = set()

    def keep_slowly(name: str, rows: Sequence[Any]) -> Sequence[Any]:
        asked.update((name, row.id) for row in rows)
        end_part()
        return []

    for name in ("upload", "export"):
        table = shop.table(name)
        insert(shop.engine, table, [{"id": n, "created_at": OLD + timedelta(minutes=n)} for n in range(1, 701)])
        app.lifecycle(table, WEEK)
        app.retention_guard(table)(partial(keep_slowly, name))
    for _ in range(2):  # the next sweep begins anew
        asked.clear()
        assert any(sweep_once(app).finished for _ in range(10))
        assert len(asked) == 1_400


def test_sweeps_that_no_longer_run_are_reported(case: TestApp, shop: Shop) -> None:
    # contract: N14
    case.sweep()
    case.advance(timedelta(days=3))
    assert stopped(case.app) == []  # without a lifecycle, an idle application needs no worker
    case.app.lifecycle(shop.table("visit"), WEEK)
    assert len(stopped(case.app)) == 1
    case.sweep()
    case.advance(timedelta(days=1, hours=2))
    assert stopped(case.app) == []


@pytest.mark.parametrize("text", ["[1]", '{"a": {"given_up_at": "2020-01-01T00:00:00"}}', "nonsense"])
def test_an_unreadable_health_is_replaced(case: TestApp, shop: Shop, text: str) -> None:
    # contract: N14
    case.sweep()
    with shop.engine.begin() as conn:
        conn.execute(schema.sweep.update().values(health=text))
    case.app.lifecycle(shop.table("a", 1), WEEK)
    assert stopped(case.app) == []
    assert case.sweep().swept == 1


def slow_down(shop: Shop, table: str, row_s: float) -> None:
    if shop.engine.name == "postgresql":
        body = f"BEGIN PERFORM pg_sleep({row_s}); RETURN OLD; END"
        shop.run(
            f"CREATE FUNCTION f() RETURNS trigger LANGUAGE plpgsql AS '{body}'",
            f"CREATE TRIGGER slowly BEFORE DELETE ON {table} FOR EACH ROW EXECUTE FUNCTION f()",
        )
    else:
        shop.run(f"CREATE TRIGGER slowly BEFORE DELETE ON {table} FOR EACH ROW SET @slept = SLEEP({row_s})")


def with_statement_timeout(engine: sa.Engine, seconds: int) -> sa.Engine:
    if engine.name == "postgresql":
        return sa.create_engine(engine.url, connect_args={"options": f"-c statement_timeout={seconds}s"})
    return sa.create_engine(engine.url, connect_args={"init_command": f"SET max_statement_time = {seconds}"})


@pytest.mark.databases("postgresql", "mariadb", reason="N14: MySQL's timeout applies only to SELECT")
@pytest.mark.parametrize(("row_s", "left"), [(60, 100), (0.035, 0)])
@pytest.mark.usefixtures("migrated_database")
@pytest.mark.rest
def test_the_servers_timeout_stops_at_most_its_table(shop: Shop, row_s: float, left: int) -> None:
    # contract: N8, N14
    slow, healthy = shop.table("slow", 100), shop.table("healthy", 100)
    slow_down(shop, "slow", row_s)
    app = App(with_statement_timeout(shop.engine, 3))
    app.lifecycle(slow, Lifecycle("transient", retention=Retention("1d")))
    app.lifecycle(healthy, Lifecycle("transient", retention=Retention("1d")))
    try:
        sweep_once(app)
        assert (count(shop.engine, slow), count(shop.engine, healthy)) == (left, 0)
        assert [each.table for each in stopped(app)] == ["slow"] * bool(left)
    finally:
        app.close()


@on_servers
@pytest.mark.rest
@pytest.mark.sql("postgresql")
def test_a_delete_that_hangs_stops_only_its_table(
    app_factory: Callable[..., App], database: Database, shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: N8, N14
    monkeypatch.setattr(sweep, "TIMEOUT_S", 4.0)
    app = app_factory(settings={"database": {"default": {"url": database.url}}, "job": {"sweep_ms": 3_000}})
    slow, healthy = shop.table("slow", 1), shop.table("healthy", 1)
    slow_down(shop, "slow", 100)
    app.lifecycle(slow, WEEK)
    app.lifecycle(healthy, WEEK)
    reports = [sweep_once(app)]
    while not reports[-1].finished:
        reports.append(sweep_once(app))
    errors = [error for report in reports for error in report.errors if "'slow'" in error]
    assert len(errors) == 1  # it isn't tried again at once
    assert count(shop.engine, healthy) == 0
    assert ("slow", True) in [(each.table, each.needs_attention) for each in stopped(app)]
    database.disconnect()  # MySQL's statement runs on


def test_a_guard_that_hangs_stops_only_its_table(app: App, shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    # contract: N6, N14
    monkeypatch.setattr(guards, "GUARD_TIMEOUT_S", 0.05)
    hung, healthy = shop.table("hung", 1), shop.table("healthy", 1)
    app.lifecycle(hung, WEEK)
    app.lifecycle(healthy, WEEK)
    answered = threading.Event()
    app.retention_guard(hung)(lambda rows: answered.wait() and rows)
    try:
        sweep_once(app)
    finally:
        answered.set()
    assert shop.ids(hung, healthy) == [[1], []]
    assert [each.table for each in stopped(app)] == ["hung"]


def test_a_slow_guard_keeps_the_lease(app: App, shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    # contract: N6
    monkeypatch.setattr(guards, "RENEW_S", 0.01)
    mail = shop.table("mail", 1)
    app.lifecycle(mail, WEEK)
    db = app.databases["default"]

    @app.retention_guard(mail)
    def outlast_the_lease(rows: Sequence[Any]) -> Sequence[Any]:
        with shop.engine.begin() as conn:
            conn.execute(schema.sweep.update().values(lease_expires_at=None))
        wait_until(lambda: values(shop.engine, schema.sweep.c.lease_expires_at) != [None])
        assert db.run(sweep_lease.take, "another worker", sweep_lease.SWEEP_INTERVAL, early=True) is None
        return rows

    assert sweep_once(app).swept == 1


@on_servers
@pytest.mark.rest
def test_a_lock_needs_attention_only_if_it_lasts(
    app_factory: Callable[..., App], database: Database, shop: Shop
) -> None:
    # contract: N14
    app = app_factory(settings={"database": {"default": {"url": database.url}}, "job": {"lock_wait_ms": 100}})
    app.lifecycle(shop.table("post", 1), WEEK)
    shop.table("tag", 1, "post CASCADE")
    with Blocker(database) as blocker:
        blocker.lock_row("tag", id=1)
        for needs_attention in (False, True):
            assert sweep_once(app).skipped == 1
            assert [each.needs_attention for each in stopped(app)] == [needs_attention]
    assert sweep_once(app).swept == 1
    assert stopped(app) == []
