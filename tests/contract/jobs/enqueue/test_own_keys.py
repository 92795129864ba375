"""A transaction that uses one key several times. On MySQL and MariaDB, another connection looks its keys up."""

from collections.abc import Callable
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import App, JobGroup
from rowlock.errors import DatabaseBusy
from support.databases import Database

pytestmark = [pytest.mark.sql("mariadb", "mysql"), pytest.mark.rest, pytest.mark.citus]
on_servers = pytest.mark.databases("postgresql", "mariadb", "mysql", reason="E4: SQLite has one writer")

jobs = JobGroup()


@jobs.job(name="remind", max_attempts=1, timeout=5)
def remind() -> None: ...


@jobs.job(name="ship", max_attempts=1, timeout=5)
def ship() -> None: ...


@pytest.fixture
def app(app_factory: Callable[..., App]) -> App:
    return app_factory(jobs)


@pytest.fixture
def impatient(app_factory: Callable[..., App], database: Database) -> App:
    return app_factory(jobs, settings={"database": {"default": {"url": database.url}}, "job": {"lock_wait_ms": 100}})


def reschedule(app: App, key: str = "k", **options: Any) -> int:
    app.jobs.cancel(job="remind", key=key)
    job = remind.using(key=key, **options).enqueue()
    assert job.created
    return job.id


def pending(app: App) -> list[int]:
    return sorted(job.id for job in app.jobs.list(state="pending").items)


@pytest.mark.parametrize("options", [{"delay": 60}, {"debounce": 60}], ids=["delay", "debounce"])
def test_a_key_is_rescheduled_several_times(app: App, engine: sa.Engine, options: Any) -> None:  # contract: E4
    for _ in ("a new key", "the key of a committed job"):
        with engine.begin() as conn, app.bind(conn):
            ids = [reschedule(app, **options) for _ in range(3)]
        assert pending(app) == ids[-1:]


def test_a_rescheduled_job_is_found_as_a_duplicate(app: App, engine: sa.Engine) -> None:  # contract: E4
    remind.using(key="k").enqueue()
    with engine.begin() as conn, app.bind(conn):
        new = reschedule(app)
        again = remind.using(key="k").enqueue()
    assert (again.id, again.created, pending(app)) == (new, False, [new])


def test_one_call_has_freed_taken_and_new_keys(app: App, engine: sa.Engine) -> None:  # contract: E4
    with engine.begin() as conn, app.bind(conn):
        for key in ("freed", "taken", "taken"):
            reschedule(app, key)
        app.jobs.cancel(key="freed")
        made = app.enqueue_many([remind.using(key=key).prepare() for key in ("freed", "taken", "new")])
    assert [job.created for job in made] == [True, False, True]
    assert pending(app) == sorted(job.id for job in made)


def test_a_job_is_replayed_and_cancelled_several_times(app: App, engine: sa.Engine) -> None:  # contract: E4, O7
    app.jobs.cancel(old := reschedule(app))
    with engine.begin() as conn, app.bind(conn):
        for _ in range(2):
            app.jobs.replay(old)
            app.jobs.cancel(old)
        new = reschedule(app)
    assert pending(app) == [new]


def test_a_transactional_job_reschedules_twice(app: App) -> None:  # contract: E4
    ids: list[int] = []

    @app.job(max_attempts=1, timeout=30, transactional=True)
    def save() -> None:
        ids.extend(reschedule(app, delay="1h") for _ in range(2))

    save.enqueue()
    app.run_burst()
    assert pending(app) == [ids[1]]


@on_servers
def test_an_ended_job_in_the_snapshot_is_no_duplicate(app: App, engine: sa.Engine) -> None:  # contract: E4
    old = reschedule(app)
    with engine.begin() as conn, app.bind(conn):
        conn.exec_driver_sql("SELECT COUNT(*) FROM rowlock_job")
        app.jobs.cancel(old, detached=True)
        ids = [reschedule(app) for _ in range(2)]
    assert pending(app) == ids[-1:]


