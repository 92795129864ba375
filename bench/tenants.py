"""How long the dashboard's pages take when they cover many tenant schemas."""

import math
import statistics
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from unittest import mock

from sqlalchemy import Connection
from starlette.testclient import TestClient

from bench.places import Place
from rowlock import Access, App
from rowlock.store import history, migrations, workers
from rowlock.store.connections.database import Database
from rowlock.web import status_cache

PATHS = ("/failures", "/queues", "/jobs?search=order+7")
JOBS = 30
"""The jobs of each schema. A third have succeeded, and a third are scheduled."""


def _migrate(db: Database) -> None:
    db.run(migrations.migrate)


def _fill(conn: Connection, db: Database, *, has_outage: bool) -> None:
    ended = "UPDATE rowlock_job SET attempt = 1, finished_at = created_at, state ="
    conn.exec_driver_sql(f"{ended} 'succeeded' WHERE id <= {JOBS // 3}")
    if has_outage:
        error = "error_category = 'failed', error_class = 'partner.Timeout'"
        conn.exec_driver_sql(f"{ended} 'dead', {error} WHERE id > {JOBS // 3 * 2}")
    workers.write_alive(conn, db, "bench", "1", {"default": 4})
    history.add_counters(conn, db, {("default", "shop.charge"): history.Counters(succeeded=JOBS // 3)})


def _wait_for_diagnosis() -> None:
    for thread in threading.enumerate():
        if thread.name == "rowlock-status":
            thread.join()


def measure(here: Place, schemas: int, times: int = 7) -> dict[str, float]:
    """Return the milliseconds of each page, with an outage in every second schema.

    The overview reads counts and failures at each request, and takes its other checks from a diagnosis that runs in the
    background. "/" is its median between two diagnoses, and "/ diagnosing" during one. "first" is a new dashboard's
    first overview, which doesn't wait for a slow diagnosis. "status" is the diagnosis itself.
    """
    names = [f"tenant_{n}" for n in range(schemas)]
    with closing(App(here.url, settings={"database": {"default": {"schemas": names}}})) as app:

        @app.job(name="shop.charge", max_attempts=1, timeout=30)
        def charge(order: int) -> None: ...

        with ThreadPoolExecutor(4) as threads:  # most of the time is spent waiting for the disk
            list(threads.map(_migrate, app.databases.values()))
        for n, name in enumerate(names):
            charge.using(schema=name, delay="1h").enqueue_many(range(JOBS))
            app.databases[f"default.{name}"].run(_fill, has_outage=n % 2 == 0)
        app.close()  # a dashboard starts with new connections
        client = TestClient(app.dashboard(authorize=lambda _: Access("bench", act=True, payloads=True)))

        def milliseconds(path: str) -> float:
            started = time.perf_counter()
            page = client.get(path).raise_for_status().text
            assert "be read" not in page, "a schema was left out"
            assert path != "/" or f"are dead in {len(names[::2])} schemas" in page
            return (time.perf_counter() - started) * 1e3

        found = {"first": milliseconds("/")}
        _wait_for_diagnosis()
        for name, pause_s in {"/ diagnosing": 0, "/": math.inf}.items():
            with mock.patch.object(status_cache, "REFRESH_AFTER_S", pause_s):
                found[name] = statistics.median(milliseconds("/") for _ in range(times))
            _wait_for_diagnosis()
        found |= {path: milliseconds(path) for path in PATHS}
        started = time.perf_counter()
        app.status()
        return found | {"status": (time.perf_counter() - started) * 1e3}
