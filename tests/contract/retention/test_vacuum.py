"""Vacuum comes however long the history is, and `status` names what holds it back (S5, O8, H6)."""

import struct
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from typing import Any

import psycopg
import pytest
import sqlalchemy as sa

from rowlock import App
from rowlock.worker.process.endpoint import backlog, cached_read
from support.databases import Database
from support.waiting import BOUND, Signal, wait_until

pytestmark = [pytest.mark.rest, pytest.mark.databases("postgresql", reason="S5: only PostgreSQL has vacuum")]
HISTORY = """
INSERT INTO rowlock_job (job, fingerprint, payload, state, attempt, max_attempts, timeout_ms, finished_at)
SELECT 'old', 'old', '{}', 'succeeded', 1, 3, 30000, now() FROM generate_series(1, %s)"""
AGE = "rowlock_oldest_transaction_seconds"
DEAD_ROWS = "SELECT n_dead_tup FROM pg_stat_user_tables WHERE relname = 'rowlock_job'"


@pytest.fixture
def app(own_database: Database) -> Iterator[App]:
    with closing(App(own_database.url, settings={"runtime": {"mode": "worker"}, "job": {"workers": 1}})) as made:
        made.migrate()
        yield made


def run(database: Database, *statements: str) -> Any:
    """Return the last statement's first value. The end of the session publishes its statistics."""
    with psycopg.connect(database.url, autocommit=True) as conn:
        *_, last = map(conn.execute, statements)
        return last.fetchone()[0] if last.description else None


def test_autovacuum_comes_after_a_backlog_beside_a_long_history(app: App, own_database: Database) -> None:
    # contract: S5
    both = "SELECT least(last_autovacuum, last_autoanalyze) > last_analyze AND autovacuum_count * autoanalyze_count > 0"
    run(own_database, HISTORY % 120_000)
    run(own_database, "VACUUM ANALYZE rowlock_job", "UPDATE rowlock_job SET state = 'dead' WHERE id <= 11000")
    run(own_database, "ALTER SYSTEM SET autovacuum_naptime = 1", "SELECT pg_reload_conf()")
    try:
        wait_until(lambda: run(own_database, f"{both} FROM pg_stat_user_tables WHERE relname = 'rowlock_job'"), 60)
    finally:
        run(own_database, "ALTER SYSTEM RESET autovacuum_naptime", "SELECT pg_reload_conf()")


@contextmanager
def holding(database: Database, holder: str) -> Iterator[str]:
    """Hold back vacuum, and yield the holder's name."""
    options = {"replication": "true"} if holder in {"slot", "standby"} else {}
    with ExitStack() as stack:
        conn = stack.enter_context(closing(psycopg.connect(database.url, autocommit=True, **options)))
        name = f"{holder} of session {conn.info.backend_pid}"
        if holder == "transaction":
            conn.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        elif holder == "prepared":
            conn.execute("BEGIN; SELECT txid_current(); PREPARE TRANSACTION 'forgotten'")
            stack.callback(conn.execute, "ROLLBACK PREPARED 'forgotten'")
            name = "transaction 'forgotten'"
        else:
            slot, position = "", run(database, "SELECT pg_current_wal_flush_lsn()")
            if holder == "slot":
                conn.execute("CREATE_REPLICATION_SLOT forgotten TEMPORARY PHYSICAL")
                slot, name = "SLOT forgotten", "slot 'forgotten'"
            conn.pgconn.exec_(f"START_REPLICATION {slot} {position}".encode())
            # The replication protocol's hot standby feedback: time, xmin, epoch, and the same for the catalog.
            conn.pgconn.put_copy_data(struct.pack("!cqIIII", b"h", 0, run(database, "SELECT txid_current()"), 0, 0, 0))
            conn.pgconn.flush()
            held = "SELECT xmin FROM pg_replication_slots" if slot else "SELECT backend_xmin FROM pg_stat_replication"
            wait_until(lambda: run(database, held))
        yield name


