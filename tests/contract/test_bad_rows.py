"""Whatever a column holds, the worker, the commands and the dashboard go on."""

import asyncio
import itertools
import json
import random
import sys
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import Access, App, BatchEnded, Context, Every
from rowlock.features.batches.finalizer import BatchFinalizer
from rowlock.features.schedules import changes
from rowlock.features.schedules.declarations import declared_schedules
from rowlock.model.payload.fingerprint import fingerprint
from rowlock.store import history, schema, workers
from rowlock.store.jobs.capacity import Capacity
from rowlock.store.utc_datetime import Instant
from rowlock.worker.monitoring.outage import OutageBackoff
from support.cli import commands
from support.crawler import crawl, routes
from support.databases import Database
from support.ids import FIRST_IDS, FIRST_JOB_ID
from support.jobtable import with_end
from support.live import Live
from support.queue_tables import FORMS, Queue, every_form, skip_missing
from support.visitor import Visitor
from support.waiting import wait_until, wait_until_async

ONCE: Any = {"max_attempts": 1, "timeout": 30}
LONG_AGO = datetime(2020, 1, 1, tzinfo=UTC)
# Values are SQL, because a column's type would refuse to bind most of them.
ANY = ("NULL", "'x'", "''", "x'ff00'", "1.5", "CAST(x'ff' AS text)")
TEXTS = ("'{}'", "'[]'", "'null'", "'[[]]'", "'{\"a\": []}'", "'\"a''b'", "'²🦊'", f"'{'9' * 30}'", f"'{'[' * 2000}'")
NUMBERS = ("-1", "0", str(2**31 - 1), str(-(2**31)), str(2**63 - 1), str(-(2**63)))
TIMES = (
    *("'infinity'", "'-infinity'", "'20000-01-01'", "'0000-00-00'", "'2020-00-00'", "'2020-02-31 00:00:00.000000'"),
    *("'0001-01-02 00:00:00.000000'", "'1000-01-02 00:00:00.000000'", "'9999-12-31 23:59:59.999999'"),
    *("'0001-01-01 00:00:00+05:00'", "'9999-12-31 23:59:59-05:00'"),
)
IN_JSON = (None, -1, 10**30, "", "\0", "x" * 2000, [], {}, "0001-01-01T00:00:00Z", "9999-12-31T23:59:59")
COMMANDS = (
    *("status", "workers", "audit", "limits list", "queues list", "schedules list", "retention", "migrate --check"),
    *("jobs list", "jobs counts", "jobs list --state dead"),
    *(f"jobs show {FIRST_JOB_ID}", f"jobs explain {FIRST_JOB_ID + 1}", f"batches show {FIRST_IDS['rowlock_batch']}"),
)


class Shop:
    """An application that uses every feature. `done` has the names of the calls that ran."""

    def __init__(self, app_factory: Callable[..., App], database: Database) -> None:
        self.live = Live(app_factory, database, workers=8)
        self.app, self.done = self.live.app, set[str]()
        self.app.limit("mail", rate=1_000, every="1s", concurrency=4)

        def work(name: str, ctx: Context) -> str:
            ctx.progress(1, 2, note=name)
            self.done.add(name)
            return name

        def then(batch: BatchEnded, name: str) -> None:
            self.done.add(name)

        job = self.live.jobs.job
        self.work = job(**ONCE, name="work", keep_result="1h")(work)
        self.limited = job(**ONCE, name="limited", limit="mail", lock="{name}")(work)
        self.then = job(**ONCE, name="then")(then)
        self.queues: list[Queue] = []
        self._row_ids = itertools.count(100)

    def subscribe(self, form: str) -> None:
        roles = ("priority", "run_at", "attempt", "processed_at", "headers", "partition")
        self.queues.append(Queue(self.live, form, *roles, name=form.replace(" ", "_")))

        def handle(body: str) -> None:
            self.done.add(body)

        self.queues[-1].subscribe(timeout=30)(handle)

    def use_everything(self, tag: str) -> set[str]:
        """Give work to every service, and return the names that `done` will get."""
        self.work.enqueue(f"plain {tag}")
        self.limited.enqueue(f"limited {tag}")
        self.work.using(key=tag, debounce="1ms").enqueue(f"debounced {tag}")
        with self.app.batch(then=self.then.prepare(name=f"callback {tag}")) as batch:
            self.work.using(batch=batch).enqueue(f"member {tag}")
        self.app.schedules.put(tag, self.work.prepare(f"scheduled {tag}"), Every("1d"))
        self.execute(schema.schedule.update().where(schema.schedule.c.name == tag), DUE)
        for queue in self.queues:
            queue.add(f"{queue.form} {tag}", id=next(self._row_ids))
        kinds = ("plain", "limited", "debounced", "callback", "member", "scheduled")
        return {f"{kind} {tag}" for kind in (*kinds, *(queue.form for queue in self.queues))}

    def execute(self, statement: Any, *parameters: Any) -> Any:
        return self.live.store.run(lambda conn, _db: conn.execute(statement, *parameters).rowcount)

    def rows(self, statement: Any) -> list[Any]:
        return self.live.store.run(lambda conn, _db: conn.execute(statement).all())

    def run_until(self, expected: set[str]) -> None:
        """Run a worker until these calls have run, and each of its loops has made a round. No loop may fail."""

        def loops() -> dict[str, Any]:
            found = self.app.health()["loops"]
            assert not {name: loop["error"] for name, loop in found.items() if loop["failures"]}
            return found

        with self.app.worker_thread():
            wait_until(lambda: loops() and expected <= self.done, what=lambda: str(expected - self.done))
            wait_until(lambda: all(loop["beat"] for name, loop in loops().items() if name in MAINTENANCE))


