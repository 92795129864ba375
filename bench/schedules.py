"""What many run-time schedules cost: in an idle worker, when they fall due together, and on the dashboard."""

from __future__ import annotations

import statistics
import subprocess
import sys
import time
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path

from starlette.testclient import TestClient

from bench.places import Place
from rowlock import Access, App
from rowlock.features.schedules import sql
from rowlock.features.schedules.calls import encode_call
from rowlock.store import schema
from rowlock.worker.runtime.this_process import memory_mb


def _app(url: str) -> App:
    app = App(url, max_attempts=1, timeout=30)

    @app.job(name="digest")
    def digest(user: int) -> None: ...

    return app


def measure(place: Place, due: int, idle_s: float, rounds: int) -> dict[str, float]:
    """Measure with ten times as many schedules as fall `due`."""
    with closing(_app(place.url)) as app:
        app.migrate()
        app.schedules.put("digest:0", app.declared_jobs["digest"].prepare(0), "@yearly")
        one_cpu, one_memory = _idle(place, idle_s)
        _copy(app, 10 * due)
        many_cpu, many_memory = _idle(place, idle_s)
        page_ms = _page_ms(app)
        app.queues.pause("default")  # neither side runs its jobs
        with app.worker_thread():
            pairs = [(_enqueue_rate(app, due), _schedule_rate(app, due)) for _ in range(rounds)]
    enqueued, scheduled = map(statistics.median, zip(*pairs, strict=True))
    return {
        "schedules": 10 * due,
        "idle_cpu_ratio": many_cpu / one_cpu,
        "idle_memory_ratio": many_memory / one_memory,
        "scheduled_per_s": scheduled,
        "enqueue_many_per_s": enqueued,
        "rate_ratio": scheduled / enqueued,
        "page_ms": page_ms,
    }


def _copy(app: App, count: int) -> None:
    """Copy the first schedule with other names and arguments. A `put` for each would take minutes."""
    job = app.declared_jobs["digest"]
    with app.databases["default"].begin() as conn:
        first = dict(conn.execute(schema.schedule.select()).mappings().one())
        rows = [
            first | {"id": sql.id_of(f"digest:{n}"), "name": f"digest:{n}", "request": encode_call(job.prepare(n))}
            for n in range(1, count)
        ]
        conn.execute(schema.schedule.insert(), rows)
        conn.exec_driver_sql(f"ANALYZE {'TABLE' * (conn.dialect.name in ('mysql', 'mariadb'))} rowlock_schedule")


def _idle(place: Place, seconds: float) -> tuple[float, float]:
    """Return the CPU seconds and the resident memory of an idle worker in its own process."""
    command = [sys.executable, "-m", "bench.schedules", place.url, str(seconds)]
    cpu, memory = subprocess.check_output(command, cwd=Path(__file__).parents[1], text=True).split()
    return float(cpu), float(memory)


def _page_ms(app: App) -> float:
    client = TestClient(app.dashboard(authorize=lambda _request: Access("bench")))
    return statistics.median(
        client.get("/schedules").raise_for_status().elapsed.total_seconds() * 1e3 for _ in range(5)
    )


def _enqueue_rate(app: App, count: int) -> float:
    began = time.perf_counter()
    app.declared_jobs["digest"].enqueue_many(range(count))
    return count / (time.perf_counter() - began)


def _schedule_rate(app: App, count: int) -> float:
    """Make schedules fall due at one instant. Return the jobs per second from then until the last commit."""
    db, ids = app.databases["default"], [sql.id_of(f"digest:{n}") for n in range(count)]
    due_at = datetime.now(UTC).replace(microsecond=0) + timedelta(seconds=3 + count // 5_000)
    # An interval that divides the Unix time has a run at that instant. The next one is weeks later.
    interval_ms = int(due_at.timestamp() * 1000) // 500
    timing = f'{{"triggers": [{{"every": {interval_ms / 1000}}}]}}'
    with db.begin() as conn:
        sql.update(conn, ids, {"timing": timing, "next_at": due_at, "cursor_at": datetime.now(UTC)})
    time.sleep(max(0.0, due_at.timestamp() - time.time()))
    began = time.perf_counter()
    while db.run(sql.poll)[1] == due_at:
        time.sleep(0.02)
    took = time.perf_counter() - began
    with db.begin() as conn:
        assert len(conn.execute(schema.job.select().where(schema.job.c.run_at == due_at)).all()) == count
    return count / took


def _idle_worker(url: str, seconds: float) -> None:
    with _app(url).worker_thread():
        time.sleep(min(2.0, seconds))
        began = time.process_time()
        time.sleep(seconds)
        print(time.process_time() - began, memory_mb())


if __name__ == "__main__":
    _idle_worker(sys.argv[1], float(sys.argv[2]))
