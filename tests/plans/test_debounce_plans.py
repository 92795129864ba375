"""The debouncer and the expirer read a page, however many jobs are waiting."""

from typing import Any

import pytest

from rowlock import App
from rowlock.features.debounce import sql
from rowlock.features.debounce.merge import Merge
from rowlock.store import schema
from rowlock.store.jobs import expiry
from rowlock.store.sql_context import database_now
from support.plans import measure

WAITING = 1_000


@pytest.mark.rest
def test_polls_and_merges_do_not_read_all_waiting_jobs(app: App, ping: Any) -> None:
    # contract: E10, E11
    app.enqueue_many([ping.using(key=n, debounce="1h", expires="2h").prepare() for n in range(WAITING)])
    db = app.databases["default"]
    with db.engine().connect() as conn, db.transaction(conn):
        poll = measure(conn, lambda: sql.next_rows(conn, db, 0))
        expire = measure(conn, lambda: expiry.cancel_expired(conn, db))
        merge = measure(conn, lambda: Merge(conn, db, database_now(conn, db)).run([sql.key_hash("7")]))
    assert (len(poll.answer), len(merge.answer.merged)) == (sql.PAGE, 1)
    # MariaDB counts the page again when it reads the derived table, and a few rows for the empty page of successors.
    assert poll.rows <= 2 * sql.PAGE + 5, poll.plans
    assert expire.rows <= 2 * expiry.PAGE, expire.plans
    assert merge.rows <= 50, merge.plans


def test_a_poll_reads_a_page_of_the_successors(app: App, ping: Any) -> None:
    # contract: E10
    app.enqueue_many([ping.using(key=n, delay="1h").prepare() for n in range(400)])
    db = app.databases["default"]
    db.run(lambda conn, _: conn.execute(schema.job.update().values(claimed_at=schema.job.c.created_at)))
    app.enqueue_many([ping.using(key=n, debounce=60).prepare() for n in range(400)])
    with db.engine().connect() as conn, db.transaction(conn):
        poll = measure(conn, lambda: sql.next_rows(conn, db, 0, 200))
    assert [bool(row.waits) for row in poll.answer] == [True] * sql.SUCCESSORS_PAGE
    assert poll.rows <= 5 * sql.SUCCESSORS_PAGE, poll.plans
