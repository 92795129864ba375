"""Beside an old transaction, claims and polls begin at bookmarks, and miss no job (C10)."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import psycopg
import pytest

from rowlock import App, State
from rowlock.store import schema
from rowlock.store.claim_cache import Backlogs
from rowlock.store.dialects import dialect_named
from rowlock.store.job_sql import LIMITED
from rowlock.store.jobs import bookmarks
from rowlock.store.jobs.leases import JobLeases
from rowlock.store.jobs.unknown_backlog import MIN_BACKLOG
from rowlock.store.protocols import ClaimRequest
from rowlock.worker.database_worker import DatabaseWorker
from support import pooler
from support.databases import Database
from support.django_site import Site
from support.jobtable import JobTable, statements
from support.live import Live
from support.old_transaction import old_transaction, pass_jobs
from support.proxy import Proxy
from support.urls import plain
from support.waiting import wait_until

pytestmark = pytest.mark.databases("postgresql", reason="C10: only PostgreSQL has bookmarks")
LONG_AGO = datetime(2020, 1, 1, tzinfo=UTC)
ENTRIES_READ = """
SELECT sum(pg_stat_get_xact_tuples_returned(indexrelid)) FROM pg_index WHERE indrelid = to_regclass('rowlock_job')"""


@pytest.fixture(autouse=True)
def _not_on_citus(citus_mode: str | None) -> None:
    if citus_mode:
        pytest.skip("Citus has no bookmarks")


class Queue:
    """One worker's view of the default queue. Only the test moves `seconds`, the clock of the full reads."""

    def __init__(self, table: JobTable, monkeypatch: pytest.MonkeyPatch) -> None:
        self.table = table
        self.leases = JobLeases(table.scope())
        self.seconds = 0.0
        monkeypatch.setattr(bookmarks, "monotonic", lambda: self.seconds)
        monkeypatch.setattr("rowlock.store.jobs.version_sets.CHECK_EVERY_S", 3_600)  # that check reads from the front

    def add(self, number: int = 1, **columns: Any) -> list[int]:
        return self.table.add(number, **{"run_at": self.table.now(), **columns})

    def claim(self, limit: int = 100, *, limited: bool = False) -> list[int]:
        return [each.id for each in self.table.db.run(self.leases.claim, limit, ClaimRequest(includes_limited=limited))]

    def is_due(self) -> bool:
        return self.table.db.run(self.leases.peek).due

    def work(self, *priorities: int) -> list[int]:
        """Claim jobs of these priorities for two full reads. Return the priorities that then have a bookmark."""
        for _ in range(2):
            for priority in priorities:
                self.add(priority=priority)
            self.claim()
            self.seconds += 10
            self.is_due()
        return sorted(each.priority for each in self.leases.bookmarks.current)

    def entries_read(self, function: Callable[..., object], *arguments: object) -> int:
        db = self.table.db
        with db.engine().connect() as conn, db.transaction(conn):
            before = conn.exec_driver_sql(ENTRIES_READ).scalar_one()
            function(conn, db, *arguments)
            return conn.exec_driver_sql(ENTRIES_READ).scalar_one() - before

    def full_reads_in(self, seconds: int) -> int:
        """Claim two jobs a second, and count the full reads."""
        self.add(2 * seconds)
        with statements(self.table.db.engine()) as sent:
            for _ in range(2 * seconds):
                self.seconds += 0.5
                assert self.claim(1)
        return sum("pg_stat_get_xact" in each for each in sent)


@pytest.fixture
def few_entries(monkeypatch: pytest.MonkeyPatch) -> int:
    """Make this many dead entries enough for a bookmark."""
    monkeypatch.setattr(bookmarks, "MIN_DEAD_ENTRIES", 100)
    return 100


@pytest.fixture
def queue(table: JobTable, few_entries: int, monkeypatch: pytest.MonkeyPatch) -> Iterator[Queue]:
    """A queue with bookmarks for the priorities 50 and 100."""
    with old_transaction(table.database.url):
        for priority in (50, 100):
            pass_jobs(table.database.url, few_entries, priority=priority)
        made = Queue(table, monkeypatch)
        assert made.work(100, 70, 50) == [50, 100]
        yield made


