"""How long each page of the dashboard takes with millions of records."""

import re
import statistics
import time
from collections.abc import Generator
from contextlib import contextmanager
from datetime import UTC, datetime

import sqlalchemy as sa
from starlette.testclient import TestClient

from bench import program
from bench.places import Place, settle_down
from rowlock import Access
from rowlock.model.helpers.percentiles import BINS
from rowlock.store import schema
from rowlock.store.history import COLUMNS, IDS_PER_BUCKET, Counters, add_counters
from rowlock.store.sql_context import SqlContext

HISTORY = {
    "postgresql": "generate_series(1, {n}) AS g(i)",
    "mariadb": "seq_1_to_{n}",
    "sqlite": "(WITH RECURSIVE g(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM g WHERE i < {n}) SELECT i FROM g)",
}

JOBS = 100
"""The number of job names that had attempts in every quarter of an hour of the last week."""
BATCHES = 60
MEMBERS = 2_000
AGO = {
    "postgresql": "now() - CAST({s} AS float) * interval '1 second'",
    "mariadb": "UTC_TIMESTAMP(6) - INTERVAL ({s}) SECOND",
    "sqlite": "strftime('%Y-%m-%d %H:%M:%f000', 'now', -({s}) || ' seconds')",
}
TEXT = {"postgresql": "'{text}' || ({n})", "sqlite": "'{text}' || ({n})", "mariadb": "CONCAT('{text}', {n})"}
PATHS = (
    "/", "/jobs", "/jobs?state=pending", "/jobs?state=running", "/jobs?state=succeeded", "/jobs?state=dead",
    "/jobs?job=shop.job7", "/jobs?job=shop.nothing", "/jobs?queue=queue2", "/jobs?key=order:1010",
    "/jobs?state=dead&error_class=shop.Error3", "/jobs?state=dead&older_than=1d", "/jobs?state=succeeded&job=shop.job7",
    "/failures", "/queues", "/schedules", "/limits", "/workers", "/audit",
    "/batches", "/change?action=replay&state=dead&error_class=shop.Error3",
    "/change?action=replay&state=dead",
    "/jobs?state=due", "/jobs?state=retrying", "/jobs?state=scheduled", "/jobs?state=due&job=shop.nothing",
    "/jobs?lock=customer:7", "/jobs?since=1m", "/jobs?worker=host:3", "/jobs?worker=host:3&state=running",
    "/jobs?state=due&key=order:1010", "/jobs?state=pending&lock=customer:7", "/jobs?state=due&since=1m",
    "/jobs?state=due&queue=queue1", "/jobs?state=due&job=shop.job11", "/jobs?state=retrying&job=shop.job1",
    "/jobs?state=cancelled&key=order:1010", "/jobs?state=due&error_class=shop.Error3",
    "/change?action=cancel&state=due", "/batches/1", "/jobs?batch=1", "/jobs?batch=1&state=dead",
    "/charts", "/charts?job=shop.job7", "/charts?queue=queue2", "/charts?period=7d", "/charts?job=shop.job7&period=7d",
    "/jobs?search=order+4750",
)  # fmt: skip


def measure(place: Place, records: int, times: int = 7) -> dict[str, float]:
    """Median milliseconds of each page, with `records` records of all states."""
    app, _ = program.application(place.url)
    if not _is_loaded(place):
        app.migrate()
        fill(place, records)
        app.databases["default"].run(fill_history_and_batches, records)
        settle_down(place)
    browser = TestClient(app.dashboard(authorize=lambda _request: Access("ada", act=True, payloads=True)))
    [newest] = re.findall(r'id="record-(\d+)"', browser.get("/jobs").text)[:1]
    took: dict[str, float] = {}
    for path in (*PATHS, f"/jobs/{newest}"):
        took[path.replace(newest, "ID")] = median_ms(browser, path, 1 if "search=" in path else times)
    app.close()
    return took


def median_ms(browser: TestClient, path: str, times: int) -> float:
    """Load a page several times, and return the median milliseconds."""
    found: list[float] = []
    for _ in range(times):
        begun = time.perf_counter()
        assert browser.get(path).status_code == 200, path
        found.append((time.perf_counter() - begun) * 1_000)
    return statistics.median(found)


def _is_loaded(place: Place) -> bool:
    """Return whether an earlier run filled the database. Exit if its data is incomplete."""
    engine = place.engine()
    try:
        with engine.connect() as conn:
            if not sa.inspect(conn).has_table(schema.job.name):
                return False
            if not all(conn.execute(table.select().limit(1)).first() for table in (schema.job, schema.batch_job)):
                raise SystemExit(f"The database {engine.url.database} is only partly loaded. Drop it, and run again.")
            return True
    finally:
        engine.dispose()