DUE = {"cursor_at": datetime.now(UTC) - timedelta(days=1), "next_at": datetime.now(UTC) - timedelta(seconds=1)}
MAINTENANCE = {"announcer", "rescuer", "expirer", "heartbeat"}


@pytest.fixture
def shop(app_factory: Callable[..., App], database: Database) -> Shop:
    return Shop(app_factory, database)


def fill(shop: Shop, table: sa.Table, count: int) -> None:
    """Add plausible rows to any table, until it has `count`."""

    def value(column: sa.Column[Any], n: int) -> object:
        if isinstance(column.type, Instant):
            return None if column.name == "ended_at" and column.nullable else datetime.now(UTC)
        return n if isinstance(column.type, sa.Integer) else "{}" if isinstance(column.type, sa.Text) else f"row{n}"

    columns = [each for each in table.c if each is not table.autoincrement_column]
    if missing := range(len(shop.rows(sa.select(table))) + 1, count + 1):
        shop.execute(table.insert(), [{each.name: value(each, n) for each in columns} for n in missing])


def bad_values(column: sa.Column[Any], stored: object, chance: random.Random) -> list[str]:
    """Return SQL for bad values of this column, in random order."""
    kind = column.type
    values = [
        *ANY,
        *(NUMBERS if isinstance(kind, sa.Integer) else TIMES if isinstance(kind, Instant | sa.DateTime) else TEXTS),
    ]
    if isinstance(stored, str) and stored.startswith('{"'):  # valid JSON with one wrong field
        for wrong in IN_JSON:
            document = json.loads(stored)
            part = chance.choice([document, *(each for each in document.values() if each and isinstance(each, dict))])
            part[chance.choice(list(part))] = wrong
            values.append(f"'{json.dumps(document)}'")
    return chance.sample(values, len(values))


def damage(shop: Shop, table: sa.Table, seed: int, chance: random.Random) -> None:
    """Write a bad value into one column of each row, and so into every column."""
    columns = list(table.c)
    with shop.live.store.engine().connect() as conn:
        if is_mysql := conn.dialect.name in {"mysql", "mariadb"}:
            conn.exec_driver_sql("SET sql_mode = 'STRICT_ALL_TABLES,ALLOW_INVALID_DATES,NO_BACKSLASH_ESCAPES'")
        for n, row in enumerate(conn.execute(sa.select(table).order_by(*table.primary_key)).mappings().all()):
            column = columns[(n + seed) % len(columns)]
            if table is schema.meta and row["name"].startswith(("installation", "migration")):
                continue  # a damaged schema version refuses the schema
            if column is table.autoincrement_column and table.metadata is schema.metadata:
                values = ["0", str(-n - 1)]  # the highest id would use up the sequence on SQLite and MySQL
            else:
                values = bad_values(column, row[column.name], chance)
            this_row = table.update().where(*(key == row[key.name] for key in table.primary_key))
            for value in values:
                with suppress(sa.exc.DBAPIError):  # the database refuses this value, so try the next
                    conn.execute(this_row.values({column: sa.literal_column(value)}))
                    print(f"{column} = {value[:300]} in row {n + 1}")
                    break
        if is_mysql:
            conn.invalidate()