@pytest.mark.core  # the counter and the plans depend on the server's version
def test_claims_and_polls_skip_the_dead_entries(table: JobTable, monkeypatch: pytest.MonkeyPatch) -> None:
    # contract: C10, S5
    queue = Queue(table, monkeypatch)
    with old_transaction(table.database.url):
        pass_jobs(table.database.url)
        assert queue.entries_read(queue.leases.peek) >= 2_000
        queue.work(100)
        assert queue.entries_read(queue.leases.peek) < 100
        assert queue.leases.probe(table.db) is None
        ids = queue.add(6) + queue.add(wait_key=LIMITED, lock_name="one")
        assert queue.entries_read(queue.leases.settle_and_claim, 4, ClaimRequest(), ()) < 100
        assert queue.entries_read(queue.leases.claim, 4, ClaimRequest(includes_limited=True)) < 100
    assert set(table.states(ids)) == {"running"}


def test_a_queue_that_falls_idle_after_one_slow_read_gets_its_bookmark(
    queue: Queue, monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: C10
    restarted = Queue(queue.table, monkeypatch)
    assert restarted.leases.probe(queue.table.db) is not None
    restarted.add()
    restarted.claim()
    assert not restarted.is_due()
    assert restarted.leases.probe(queue.table.db) is None  # the shared poll would never make the second read
    restarted.seconds += 10
    assert not restarted.is_due()
    assert restarted.leases.bookmarks.current


def test_a_prioritized_job_waits_at_most_for_the_next_full_read(queue: Queue, app_factory: Callable[..., App]) -> None:
    # contract: C10, O7
    app = app_factory()
    urgent, behind_a_bookmark = queue.add(2, run_at=LONG_AGO)
    app.jobs.prioritize(urgent, to=0)
    app.jobs.prioritize(behind_a_bookmark, to=50)
    assert queue.claim() == [urgent]
    queue.seconds += 10
    assert queue.claim() == [behind_a_bookmark]


@pytest.mark.main("postgresql")
def test_a_bookmark_passes_dead_entries_with_the_same_run_at_and_an_unknown_job(queue: Queue) -> None:
    # contract: C10
    queue.add(job="unknown", run_at=LONG_AGO)
    ids = queue.add(101, run_at=LONG_AGO)
    queue.seconds += 10
    assert queue.table.claim(100)
    assert queue.is_due()
    assert queue.entries_read(queue.leases.claim, 1, ClaimRequest()) < 50
    assert queue.table.states(ids[-1:]) == ["running"]


@pytest.mark.usefixtures("unhurried_claims")
def test_priorities_with_and_without_a_bookmark_keep_the_claim_order(queue: Queue) -> None:
    # contract: C10, C2
    queue.add(priority=50, run_at=queue.table.now() + timedelta(hours=1))
    ids = {priority: queue.add(priority=priority) for priority in (100, 50)}
    ids |= {priority: queue.add(priority=priority, run_at=LONG_AGO) for priority in (2**31 - 1, 70, -(2**31))}
    ids[80] = queue.add(priority=80, wait_key=LIMITED, lock_name="one")
    for priority in sorted(ids):
        assert queue.is_due()
        assert queue.claim(1, limited=True) == ids[priority]
    assert 3_000 < queue.table.db.run(queue.leases.peek).wait <= 3_600


def test_a_paused_queue_stays_paused(queue: Queue, app_factory: Callable[..., App]) -> None:
    # contract: C10
    queues = app_factory().queues
    ids = queue.add()
    queues.pause("default")
    assert not queue.is_due()
    assert queue.claim() == []
    queues.resume("default")
    assert queue.claim() == ids


def test_a_job_before_a_bookmark_waits_only_for_the_next_full_read(queue: Queue) -> None:
    # contract: C10
    ids = queue.add(run_at=LONG_AGO)
    assert queue.claim() == []
    queue.seconds += 10
    assert queue.claim() == ids


def test_bookmarks_return_soon_after_jobs_at_the_very_front(queue: Queue) -> None:
    # contract: C10
    for priority in (50, 100):
        queue.add(priority=priority, run_at=LONG_AGO)
    queue.seconds += 10
    assert len(queue.claim()) == 2
    assert queue.full_reads_in(1) == 1


def test_a_commit_within_a_second_does_not_wait(queue: Queue) -> None:
    # contract: C10
    queue.seconds += 10
    queue.is_due()
    ids = queue.add(run_at=queue.table.now() - timedelta(seconds=1))
    assert queue.claim() == ids


@pytest.mark.usefixtures("unhurried_claims")
def test_a_bookmark_hides_no_job_with_a_lock(queue: Queue) -> None:
    # contract: C10
    first, _ = queue.add(2, run_at=LONG_AGO, wait_key=LIMITED, lock_name="one")
    assert queue.is_due()
    assert queue.claim(limited=True) == [first]
    assert queue.claim(limited=True) == []


def test_a_backlog_of_unknown_jobs_ends_the_bookmarks(queue: Queue) -> None:
    # contract: C10, S7
    queue.add(MIN_BACKLOG, job="unknown")
    queue.table.db.claim_cache.backlogs = Backlogs()
    ids = queue.add(run_at=LONG_AGO)
    assert queue.claim() == ids
    assert queue.work(100) == []


def test_full_reads_are_1_to_10_seconds_apart(queue: Queue) -> None:
    # contract: C10
    assert 1 <= queue.full_reads_in(10) <= 10
    queue.table.db.round_trip.seconds = 1.0
    assert queue.full_reads_in(20) == 2


@pytest.mark.rest
def test_a_healthy_server_has_no_bookmarks(own_database: Database, monkeypatch: pytest.MonkeyPatch) -> None:
    # contract: C10
    with JobTable(own_database, real_time=True) as table:  # on a shared server, other tests have open transactions
        with table.db.engine().connect() as conn:
            conn.exec_driver_sql("ALTER TABLE rowlock_job SET (autovacuum_enabled = off)")
        queue = Queue(table, monkeypatch)
        queue.add()
        queue.claim()
        pass_jobs(own_database.url)
        queue.is_due()  # the first read of these entries
        assert queue.leases.bookmarks.current == ()
        with old_transaction(own_database.url):
            pass_jobs(own_database.url)
            assert queue.work(100) == [100]
        queue.work(100)
        assert queue.work(100) == []
        assert queue.leases.probe(table.db) is not None
        assert queue.full_reads_in(20) == 2
        table.db.round_trip.seconds = 1.0
        assert queue.full_reads_in(30) == 1


def test_a_test_clock_a_tenant_schema_and_citus_have_no_bookmarks(
    queue: Queue, monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: C10
    with JobTable(queue.table.database) as with_test_clock:
        assert Queue(with_test_clock, monkeypatch).work(100) == []
    for name, value in {"tenant": "acme", "dialect": dialect_named("citus")}.items():
        with monkeypatch.context() as patch:
            patch.setattr(queue.table.db, name, value)
            assert not bookmarks.are_supported(queue.table.db)


# --- workers ----------------------------------------------------------------------------------------------------------


@pytest.fixture
def workers(monkeypatch: pytest.MonkeyPatch) -> list[DatabaseWorker]:
    """The workers that the test starts. Their full reads are frequent, and they don't poll faster after a job."""
    started: list[DatabaseWorker] = []
    create = DatabaseWorker.__init__

    def note(self: DatabaseWorker, *arguments: Any, **options: Any) -> None:
        create(self, *arguments, **options)
        started.append(self)

    monkeypatch.setattr(DatabaseWorker, "__init__", note)
    monkeypatch.setattr(bookmarks, "MAX_INTERVAL_S", 0.1)
    monkeypatch.setattr("rowlock.worker.claim.poll_interval.adaptive_interval", lambda _, longest_s: longest_s)
    return started


def has_bookmarks(workers: list[DatabaseWorker]) -> bool:
    return any(fetcher._jobs.bookmarks.current for each in workers for fetcher in each.fetchers)


def succeeds(app: App, id: int) -> bool:
    return wait_until(lambda: app.jobs.get(id).state is State.SUCCEEDED)


def move_before_the_bookmark(app: App, id: int) -> int:
    run_at = datetime.now(UTC) - timedelta(minutes=5)  # behind the dead entries, so the queue stays slow to read
    backdate = schema.job.update().where(schema.job.c.id == id).values(run_at=run_at)
    app.databases["default"].run(lambda conn, _: conn.execute(backdate))
    return id


@pytest.mark.rest
@pytest.mark.parametrize("setup", ["long poll", "PgBouncer", "schema"])
def test_a_worker_uses_bookmarks_and_finds_a_hidden_job(
    database: Database, app_factory: Callable[..., App], jobs: Any, ping: Any, workers: list[DatabaseWorker], setup: str
) -> None:
    # contract: C10
    with ExitStack() as cleanup:
        entry = {"url": database.url}
        if setup == "PgBouncer":
            pooler.require()
            entry["url"] = cleanup.enter_context(pooler.pooled(database))
        if setup == "schema":
            entry["schema"] = "work"
        settings = {"database": {"default": entry}, "job": {"poll_ms": 60_000 if setup == "long poll" else 50}}
        app = cleanup.enter_context(closing(app_factory(jobs, settings=settings)))
        with old_transaction(database.url), app.worker_thread():
            pass_jobs(database.url, table=f"{entry.get('schema', 'public')}.rowlock_job")
            wait_until(lambda: succeeds(app, ping.enqueue().id) and has_bookmarks(workers))
            for later in [ping.using(delay="1d").enqueue() for _ in range(3)]:  # a notification may find the first
                assert succeeds(app, move_before_the_bookmark(app, later.id))


async def test_a_burst_does_not_end_before_a_hidden_job(
    queue: Queue, app_factory: Callable[..., App], workers: list[DatabaseWorker]
) -> None:
    # contract: C10
    live = Live(app_factory, queue.table.database)

    @live.jobs.job(max_attempts=1, timeout=30)
    async def ping() -> None: ...

    async with live.worker():
        for _ in range(3):
            queue.seconds += 10
            await live.ended(await ping.aenqueue())
        assert not await workers[0].has_due_work()
        later = await ping.using(delay="1d").aenqueue()
        live.change(later, run_at=LONG_AGO)
        assert not (await workers[0].fetchers[0].claimer.peek()).due
        assert await workers[0].has_due_work()
        queue.seconds += 10
        await live.ended(later)


@pytest.mark.slow
def test_bookmarks_end_after_a_fail_over(own_server: Any, jobs: Any, ping: Any, workers: list[DatabaseWorker]) -> None:
    # contract: C10, V2
    with ExitStack() as cleanup:
        old, new = (type(own_server)().start() for _ in range(2))
        for server in (old, new):
            cleanup.callback(server.remove)
        with closing(App(plain(new.url))) as on_new:
            on_new.include(jobs)
            on_new.migrate()
            hidden = move_before_the_bookmark(on_new, ping.enqueue().id)
        jobs.app = None
        router = cleanup.enter_context(Proxy(old.url))
        app = cleanup.enter_context(closing(App(router.url)))
        app.include(jobs)
        app.migrate()
        report = cleanup.enter_context(closing(psycopg.connect(plain(old.url))))
        report.execute("SELECT txid_current()")
        with app.worker_thread():
            pass_jobs(plain(old.url))
            wait_until(lambda: succeeds(app, ping.enqueue().id) and has_bookmarks(workers))
            router.redirect(new.url)
            old.crash()
            assert succeeds(cleanup.enter_context(closing(App(plain(new.url)))), hidden)
            assert not has_bookmarks(workers)


@pytest.mark.rest
@pytest.mark.new_database
@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_djangos_worker_uses_bookmarks(database: Database, tmp_path: Path, driver: str) -> None:
    # contract: C10
    script = """
        from unittest.mock import patch
        from rowlock.store.dialects.postgresql.dialect import PostgreSQL
        from rowlock.store.jobs import bookmarks

        bookmarks.MIN_DEAD_ENTRIES = 5
        bookmarks.LATE_COMMIT_MS = 0
        bookmarks.MAX_INTERVAL_S = 0.1
        spy = patch.object(PostgreSQL, "claim", autospec=True, side_effect=PostgreSQL.claim).start()
        with app.worker_thread():
            wait_until(lambda: finished(tasks.echo.enqueue()) and spy.call_args.args[3].bookmarks)
            with transaction.atomic():
                hidden = tasks.echo.enqueue()
                connection.cursor().execute("UPDATE rowlock_job SET run_at = '2020-01-01' WHERE state = 'pending'")
            finished(hidden)
            finished(tasks.echo.enqueue())
    """
    with Site(tmp_path, database.url, driver, "USE_TZ = False") as site, old_transaction(database.url):
        site.run(script, migrate=True)
