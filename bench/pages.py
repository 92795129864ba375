"""How long each page of the dashboard takes with millions of records."""

from __future__ import annotations

import re
import statistics
import time
from datetime import UTC, datetime

import sqlalchemy as sa
from starlette.testclient import TestClient

from bench import program
from bench.claims import HISTORY
from bench.places import Place, settle_down
from rowlock import Access
from rowlock.store import schema
from rowlock.store.history import QUARTER, quarter_of

WORKERS = 100
"""How many of them have written a day of history."""
AGO = {
    "postgresql": "clock_timestamp() - ({s}) * interval '1 second'",
    "mariadb": "UTC_TIMESTAMP(6) - INTERVAL ({s}) SECOND",
    "sqlite": "strftime('%Y-%m-%d %H:%M:%f000', 'now', -({s}) || ' seconds')",
}
TEXT = {"postgresql": "'{text}' || ({n})", "sqlite": "'{text}' || ({n})", "mariadb": "CONCAT('{text}', {n})"}
PATHS = (
    "/", "/jobs", "/jobs?state=pending", "/jobs?state=running", "/jobs?state=succeeded", "/jobs?state=dead",
    "/jobs?job=shop.job7", "/jobs?job=shop.nothing", "/jobs?queue=queue2", "/jobs?key=order:1010",
    "/jobs?state=dead&error=shop.Error3", "/jobs?state=dead&older_than=1d", "/jobs?state=succeeded&job=shop.job7",
    "/failures", "/queues", "/schedules", "/limits", "/workers", "/audit",
    "/batches", "/change?action=replay&state=dead&error=shop.Error3",
    "/change?action=replay&state=dead",
)  # fmt: skip


def measure(place: Place, records: int, times: int = 15) -> dict[str, float]:
    """Median milliseconds of each page, with `records` records of all states."""
    app, _ = program.application(place.url)
    app.migrate()
    fill(place, records)
    now = quarter_of(datetime.now(UTC))
    day = [{"at": now - QUARTER * (n % 96), "succeeded": 7_000, "failed": n % 90} for n in range(96 * WORKERS)]
    app.databases["default"].run(lambda conn, _db: conn.execute(schema.history.insert(), day))
    settle_down(place)
    browser = TestClient(app.dashboard(authorize=lambda _request: Access("ada", act=True, payloads=True)))
    [newest] = re.findall(r'id="record-(\d+)"', browser.get("/jobs").text)[:1]
    took: dict[str, float] = {}
    for path in (*PATHS, f"/jobs/{newest}"):
        found: list[float] = []
        for _ in range(times):
            begun = time.perf_counter()
            assert browser.get(path).status_code == 200, path
            found.append((time.perf_counter() - begun) * 1_000)
        took[path.replace(newest, "ID")] = statistics.median(found)
    app.close()
    return took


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
        "payload": "'{}'",
        "queue": text("queue", "i % 5"),
        "state": state,
        "max_attempts": "5",
        "timeout_ms": "30000",
        "attempt": "CASE WHEN i % 50 = 1 THEN 0 ELSE 1 END",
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
    with engine.connect() as conn:
        names = ", ".join(conn.dialect.identifier_preparer.quote(name) for name in columns)
        statement = f"INSERT INTO rowlock_job ({names}) SELECT {', '.join(columns.values())} FROM {rows}"
        conn.execute(sa.text(statement.replace(":", "\\:")))
    engine.dispose()
