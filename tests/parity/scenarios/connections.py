"""The database has few connections, or SQLite's write lock is taken."""

import json
import sqlite3
import time
from contextlib import closing

from parity import kit
from parity.kit import note, noted, notes, outcome, scenario, start_worker, until
from parity.program import DATABASE_URL, FOLDER, celery
from support.proxy import Proxy

SHORT_LEASE = json.dumps({"job": {"lease_ms": 4_000}})


@celery.task(bind=True, ignore_result=True)
def fetch(self, then=None):
    """Wait until all twelve children have a task, so that each of them sends something."""
    note("fetch")
    until(lambda: notes().count("fetch") >= 12)
    if then == "retry" and not self.request.retries:
        raise self.retry(countdown=0)
    if then:
        store.delay()


@celery.task(ignore_result=True)
def store():
    note("stored")


def with_ten_connections(send):
    with Proxy(DATABASE_URL) as proxy:
        proxy.max_connections = 10
        start_worker("--concurrency=12", PARITY_DATABASE=proxy.url)
        for _ in range(24):
            send()
        until(lambda: notes().count("stored") >= 24)
        seen = {"stored": notes().count("stored"), "only the sidecar's": until(lambda: proxy.connections <= 5)}
        kit.running.pop().kill()
    return seen


@scenario({"stored": 24, "only the sidecar's": True}, own_worker=True, server=True)
def chains_end_with_fewer_connections_than_children():
    return with_ten_connections((fetch.si() | store.si()).delay)


@scenario({"stored": 24, "only the sidecar's": True}, own_worker=True, server=True, slow=True)
def tasks_send_and_retry_with_fewer_connections_than_children():
    kinds = iter(["delay", "retry"] * 12)
    return with_ten_connections(lambda: fetch.delay(next(kinds)))


def write_lock():
    """Take the write lock of the application's file, until the connection is closed."""
    connection = sqlite3.connect(FOLDER / "shop.db", timeout=60, isolation_level=None)
    connection.execute("BEGIN IMMEDIATE")
    return closing(connection)


@celery.task
def book(seconds):
    note("book")
    with write_lock():
        time.sleep(seconds)
    return "booked"


@scenario(["booked", ["book"]], own_worker=True, sqlite=True)
def a_task_writes_for_longer_than_the_lease():
    start_worker(PARITY_SETTINGS=SHORT_LEASE)
    result = book.delay(7)
    return [outcome(result), notes()]


@celery.task(time_limit=0.5)
def book_in_time(seconds):
    return book(seconds)


@scenario(["booked", ["book"]], own_worker=True, sqlite=True, slow=True)
def a_call_raises_the_time_limit_of_a_task_that_writes():
    start_worker(PARITY_SETTINGS=SHORT_LEASE)
    result = book_in_time.apply_async([14], time_limit=100)
    return [outcome(result), notes()]


@celery.task
def scan():
    note("scan")
    return noted("locked")


@scenario(["scan", "locked", "stored"], own_worker=True, sqlite=True, slow=True)
def a_chain_outlasts_a_backup():
    start_worker(PARITY_SETTINGS=SHORT_LEASE)
    (scan.si() | store.si()).delay()
    noted("scan")
    with write_lock():
        note("locked")
        time.sleep(10)
    noted("stored")
    return notes()