@on_servers
def test_an_ended_job_is_no_duplicate_beside_own_keys(app: App, engine: sa.Engine) -> None:  # contract: E4
    old = reschedule(app, "ended")
    app.jobs.cancel(replayed := reschedule(app, "replayed"))
    with engine.begin() as conn, app.bind(conn):
        conn.exec_driver_sql("SELECT COUNT(*) FROM rowlock_job")
        app.jobs.cancel(old, detached=True)
        app.jobs.replay(replayed)
        remind.using(key="own").enqueue()
        made = app.enqueue_many([remind.using(key=key).prepare() for key in ("ended", "replayed", "own")])
    assert [job.created for job in made] == [True, False, False]
    assert pending(app) == sorted(job.id for job in made)


@on_servers
def test_an_ended_job_doesnt_stand_in_for_a_rival_that_rolls_back(impatient: App, engine: sa.Engine) -> None:
    # contract: E4
    old = reschedule(impatient)
    with engine.begin() as conn, engine.connect() as rival:
        conn.exec_driver_sql("SELECT COUNT(*) FROM rowlock_job")
        impatient.jobs.cancel(old)
        remind.using(key="k", connection=rival).enqueue()
        with pytest.raises(DatabaseBusy):
            remind.using(key="k", connection=conn).enqueue()
        assert pending(impatient) == []  # Rowlock's own connection doesn't go on reading uncommitted rows
        rival.rollback()
        ids = [remind.using(key="k", connection=conn).enqueue().id for _ in range(2)]
    assert ids == pending(impatient) * 2


@on_servers
def test_an_ended_job_doesnt_stand_in_for_a_cancelled_successor(app: App, engine: sa.Engine) -> None:  # contract: E4
    for key in ("freed", "taken"):
        reschedule(app, key)
    with engine.begin() as conn:
        conn.exec_driver_sql("SELECT COUNT(*) FROM rowlock_job")
        successor = reschedule(app, "freed")
        with app.bind(conn):
            app.jobs.cancel(successor)
            reschedule(app, "taken")
            made = app.enqueue_many([remind.using(key=key).prepare() for key in ("freed", "taken")])
    assert pending(app) == sorted(job.id for job in made)


@on_servers
def test_a_purged_job_is_no_duplicate_beside_own_keys(app: App, engine: sa.Engine) -> None:  # contract: E4
    old = reschedule(app, "purged")
    with engine.begin() as conn, app.bind(conn):
        conn.exec_driver_sql("SELECT COUNT(*) FROM rowlock_job")
        with engine.begin() as other:
            other.exec_driver_sql(f"DELETE FROM rowlock_job WHERE id = {old}")
        remind.using(key="own").enqueue()
        made = app.enqueue_many([remind.using(key=key).prepare() for key in ("purged", "own")])
    assert pending(app) == sorted(job.id for job in made)


@on_servers
def test_a_key_of_another_transaction_is_still_busy(impatient: App, engine: sa.Engine) -> None:  # contract: E4
    with engine.connect() as pooled, engine.connect() as other:
        conn = pooled.connection.driver_connection  # Rowlock doesn't learn when its transactions end
        with impatient.bind(conn):
            for end in (conn.commit, conn.rollback):
                impatient.jobs.cancel(reschedule(impatient))
                end()
            remind.using(other, key="k").enqueue()
            with pytest.raises(DatabaseBusy):
                remind.using(key="k").enqueue()


@on_servers
def test_a_cancel_frees_only_the_key_of_its_own_job(impatient: App, engine: sa.Engine) -> None:  # contract: E4
    with engine.connect() as conn, engine.connect() as other, impatient.bind(conn):
        ship.using(other, key="k").enqueue()
        impatient.jobs.cancel(reschedule(impatient))
        with pytest.raises(DatabaseBusy):
            ship.using(key="k").enqueue()


@on_servers
def test_a_busy_enqueue_many_is_repeated_after_a_rollback(impatient: App, engine: sa.Engine) -> None:  # contract: E4
    calls = [job.using(key="k").prepare() for job in (remind, ship)]
    with engine.connect() as conn, engine.connect() as other:
        ship.using(other, key="k").enqueue()
        with pytest.raises(DatabaseBusy, match=None if engine.name == "postgresql" else "roll back"):
            impatient.enqueue_many(calls, connection=conn)
        other.rollback()
        conn.rollback()
        made = impatient.enqueue_many(calls, connection=conn)
        conn.commit()
    assert pending(impatient) == [job.id for job in made]
