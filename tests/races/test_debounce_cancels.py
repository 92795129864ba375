"""A cancel by key drops the key's debounced calls, also while a worker merges them. Other cancels don't."""

# contract: O4, E10

from collections.abc import Callable
from contextlib import suppress
from threading import Event
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import Retry
from rowlock.errors import TransactionConflict
from rowlock.features.debounce import sql
from rowlock.features.debounce.merge import Merge
from rowlock.store.sql_context import database_now
from support import busy
from support.databases import Database
from support.races import each_gap, in_background, wait_for_waiters
from support.shop import Shop, open_shop
from support.waiting import BOUND

shop = pytest.fixture(open_shop)
on_servers = pytest.mark.databases("postgresql", "mariadb", "mysql", reason="O4: SQLite has one writer at a time")


class Drafts:
    """Debounced saves of drafts. Version 0 waits for a retry, so that a later save becomes its successor."""

    def __init__(self, shop: Shop, name: str = "publish") -> None:
        self.shop = shop
        self.jobs = shop.t.app.jobs
        self.store = shop.t.app.databases["default"]

        @shop.job(name=name)
        def publish(draft: str, version: int) -> Retry | None:
            return shop.calls.append(f"{name} {draft} {version}") if version else Retry("9d")

        self.job = publish

    def save(self, draft: str, version: int) -> int:
        with self.shop.engine.begin() as conn:
            return self.job.using(conn, key=draft, debounce=5).enqueue(draft, version).id

    def prepare(self, draft: str, situation: str) -> int:
        """Leave a call that isn't a job yet. Return the id of the key's first job."""
        id = self.save(draft, 1 if situation == "behind a waiting job" else 0)
        if situation != "behind a waiting job":
            self.shop.run(id)
        self.save(draft, 2)
        if situation == "after its job has ended":
            self.jobs.cancel(id)
        return id

    def merge(self, draft: str, before_commit: Callable[[], object] = lambda: None) -> None:
        def merge(conn: sa.Connection, db: Any) -> None:
            with db.transaction(conn):
                Merge(conn, db, database_now(conn, db), release=True, promote=True).run([sql.key_hash(draft)])
                before_commit()

        self.store.run(merge)

    def published(self) -> list[str]:
        for _ in range(3):
            self.shop.t.advance(seconds=6)
            self.shop.t.drain()
        return sorted(self.shop.calls)


@pytest.fixture
def drafts(shop: Shop) -> Drafts:
    return Drafts(shop)


every_situation = pytest.mark.parametrize(
    "situation", ["after its job has ended", "behind a retry", "behind a waiting job"]
)


@every_situation
def test_a_merge_between_any_two_statements_of_a_cancel_publishes_nothing(
    drafts: Drafts, dialect: str, situation: str
) -> None:
    def merge(draft: str) -> None:
        if dialect != "sqlite" or not is_write_locked():
            drafts.merge(draft)

    def is_write_locked() -> bool:
        with suppress(sa.exc.OperationalError), drafts.shop.engine.connect() as conn:
            conn.exec_driver_sql("PRAGMA busy_timeout = 0")
            try:
                conn.exec_driver_sql("BEGIN IMMEDIATE")
            finally:
                conn.exec_driver_sql("PRAGMA busy_timeout = 5000")
            return False
        return True

    for number, racing in enumerate(each_gap()):
        drafts.prepare(draft := f"draft {number}", situation)
        with racing(lambda draft=draft: merge(draft)):
            drafts.jobs.cancel(job="publish", key=draft)
    assert number > 2
    assert drafts.published() == []


@every_situation
def test_a_cancel_during_a_merge_publishes_nothing(drafts: Drafts, database: Database, situation: str) -> None:
    if database.dialect == "sqlite":
        busy.watch()
    drafts.prepare("draft", situation)
    has_merged, may_commit = Event(), Event()
    merge = in_background(lambda: drafts.merge("draft", lambda: (has_merged.set(), may_commit.wait(BOUND))))
    try:
        assert has_merged.wait(BOUND)
        cancel = in_background(lambda: drafts.jobs.cancel(key="draft"))
        wait_for_waiters(database)
    finally:
        may_commit.set()
    merge.result(BOUND)
    assert cancel.result(BOUND).count == 1
    assert drafts.published() == []


@on_servers
def test_a_call_that_the_snapshot_hides_is_dropped_or_raises(drafts: Drafts, dialect: str) -> None:
    def delete(meanwhile: Callable[[], object]) -> None:
        with drafts.shop.engine.execution_options(isolation_level="REPEATABLE READ").begin() as conn:
            conn.exec_driver_sql("SELECT count(*) FROM rowlock_debounce")
            meanwhile()
            for _ in range(2):  # the second cancel mustn't take the first one's deletion for a hidden call
                drafts.jobs.cancel(job="publish", key="draft", connection=conn)

    drafts.save("draft", 1)
    try:
        delete(lambda: drafts.save("draft", 2))
    except TransactionConflict:
        assert dialect != "mysql"  # MariaDB raises only with innodb_snapshot_isolation
        delete(lambda: None)
    assert drafts.published() == []


async def test_an_async_cancel_takes_an_earlier_name_of_the_job(shop: Shop) -> None:
    @shop.job(name="publish", aliases=["post"])
    def publish() -> None: ...

    for _ in range(2):
        with shop.engine.begin() as conn:
            publish.using(conn, key="draft", debounce=5).enqueue()
    assert (await shop.t.app.jobs.acancel(job="post", key="draft")).count == 1
    shop.t.advance(seconds=6)
    assert (await shop.t.adrain(), await shop.t.adrain()) == (0, 0)


def test_a_successor_survives_other_cancels(drafts: Drafts, shop: Shop) -> None:
    jobs, other = drafts.jobs, Drafts(shop, "index")
    keys = "by id", "by ids", "by state", "dry run", "rolled back"
    ids = {key: drafts.prepare(key, "behind a retry") for key in keys}
    for key in "other job", "limit":
        drafts.prepare(key, "behind a retry")
        ids[key] = other.prepare(key, "behind a retry")
    jobs.cancel(job="publish", key="other job")
    jobs.cancel(key="limit", limit=1)
    jobs.cancel(key="by ids", ids=[ids["by ids"]])
    jobs.cancel(key="by state", state="pending")
    jobs.cancel(key="dry run", dry_run=True)
    with shop.engine.connect() as conn:
        conn.begin()
        jobs.cancel(key="rolled back", connection=conn)
    for id in ids.values():
        jobs.cancel(id)
    assert drafts.published() == ["index limit 2", "index other job 2", *(f"publish {key} 2" for key in keys)]


def test_a_call_after_the_cancel_runs(drafts: Drafts) -> None:
    drafts.prepare("draft", "behind a retry")
    with drafts.shop.engine.begin() as conn:
        drafts.jobs.cancel(job="publish", key="draft", connection=conn)
        drafts.job.using(conn, key="draft", debounce=5).enqueue("draft", 3)
    assert drafts.published() == ["publish draft 3"]