@pytest.mark.parametrize("holder", ["transaction", "prepared", "slot", "standby"])
def test_status_names_what_holds_back_vacuum(app: App, own_database: Database, holder: str) -> None:  # contract: O8
    started, done = Signal("the job runs"), Signal("the test is done")

    @app.job(name="work", max_attempts=1, timeout=60)
    def work() -> None:
        started.set()
        done.wait(60)

    def problems() -> dict[str, Any]:
        return {each.kind: each for each in app.status(max_wait=0).problems}

    work.enqueue_many([None] * 2)
    with app.worker_thread(), ExitStack() as stack:
        stack.callback(done.set)
        started.wait()
        wait_until(app.workers.list)
        with holding(own_database, holder) as name:
            run(own_database, *["SELECT txid_current()"] * 100)
            assert list(problems()) == ["backlog"]  # without dead rows, it does no harm
            run(own_database, HISTORY % 11_000, "DELETE FROM rowlock_job WHERE job = 'old'")
            wait_until(lambda: run(own_database, DEAD_ROWS) >= 11_000)
            run(own_database, "VACUUM ANALYZE rowlock_job")
            wait_until(lambda: "held_vacuum" in problems())
            found = problems()
            assert name in found["held_vacuum"].summary
            assert name in found["backlog"].advice
            assert "workers" not in found["backlog"].advice
        wait_until(lambda: list(problems()) == ["backlog"])


@pytest.fixture
def scrape(app: App, own_database: Database, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[str], list[float]]]:
    """Read a gauge as a role that can't see when the transactions of other roles began."""
    monkeypatch.setattr(cached_read, "FRESH_S", 0)
    monkeypatch.setattr(cached_read, "TIMEOUT_S", BOUND)
    run(own_database, "CREATE ROLE scraper LOGIN", "GRANT USAGE ON SCHEMA public TO scraper")
    run(own_database, "GRANT SELECT ON ALL TABLES IN SCHEMA public TO scraper")
    with closing(App(sa.make_url(own_database.url).set(username="scraper").render_as_string())) as scraped:
        source = backlog.Backlog(scraped)

        def read(name: str) -> list[float]:
            return [sample.value for metric in source.read() if metric.name == name for sample in metric.samples]

        yield read
    run(own_database, "DROP OWNED BY scraper", "DROP ROLE scraper")


@pytest.mark.parametrize("holder", ["transaction", "prepared", "slot", "standby"])
def test_a_gauge_has_the_age_of_what_holds_back_vacuum(scrape: Any, own_database: Database, holder: str) -> None:
    # contract: H6
    with holding(own_database, holder):
        run(own_database, "SELECT txid_current()")
        wait_until(lambda: scrape(AGE) > [0.3])
    wait_until(lambda: scrape(AGE) == [0])


def test_the_first_scrape_has_the_whole_age_of_a_visible_transaction(scrape: Any, own_database: Database) -> None:
    # contract: H6
    with psycopg.connect(own_database.url, user="scraper") as conn:
        conn.execute("SELECT txid_current(), pg_sleep(0.2)")
        assert scrape(AGE) >= [0.2]


def test_harmless_transactions_have_no_age(scrape: Any, own_database: Database) -> None:  # contract: H6
    with (
        psycopg.connect(own_database.url, user="scraper") as without_snapshot,
        psycopg.connect(own_database.url, user="scraper", dbname="postgres", autocommit=True) as elsewhere,
    ):
        without_snapshot.execute("SELECT 1")
        elsewhere.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")

        def age_of_a_new_transaction() -> list[float]:
            with holding(own_database, "transaction"):
                run(own_database, "SELECT txid_current()")
                return scrape(AGE)

        for _ in range(2):  # their ages don't add up
            wait_until(lambda: age_of_a_new_transaction() == [0])


def test_a_server_that_hides_its_sessions_is_not_down(scrape: Any, own_database: Database) -> None:  # contract: H6
    run(own_database, "REVOKE SELECT ON pg_stat_activity FROM PUBLIC")
    try:
        assert (scrape(AGE), scrape("rowlock_database_up")) == ([], [1])
    finally:
        run(own_database, "GRANT SELECT ON pg_stat_activity TO PUBLIC")