def fill(place: Place, records: int) -> None:
    """Of 1,000 records, 20 wait, 4 are dead, 10 cancelled, a few run or are blocked, and the others have succeeded."""
    kind = place.kind

    def text(text: str, n: str) -> str:
        return TEXT[kind].format(text=text, n=n)

    state = (
        "CASE WHEN i % 250 = 0 THEN 'dead' WHEN i % 50 = 1 THEN 'pending' WHEN i % 5000 = 2 THEN 'blocked'"
        " WHEN i % 25000 = 3 THEN 'running' WHEN i % 100 = 4 THEN 'cancelled' ELSE 'succeeded' END"
    )
    ago = AGO[kind].format(s=f"({records} - i) / 10.0")
    later = AGO[kind].format(s="-86400")
    columns = {
        "job": text("shop.job", "i % 20"),
        "fingerprint": "'f'",
        "payload": f"""REPLACE('{{"order":N}}', 'N', {text("", "i")})""",
        "claimed_by": f"CASE WHEN i % 50 <> 1 THEN {text('host:', 'i % 8')} END",
        "lock_name": f"CASE WHEN i % 10 = 7 THEN {text('customer:', 'i % 10000')} END",
        "queue": text("queue", "i % 5"),
        "state": state,
        "max_attempts": "5",
        "timeout_ms": "30000",
        "attempt": "CASE WHEN i % 50 = 1 AND i % 1000 <> 1 THEN 0 ELSE 1 END",
        "run_at": f"CASE WHEN i % 100 = 1 THEN {later} ELSE {ago} END",
        "created_at": ago,
        "finished_at": f"CASE WHEN i % 50 = 1 OR i % 25000 = 3 THEN NULL ELSE {ago} END",
        "lease_expires_at": f"CASE WHEN i % 25000 = 3 THEN {later} END",
        "token": f"CASE WHEN i % 25000 = 3 THEN {text('t', 'i')} END",
        "key": f"CASE WHEN i % 10 = 0 THEN {text('order:', 'i')} END",
        "error_category": "CASE WHEN i % 250 = 0 THEN 'failed' END",
        "error_class": f"CASE WHEN i % 250 = 0 THEN {text('shop.Error', 'i % 7')} END",
    }
    rows = HISTORY[kind].format(n=records)
    if kind == "mariadb":
        rows = f"(SELECT seq AS i FROM {rows}) AS g"
    engine = place.engine()
    with engine.connect() as conn, _bulk_load(conn, kind):
        names = ", ".join(conn.dialect.identifier_preparer.quote(name) for name in columns)
        statement = f"INSERT INTO rowlock_job ({names}) SELECT {', '.join(columns.values())} FROM {rows}"
        conn.execute(sa.text(statement.replace(":", "\\:")))
    engine.dispose()


@contextmanager
def _bulk_load(conn: sa.Connection, kind: str) -> Generator[None]:
    """Build the job table's indexes after the block has filled it, and not row by row."""
    if kind == "mariadb":  # InnoDB does that for an empty table
        conn.exec_driver_sql("SET unique_checks = 0, foreign_key_checks = 0")
        yield
        return
    query = "SELECT name, sql FROM sqlite_master WHERE type = 'index' AND tbl_name = 'rowlock_job' AND sql IS NOT NULL"
    if kind == "postgresql":
        conn.exec_driver_sql("ALTER TABLE rowlock_job SET UNLOGGED")  # pages only read
        conn.exec_driver_sql("SET maintenance_work_mem = '512MB'")
        query = "SELECT indexname, indexdef FROM pg_indexes WHERE tablename = 'rowlock_job' AND indexname !~ 'pkey'"
    indexes = conn.exec_driver_sql(query).all()
    for name, _ in indexes:
        conn.exec_driver_sql(f"DROP INDEX {name}")
    yield
    for _, definition in indexes:
        conn.exec_driver_sql(definition)


def fill_history_and_batches(conn: sa.Connection, db: SqlContext, records: int) -> None:
    """Write 96 buckets of history of each width, and open batches that are spread over all jobs."""
    kind, copied = db.dialect.name, ", ".join(("minutes", "expires_at", "queue", "job", *COLUMNS))
    counters = Counters(70, 1, 71, 900_000, 71, 50, *[(0, 1, 5, 20, 30, 10, 5, *[0] * (BINS - 7))] * 2)
    add_counters(
        conn, db, {(f"queue{n % 5}", f"shop.job{n}"): counters for n in range(min(JOBS, records // 1_000 + 1))}
    )
    i = "CAST(seq AS SIGNED)" if kind == "mariadb" else "i"
    conn.exec_driver_sql(
        f"INSERT INTO rowlock_history (id, at, {copied})"
        f" SELECT id - {i} * {IDS_PER_BUCKET}, {db.dialect.plus_ms('at', f'(-60000 * minutes * {i})')}, {copied}"
        f" FROM rowlock_history, {HISTORY[kind].format(n=95)} ORDER BY 1"
    )
    batch = {"job": "shop.job1", "request": "{}", "created_at": datetime.now(UTC)}
    conn.execute(schema.batch.insert(), [batch] * BATCHES)
    step = max(records // BATCHES, 1)
    conn.exec_driver_sql(
        f"INSERT INTO rowlock_batch_job (batch_id, job_id) SELECT id, (id - 1) * {step} + {i}"
        f" FROM rowlock_batch, {HISTORY[kind].format(n=min(MEMBERS, step))}"
    )