@pytest.mark.rest
@pytest.mark.parametrize("seed", [0, *(pytest.param(n, marks=pytest.mark.slow) for n in range(1, 16))])
def test_bad_values_in_every_column_stop_nothing(  # contract: W7
    shop: Shop,
    dialect: str,
    seed: int,
    capsys: pytest.CaptureFixture[str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    forms = every_form(dialect)
    shop.subscribe(forms[seed % len(forms)])
    shop.limited.enqueue("first")
    shop.run_until({"first"})  # the worker writes its own rows
    for n in range(len(schema.schedule.c)):
        shop.use_everything(f"bad {n}")
    for state, step in (("dead", 7), ("running", 11), ("blocked", 13), ("succeeded", 17)):
        ended = with_end({"state": state, "attempt": 1, "lease_expires_at": LONG_AGO}, LONG_AGO)
        ended |= {"hold": None, "wait_key": ""}
        shop.execute(schema.job.update().where(schema.job.c.id % step == 0), ended)
    shop.execute(schema.sweep.update(), {"next_at": None, "position": '{"rowlock_job": [1, 2]}'})
    chance = random.Random(f"{dialect} {seed}")
    for table in schema.metadata.tables.values():
        fill(shop, table, len(table.c) + 2)
    for table in (*schema.metadata.tables.values(), shop.queues[0].table):
        damage(shop, table, seed, chance)
    damaged = capsys.readouterr().out
    with suppress(Exception):  # an override is an operator's wish, whatever its number
        shop.app.limits.reset("mail")

    def look() -> None:
        assert shop.app.status().databases, shop.app.status().problems
        with Visitor(shop.app.dashboard(authorize=lambda _: Access("ann", act=True, payloads=True))).client as client:
            pages = crawl(client, [each for each in routes(client.app) if not each.path.startswith("/in/")])
        assert not [page for page, response in pages.items() if response and response.status_code >= 500]

    try:
        look()
        shop.live.store.claim_cache.version_sets.clear()  # as in a new process
        shop.run_until(shop.use_everything("healthy"))
        monkeypatch.setitem(sys.modules, "bad_rows", SimpleNamespace(app=shop.app))
        with commands(capsys, tmp_path) as cli:
            for command in COMMANDS:
                result = cli("--debug", *command.split(), "bad_rows:app")
                assert result.out or "has the id" in result.err, (command, result)
    finally:
        print(damaged)


@pytest.mark.databases("sqlite", reason="W7: the property test covers the servers")
@pytest.mark.parametrize(
    ("table", "column", "value"),
    [
        ("batch", "request", "{}"),
        ("debounce", "request", "{}"),
        ("debounce", "job_names", "[]"),
        ("schedule", "backlog", "x"),
        ("schedule", "timing", "x"),
        ("worker", "queues", "x"),
        ("worker", "hung", "x"),
        ("audit", "detail", "[1]"),
    ],
)
def test_an_unreadable_row_is_named_and_left_unchanged(  # contract: W7
    shop: Shop, table: str, column: str, value: str, caplog: pytest.LogCaptureFixture
) -> None:
    shop.use_everything("bad")
    shop.live.store.run(workers.write_alive, "bad", "1", {"default": 1})
    shop.app.queues.pause("other")
    stored = getattr(schema, table)
    shop.execute(stored.update(), {column: value})
    [row] = before = shop.rows(sa.select(stored))

    shop.run_until(shop.use_everything("healthy"))

    assert shop.rows(sa.select(stored).where(stored.c[column] == value)) == before
    key = "name 'bad'" if "name" in stored.c else f"id {row.id}"
    [problem] = (each for each in shop.app.status().problems if each.kind == "unreadable_row")
    assert problem.summary == f"1 row of {stored.name} can't be read: {key}"
    assert problem.needs_attention
    assert len(shop.app.audit.list().items) == (table != "audit")
    assert caplog.text.count(f"skipped the row of {stored.name} with {key}") == 1


@pytest.mark.sql
def test_an_unreadable_call_hides_no_other_call_of_its_key(shop: Shop) -> None:  # contract: W7
    shop.work.using(key="doc", debounce="1ms").enqueue("first")
    [row] = shop.rows(sa.select(schema.debounce))
    newer = {name: value for name, value in row._asdict().items() if name != "id"}
    shop.execute(schema.debounce.insert(), newer | {"request": "{}", "nonce": "newer", "job_id": None})
    shop.run_until({"first"})
    assert [row.nonce for row in shop.rows(sa.select(schema.debounce))] == ["newer"]


@pytest.mark.sql
@pytest.mark.parametrize("column", ["request", "job_names"])
def test_an_unreadable_call_does_not_hide_the_job_that_it_created(shop: Shop, column: str) -> None:  # contract: W7
    shop.work.using(key="now", debounce="1ms").enqueue("now")
    later = shop.work.using(key="later", debounce="1h").enqueue("later")
    shop.execute(schema.debounce.update(), {column: "{}"})
    before = shop.rows(sa.select(schema.debounce).order_by("id"))
    shop.run_until({"now"})
    assert shop.app.jobs.get(later.id).state == "pending"
    assert shop.rows(sa.select(schema.debounce).order_by("id")) == before


def test_a_later_call_leaves_an_unreadable_one_unchanged(shop: Shop) -> None:  # contract: W7
    shop.work.using(key="doc", debounce="1h").enqueue("first")
    shop.execute(schema.debounce.update(), {"request": "{}"})
    before = shop.rows(sa.select(schema.debounce))
    shop.work.using(key="doc", debounce="1ms").enqueue("second")
    shop.run_until({"second"})
    assert shop.rows(sa.select(schema.debounce)) == before


@pytest.mark.sql
@pytest.mark.parametrize("values", [{"timing": "x"}, {"name": ""}, {"name": "x"}, {"backlog": "x", "timing_hash": "x"}])
def test_registering_a_schedule_leaves_its_unreadable_row_unchanged(  # contract: W7
    shop: Shop, values: dict[str, str]
) -> None:
    shop.app.job(**ONCE, name="tick", schedule=Every("1h"))(_tick)
    declared, db = declared_schedules(shop.app).in_database("default"), shop.live.store
    db.run(changes.register, declared)
    shop.execute(schema.schedule.update(), values)
    before = shop.rows(sa.select(schema.schedule))
    db.run(changes.register, declared, follow=True)
    assert shop.rows(sa.select(schema.schedule)) == before
    assert unreadable(shop)
    if "name" not in values:
        assert shop.app.schedules.accept("tick")
        assert not unreadable(shop)


@pytest.mark.sql
def test_a_suspended_schedule_that_is_unreadable_stays_unchanged(shop: Shop) -> None:  # contract: W7
    for name in ("bad", "good"):
        shop.app.schedules.put(name, shop.work.prepare(name), Every("1d"))
    shop.execute(schema.schedule.update(), DUE | {"problem": "unknown_job", "next_at": None})
    is_bad = schema.schedule.c.name == "bad"
    shop.execute(schema.schedule.update().where(is_bad), {"timing": "x"})
    before = shop.rows(sa.select(schema.schedule).where(is_bad))
    shop.run_until({"good"})
    assert shop.rows(sa.select(schema.schedule).where(is_bad)) == before


def test_status_names_an_unreadable_signal(shop: Shop) -> None:  # contract: W7
    job = shop.work.enqueue("waits")
    fill(shop, schema.signal, 2)
    shop.execute(schema.signal.update(), {"job_id": job.id, "status": "new"})
    assert not unreadable(shop)
    shop.execute(schema.signal.update().where(schema.signal.c.name == "row1"), {"value": "{"})
    assert unreadable(shop) == [f"1 row of rowlock_signal can't be read: job_id {job.id}"]


def _tick() -> None: ...


def unreadable(shop: Shop, **options: Any) -> list[str]:
    return [each.summary for each in shop.app.status(**options).problems if each.kind == "unreadable_row"]


@pytest.mark.rest
def test_a_rate_limit_without_a_name_stops_no_other_job(shop: Shop) -> None:  # contract: W7
    shop.limited.enqueue("first")
    shop.run_until({"first"})
    shop.limited.enqueue("damaged")
    shop.execute(schema.limit.update(), {"name": ""})
    shop.execute(schema.job.update().where(schema.job.c.state == "pending"), {"limit_name": ""})
    shop.run_until(shop.use_everything("healthy"))
    shop.execute(schema.rate.delete())
    shop.live.store.run(lambda conn, db: Capacity(conn, db).started([""]))
    assert shop.rows(sa.select(schema.rate.c.starts)) == [(1,)]  # the limit still counts its starts


@pytest.mark.sql
def test_a_counter_that_would_overflow_stops_no_other(shop: Shop) -> None:  # contract: W7
    db, c, one = shop.live.store, schema.history.c, history.Counters(1, 1, 1, 1, 1, 1)
    counts = {("default", "bad"): one, ("default", "good"): one}
    db.run(history.add_counters, counts)
    shop.execute(schema.history.update().where(c.job == "bad"), {"runs": 2**63 - 1})
    bad = sa.select(schema.history).where(c.runs == 2**63 - 1).order_by(c.id)
    before = shop.rows(bad)
    db.run(history.add_counters, counts)
    assert shop.rows(bad) == before
    totals = db.run(history.read_totals, history.Period(4, history.QUARTER))
    assert {each.job: each.succeeded for each in totals}["good"] == 2


def test_status_names_results_and_rows_of_queue_tables_as_far_as_it_is_told(  # contract: W7
    shop: Shop, capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop.subscribe("lease")
    [queue], later = shop.queues, datetime.now(UTC) + timedelta(days=1)
    results = [{"job_id": n, "value": "{" if n == 7 else "1", "expires_at": later} for n in range(1, 451)]
    shop.execute(schema.result.insert(), results)
    queue.add("good", id=1)
    queue.add("bad", id=2)
    shop.execute(queue.table.update().where(queue.table.c.id == 2), {"body": None})
    of_queue = f"1 row of {queue.table.name} can't be read: id 2"
    of_results = "1 row of rowlock_result can't be read: job_id 7"
    assert unreadable(shop) == [of_queue]
    assert sorted(unreadable(shop, max_rows=450)) == sorted([of_queue, of_results])
    monkeypatch.setitem(sys.modules, "bad_rows", SimpleNamespace(app=shop.app))
    with commands(capsys, tmp_path) as cli:
        assert of_results in cli("status", "bad_rows:app").out


class Tenant(sa.TypeDecorator[str]):
    """A type that, like an enum, can't read a value that it doesn't know."""

    impl, cache_ok = sa.String(20), True

    def process_result_value(self, value: str | None, dialect: sa.Dialect) -> str | None:
        return {"acme": "acme", None: None}[value]


@pytest.mark.sql
@pytest.mark.parametrize("form", FORMS)
async def test_an_unreadable_partition_stops_no_other_row(  # contract: W7, C5
    app_factory: Callable[..., App], database: Database, form: str, dialect: str
) -> None:
    live, done = Live(app_factory, database), list[str]()
    mail = Queue(live, skip_missing(form, dialect), "attempt", "partition", types={"partition": Tenant()})

    @mail.subscribe(max_attempts=2, dead_letter=mail.letters())
    async def send(body: str) -> None:
        done.append(body)

    mail.add("bad", partition="unknown")
    mail.add("good", partition="acme")
    async with live.worker():
        await mail.until_empty()
    assert done == ["good"]


@pytest.mark.sql
@pytest.mark.parametrize("form", FORMS)
async def test_an_unreadable_id_stops_no_other_row(  # contract: W7
    app_factory: Callable[..., App], database: Database, form: str, dialect: str, caplog: pytest.LogCaptureFixture
) -> None:
    live, done = Live(app_factory, database), list[str]()
    mail = Queue(live, skip_missing(form, dialect), "attempt", id_type=Tenant())

    @mail.subscribe(max_attempts=2, dead_letter=mail.letters())
    async def send(body: str) -> None:
        done.append(body)

    rows = [{"id": id_, "body": id_, "attempt": attempt} for id_, attempt in (("a", 1), ("ab", 9), ("acme", 1))]
    live.store.run(lambda conn, _db: conn.execute(mail.table.insert(), rows).close())
    async with live.worker():
        await wait_until_async(lambda: done and "id 'ab'" in caplog.text)
        assert not [name for name, loop in live.app.health()["loops"].items() if loop["failures"]]
    assert done == ["acme"]
    [problem] = (each for each in live.app.status().problems if each.kind == "unreadable_row")
    assert problem.summary == f"2 rows of {mail.table.name} can't be read: id 'a', 'ab'"
    assert caplog.text.count("id 'a',") == 1


def test_status_goes_on_if_a_delayed_row_of_a_fifo_is_unreadable(shop: Shop) -> None:  # contract: W7
    mail = Queue(shop.live, "lease", "group", "run_at", types={"group": Tenant()})

    @mail.subscribe(fifo=True)
    def send(body: str) -> None: ...

    [id] = mail.add("bad", kind="unknown", run_at=datetime.now(UTC) + timedelta(days=1))
    assert unreadable(shop) == [f"1 row of {mail.table.name} can't be read: id {id}"]


@pytest.mark.sql
def test_a_put_repairs_an_unreadable_schedule(shop: Shop) -> None:  # contract: W7
    shop.use_everything("digest")
    shop.execute(schema.schedule.update(), {"backlog": "x", "recent_ids": "x"})
    assert shop.app.schedules.get("digest").state == "broken"
    shop.app.schedules.put("digest", shop.work.prepare("again"), Every("1d"))
    assert shop.app.schedules.get("digest").state == "ok"


@pytest.mark.databases("postgresql", reason="H1: about the worker, and SQLite has no schemas")
def test_a_tenants_crashing_loop_does_not_end_the_worker(  # contract: H1
    app_factory: Callable[..., App], database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    app = app_factory(settings={"database": {"default": {"url": database.url, "schemas": ["acme"]}}})
    ran, work = list[int](), BatchFinalizer.work

    @app.job(**ONCE)
    def ping() -> None:
        ran.append(1)

    async def crash_for_tenant(self: BatchFinalizer) -> float:
        return 1 / 0 if self.db.tenant else await work(self)

    monkeypatch.setattr(BatchFinalizer, "work", crash_for_tenant)
    monkeypatch.setattr(OutageBackoff, "next", lambda _: 0.01)
    with app.worker_thread():
        wait_until(lambda: app.health()["loops"]["batches@default.acme"]["failures"] > 6)
        with app.in_schema(None):
            ping.enqueue()
        wait_until(lambda: ran)
        assert app.health()["status"] == "ok"


@pytest.mark.parametrize(
    ("definition", "is_named"),
    [("[1", True), ("{}", True), ("[" * 5000, True), ('["record",{"name":[]}]', False), ('["record",{"a":1}]', False)],
    ids=["no JSON", "no record", "deep", "empty field", "number"],
)
def test_a_payload_schema_of_an_unknown_form_stops_nothing(  # contract: W7
    shop: Shop, definition: str, is_named: bool
) -> None:
    stored = fingerprint(definition)
    shop.execute(schema.payload_schema.insert(), {"fingerprint": stored, "definition": definition})
    odd = shop.work.enqueue("odd")
    shop.live.change(odd, fingerprint=stored)

    shop.run_until(shop.use_everything("healthy"))

    assert "signature" in str(shop.app.jobs.explain(odd.id))
    assert any(each.kind == "unreadable_row" for each in shop.app.status().problems) is is_named
    assert "odd" not in shop.done


@pytest.mark.databases("sqlite", reason="W7: only SQLite stores an offset with a time")
@pytest.mark.parametrize("form", ["lease", "advisory"])
async def test_a_time_beyond_the_calendar_stops_no_other_row(  # contract: W7, C5
    app_factory: Callable[..., App], database: Database, form: str
) -> None:
    live, done = Live(app_factory, database), list[str]()
    mail = Queue(live, form, "attempt", "run_at", key="mail-{sent}", extra=[sa.Column("sent", sa.DateTime)])

    @mail.subscribe(max_attempts=1, dead_letter=mail.letters("failed_mail"))
    async def send(body: str) -> None:
        done.append(body)

    odd, _ = mail.add("odd", "good")
    mail.execute("UPDATE mail SET run_at = :at, sent = :at WHERE id = :id", id=odd, at="0001-01-01 00:00:00+05:00")
    live.app.status()
    async with live.worker():
        await mail.until_empty()
    assert sorted(done) == ["good", "odd"]


@pytest.mark.databases("sqlite", reason="W7: only SQLite stores bytes in a column for text")
async def test_bytes_in_a_partition_stop_no_other_row(app_factory: Callable[..., App], database: Database) -> None:
    # contract: W7
    live, started, all_started = Live(app_factory, database, workers=16), list[str](), asyncio.Event()
    mail = Queue(live, "lease", "partition")

    @mail.subscribe(timeout=60)
    async def send(body: str) -> None:
        started.append(body)
        await all_started.wait()

    async with live.worker():
        # Each claim leaves out the partitions of the running rows, in a list that may begin with any of them.
        for n in range(12):
            partition = f"p{n}" if n % 6 == 1 else bytes([n])
            mail.execute(
                "INSERT INTO mail (id, body, partition) VALUES (:n, :body, :p)", n=n, body=f'"{n}"', p=partition
            )
            await wait_until_async(lambda n=n: len(started) > n)
        all_started.set()
        await mail.until_empty()
