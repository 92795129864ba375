"""What one job costs in CPU and log bytes: `PYTHONPATH=tests python -m bench.sizing`.

Each case gets a throw-away server, so that no other work is counted.
"""

import argparse
import time
from contextlib import closing
from typing import NamedTuple

import psutil

from bench import drain, program
from bench.places import Place
from bench.servers import SERVERS
from support import own
from support.urls import plain

SLOTS = {"bulk": 100, "single": 4}
"""The worker's slots in each case. Jobs come from one `enqueue_many`, or from an `enqueue` each."""


class Cost(NamedTuple):
    """The CPU microseconds and log bytes of one job."""

    server_us: float
    enqueuer_us: float
    worker_us: float
    log_bytes: float


def measure(server: own.OwnServer, case: str, jobs: int) -> Cost:
    """Enqueue, run and delete no-op jobs on a running server."""
    here = Place(server.scheme, plain(server.url))
    app, noop = program.application(here.url)
    inputs = [program.Input(number) for number in range(jobs)]
    with closing(app):
        app.migrate()
        log, server_s, enqueuer_s = _log_bytes(here), _cpu_s(server), time.process_time()
        if case == "bulk":
            noop.enqueue_many(inputs)
        else:
            for each in inputs:
                noop.enqueue(each)
        enqueuer_s = time.process_time() - enqueuer_s
    run = drain.enqueued(here, records=jobs, slots=SLOTS[case])
    here.execute("DELETE FROM rowlock_job", *(["VACUUM rowlock_job"] if here.kind == "postgresql" else []))
    server_s, log = _cpu_s(server) - server_s, _log_bytes(here) - log
    return Cost(server_s / jobs * 1e6, enqueuer_s / jobs * 1e6, run.cpu_us or float("nan"), log / jobs)


def _cpu_s(server: own.OwnServer) -> float:
    """Return the CPU seconds of the server's processes, including those that have ended."""
    assert server.process
    main = psutil.Process(server.process.pid)
    main.suspend()  # a child that is reaped meanwhile would be counted twice, or not at all
    try:
        return sum(sum(process.cpu_times()[:4]) for process in (main, *main.children()))
    finally:
        main.resume()


def _log_bytes(here: Place) -> int:
    """Return the position of the write-ahead log, or the sum of those of the redo log and the binary log."""
    engine = here.engine()
    try:
        with engine.connect() as conn:
            if here.kind == "postgresql":
                return int(conn.exec_driver_sql("SELECT pg_current_wal_insert_lsn() - '0/0'").scalar_one())
            name = "Innodb_lsn_current" if here.kind == "mariadb" else "Innodb_redo_log_current_lsn"
            redo = int(conn.exec_driver_sql(f"SHOW GLOBAL STATUS LIKE '{name}'").one().Value)
            return redo + sum(row.File_size for row in conn.exec_driver_sql("SHOW BINARY LOGS"))
    finally:
        engine.dispose()


def main() -> None:
    """Print a line for each server and case."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--database", action="append", choices=SERVERS)
    parser.add_argument("--jobs", type=int, default=20_000, help="in bulk; a tenth as many are enqueued singly")
    options = parser.parse_args()
    if options.jobs < 10:
        parser.error("--jobs must be at least 10")
    print(" " * 18 + "".join(f"{name:>13}" for name in Cost._fields))
    for kind in options.database or SERVERS:
        for case, jobs in {"bulk": options.jobs, "single": options.jobs // 10}.items():
            try:
                server = SERVERS[kind]().start()
            except own.CannotStart as error:
                print(f"{kind}: left out, {error}")
                break
            cost = measure(server, case, jobs)
            server.remove()  # after an error, this happens at exit
            print(f"{kind:12}{case:6}" + "".join(f"{value:13,.0f}" for value in cost), flush=True)


if __name__ == "__main__":
    main()
