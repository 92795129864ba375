"""A look-up by key reads only the jobs of that key, and an enqueue doesn't read its key's history."""

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import App
from rowlock.model.attempts.settlement import State
from rowlock.store import schema
from rowlock.store.admin import bulk, by_key, records, scan
from rowlock.store.admin.records import Filter
from rowlock.store.admin.replay import Replay
from rowlock.store.connections.database import Database as Store
from support.plans import measure

NUMBERS = {
    "sqlite": "(WITH RECURSIVE g(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM g WHERE i < {n}) SELECT i FROM g) AS g",
    "postgresql": "generate_series(1, {n}) AS g(i)",
    "mysql": "JSON_TABLE(CONCAT('[', REPEAT('0,', {n} - 1), '0]'), '$[*]' COLUMNS (i FOR ORDINALITY)) AS g",
}
PAST = "'2020-01-01 00:00:00.000000'"
MAX_PAGES = 50
MAX_ROWS = 20


def add_history(engine: sa.Engine, count: int, state: str, key: str) -> None:
    """Insert ended jobs. `key` is SQL, in which `i` is the job's number."""
    family = "mysql" if engine.name == "mariadb" else engine.name
    quoted = engine.dialect.identifier_preparer.quote("key")
    with engine.begin() as conn:
        conn.exec_driver_sql(
            f"INSERT INTO rowlock_job (job, fingerprint, payload, {quoted}, state, run_at, max_attempts, timeout_ms,"
            f" created_at, finished_at) SELECT 'a', 'f', '1', {key}, '{state}', {PAST}, 1, 1000, {PAST}, {PAST}"
            f" FROM {NUMBERS[family].format(n=count)}"
        )


def cheaply(db: Store, act: Callable[[sa.Connection], Any]) -> Any:
    """Return the result of `act`, which may read only a few rows and pages."""
    with db.engine().connect() as conn:
        act(conn)  # MySQL counts the rows that it reads from its data dictionary when it first opens a table
        read = measure(conn, lambda: act(conn))
    assert read.rows <= MAX_ROWS, read
    assert read.pages < MAX_PAGES, read
    return read.answer


def look_up(db: Store, key: str, *, listed: int) -> None:
    """Find a key in every way. A page of two has `listed` of its jobs."""
    for values in {"key": key}, {"key": key, "job": "a"}:
        filter = Filter(values=values)
        page = cheaply(db, partial(records.list_, db=db, filter=filter, limit=2))
        assert [each.key for each in page.items] == [key] * listed
    assert cheaply(db, lambda conn: scan.scan_jobs(conn, db, filter, limit=2, after=None, timeout_s=0)) == page
    if page.next:
        following = cheaply(db, lambda conn: records.list_(conn, db, filter, limit=2, after=page.next))
        assert max(each.id for each in following.items) < page.items[-1].id
    assert cheaply(db, lambda conn: by_key.find_id(conn, db, ["a"], key)) == (page.items[0].id if listed else 0)


def look(db: Store) -> None:
    for key, listed in {"77": 1, "déjà": 1, "unknown": 0, "inconnué": 0, "hourly": 2, "ancient": 2}.items():
        look_up(db, key, listed=listed)
    for key, state, listed in ("hourly", State.PENDING, 1), ("hourly", State.RUNNING, 0), ("ancient", State.PENDING, 0):
        active = Filter(state, values={"key": key})
        assert len(cheaply(db, partial(records.list_, db=db, filter=active)).items) == listed
    dead = Filter(State.DEAD, values={"key": "déjà"})
    assert len(cheaply(db, lambda conn: records.list_(conn, db, dead)).items) == 1
    assert len(cheaply(db, lambda conn: bulk.oldest_page(conn, db, dead, Replay.states, 0, ())[0])) == 1
    matches = cheaply(db, lambda conn: scan.count_matches(conn, db, dead, 0))
    assert (matches[State.DEAD], matches[State.SUCCEEDED]) == ((1, True), (0, True))
    assert cheaply(db, lambda conn: db.dialect.enqueue.find_active(conn, ["a"], ["ancient"])) == []
    assert cheaply(db, lambda conn: db.dialect.enqueue.find_between(conn, ("ancient", "ancient\x01"))) == []


@pytest.mark.rest
@pytest.mark.parametrize("number", [20_000, pytest.param(500_000, marks=[pytest.mark.slow, pytest.mark.timeout(900)])])
def test_a_key_is_found_without_reading_other_jobs(app: App, engine: sa.Engine, number: int) -> None:
    # contract: O1, S5
    add_history(engine, number // 4, "succeeded", "'ancient'")  # a common key, with all other jobs in front of it
    add_history(engine, 1, "dead", "'to rename'")
    add_history(engine, number // 4, "succeeded", "i")
    add_history(engine, number // 4, "dead", "NULL")
    add_history(engine, number // 4, "succeeded", "'hourly'")
    with engine.begin() as conn:
        conn.execute(schema.job.update().where(schema.job.c.key == "to rename").values(key="déjà"))
    app.declare("a", max_attempts=1, timeout=5).using(key="hourly").enqueue()
    db = app.databases["default"]
    look(db)
    with engine.begin() as conn:
        conn.exec_driver_sql(f"ANALYZE {'' if db.dialect.index_hints.partial else 'TABLE '}rowlock_job")
    look(db)


def test_keys_that_differ_only_at_their_end_are_told_apart(app: App, ping: Any) -> None:
    # contract: O1
    ids = {key: ping.using(key=key).enqueue().id for key in ("k" * 1_023 + end for end in ("a", "b", "A", " ", ""))}
    app.jobs.cancel(ids=list(ids.values()))
    for key, id in ids.items():
        assert [each.id for each in app.jobs.list(key=key).items] == [id]
        assert app.jobs.get(job=ping.name, key=key).id == id
