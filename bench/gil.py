"""`python -m bench.gil CASE…`: whether a worker keeps its leases while its handlers hold the GIL.

A case is DATABASE:HANDLERS:CALL_SECONDS, and then any of these words, as in `postgresql:4:0.5:progress:psycopg`:

- `progress`: call `ctx.progress` after each call
- `table`: use a queue table with its default lease, instead of jobs
- `django`: connect as Django's settings say
- `psycopg`: don't use asyncpg
- `lease=SECONDS`: use another lease than the default

`postgresql:4:0.5:progress` is the limit that the guide names. It usually holds, so repeat it, and count.

The calls sleep without releasing the GIL. They need no CPU, so all cases run at once, each in a process of its own.
"""

import argparse
import ctypes
import io
import logging
import multiprocessing
import random
import sys
import threading
import time
from multiprocessing.synchronize import Barrier
from typing import Any

import sqlalchemy as sa

from bench.places import Place, place
from rowlock import App, Context, Lease, QueueTable

usleep = ctypes.PyDLL(None).usleep
LOG_WORDS = ("lost its claim", "is failing", "GIL")


def django_app(database: Place) -> App:
    import django
    from django.conf import settings

    url = sa.make_url(database.url)
    backend = {"sqlite": "sqlite3", "mariadb": "mysql"}.get(database.kind, database.kind)
    if backend == "mysql":
        import pymysql

        pymysql.install_as_MySQLdb()
    default = {
        "ENGINE": f"django.db.backends.{backend}",
        "NAME": url.database,
        "USER": url.username or "",
        "PASSWORD": url.password or "",
        "HOST": url.query.get("unix_socket", url.host or ""),
        "PORT": url.port or "",
    }
    settings.configure(DATABASES={"default": default}, INSTALLED_APPS=["rowlock.django"])  # pyright: ignore[reportUnknownMemberType]
    django.setup()
    from rowlock.django import app

    return app


def fill_table(app: App, database: Place, handler: Any, handlers: int, lease: int | None) -> None:
    table = sa.Table(
        "report",
        sa.MetaData(),
        sa.Column("id", sa.Integer, primary_key=True),
        sa.Column("locked_until", sa.DateTime(timezone=True)),
        sa.Column("payload", sa.LargeBinary, nullable=False),
    )
    queue = QueueTable(table, id="id", lease="locked_until", payload="payload", claim=Lease(lease))
    app.subscribe(queue, workers=handlers, timeout=3600)(handler)
    with database.engine().begin() as conn:
        table.create(conn)
        conn.execute(table.insert(), [{"payload": b"Sales"}] * handlers)


def run_case(case: str, number: int, seconds: float, all_running: Barrier) -> None:
    kind, count, call_s, *words = case.split(":")
    handlers = int(count)
    lease = next((int(word.removeprefix("lease=")) for word in words if word.startswith("lease=")), None)
    if "psycopg" in words:
        sys.modules["asyncpg"] = None  # pyright: ignore[reportArgumentType]
    log = io.StringIO()
    logging.basicConfig(stream=log)
    started = threading.Semaphore(0)
    go = threading.Event()

    def report(ctx: Context, title: str) -> None:
        started.release()
        go.wait()
        while (left_s := ends_at - time.monotonic()) > 0:
            usleep(round(float(call_s) * 1e6))
            if "progress" in words:
                ctx.progress(round(seconds - left_s))

    with place(kind, f"_{number}") as database:
        app = django_app(database) if "django" in words else App(database.url)
        app.migrate()
        if "table" in words:
            fill_table(app, database, report, handlers, lease)
        else:
            job = app.job(name="report", max_attempts=1, timeout=3600, lease=lease)(report)
            for _ in range(handlers):
                job.enqueue("Sales")
        with app.worker_thread():
            for _ in range(handlers):
                started.acquire()
            all_running.wait(300)
            time.sleep(random.uniform(0, 20))  # begin at any age of the lease
            ends_at = time.monotonic() + seconds
            go.set()
            time.sleep(seconds + 5)
        app.close()
    counts = {words: log.getvalue().count(words) for words in LOG_WORDS}
    print(case, "lost" if counts["lost its claim"] else "kept", counts, flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("cases", nargs="+")
    parser.add_argument("--seconds", type=float, default=100)
    options = parser.parse_args()
    forks = multiprocessing.get_context("fork")
    all_running = forks.Barrier(len(options.cases))
    for number, case in enumerate(options.cases):
        forks.Process(target=run_case, args=(case, number, options.seconds, all_running)).start()


if __name__ == "__main__":
    main()
