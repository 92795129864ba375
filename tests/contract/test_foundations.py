"""The rules of docs/is-it-for-me/foundations.md that no other test states as a whole."""

from collections.abc import Callable
from datetime import timedelta
from pathlib import Path

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from rowlock import App, Id, JobGroup, Lease, Lifecycle, QueueTable, Retention, RowLock, State
from rowlock.errors import DeclarationError
from rowlock.testing import TestApp
from rowlock.worker.attempts.stray_tasks import current
from support.databases import Database
from support.live import Live
from support.queue_tables import Queue


class Base(DeclarativeBase): ...


class Article(Base):
    __tablename__ = "article"
    id: Mapped[int] = mapped_column(primary_key=True)


class Author(Base):
    __tablename__ = "author"
    id: Mapped[int] = mapped_column(primary_key=True)


def nothing() -> None: ...


@pytest.mark.foundation("A job states its attempts and its timeout, and both are bounded")
def test_attempts_and_timeout_are_required_and_bounded() -> None:
    App(settings={}).job(max_attempts=100, timeout="1h")(nothing)
    for options, says in (
        ({"timeout": 1}, "max_attempts is required"),
        ({"max_attempts": 1}, "timeout is required"),
        ({"max_attempts": 101, "timeout": 1}, "max_attempts"),
        ({"max_attempts": 1, "timeout": 3_600.001}, "timeout"),
    ):
        with pytest.raises(DeclarationError, match=says):
            App(settings={}, strict=True).job(**options)(nothing)


@pytest.mark.foundation("The fingerprint knows whose id a field is")
def test_ids_of_two_models_have_different_fingerprints() -> None:
    def of_article(which: Id[Article]) -> None: ...
    def of_author(which: Id[Author]) -> None: ...
    def plain(which: int) -> None: ...

    jobs = JobGroup()
    assert len({jobs.job(each)._definition.fingerprints for each in (of_article, of_author, plain)}) == 3


@pytest.mark.foundation("A job is pending, running, succeeded, dead or blocked")
def test_the_states() -> None:
    assert set(State) == {"pending", "running", "succeeded", "dead", "blocked", "cancelled"}


@pytest.mark.foundation("Failures and timeouts are retried with a capped exponential backoff, then the job is dead")
def test_failures_and_timeouts_are_retried_until_the_job_is_dead() -> None:
    app, pauses = App("sqlite:////nowhere/at/all.db"), []

    @app.job(max_attempts=12, timeout=30)
    def flaky() -> None:
        if len(pauses) % 2:
            raise ConnectionError
        case.advance(seconds=91)  # the timeout and the overrun

    with TestApp(app, allow_failures=True) as case:
        id_ = flaky.enqueue().id
        while case.drain() and (job := case.jobs.get(id_)).state == "pending":
            pauses.append((job.category, (job.run_at - case.now).total_seconds()))
            case.advance(job.run_at - case.now)
        assert (job.state, job.attempt) == ("dead", 12)
    assert [seconds for _, seconds in pauses] == [1, 2, 4, 8, 16, 32, 64, 128, 256, 300, 300]
    assert [category for category, _ in pauses[:2]] == ["timed_out", "failed"]


@pytest.mark.foundation("A table declares how long its rows are kept, and one sweeper serves all tables")
def test_one_sweep_serves_the_job_table_and_the_users_tables() -> None:
    app = App("sqlite:////nowhere/at/all.db")
    job = app.job(max_attempts=1, timeout=30)(nothing)
    columns = sa.Column("id", sa.Integer, primary_key=True), sa.Column("created_at", sa.DateTime)
    message = sa.Table("message", sa.MetaData(), *columns)
    app.lifecycle(message, Lifecycle("transient", retention=Retention("10d")))
    with TestApp(app) as case:
        message.create(case.engine())
        with case.engine().begin() as conn:
            conn.execute(message.insert().values(created_at=case.now.replace(tzinfo=None)))
        job.enqueue()
        case.drain()
        left = []
        for days in 6, 2, 3:
            case.advance(timedelta(days=days))
            case.sweep()
            with case.engine().connect() as conn:
                left.append((len(case.enqueued(job)), len(conn.execute(message.select()).all())))
    assert left == [(1, 1), (0, 1), (0, 0)]


@pytest.mark.foundation("A table's class decides whether it may live in a telemetry database. A queue never does")
def test_the_audit_log_moves_to_the_telemetry_database_and_the_jobs_stay() -> None:
    app = App(databases={"default": "sqlite:////nowhere/main.db", "telemetry": "sqlite:////nowhere/telemetry.db"})
    job = app.job(max_attempts=1, timeout=30)(nothing)
    with TestApp(app) as case:
        job.enqueue()
        app.queues.pause("default", database="default")
        counts = {}
        for name in app.databases:
            with case.engine(name).connect() as conn:
                counts[name] = [
                    conn.scalar(sa.text(f"SELECT count(*) FROM rowlock_{each}")) for each in ("job", "audit")
                ]
    assert counts == {"default": [1, 0], "telemetry": [0, 1]}


@pytest.mark.foundation("The row lock is the default, and SQLite doesn't have it")
def test_the_default_claim_form_is_the_row_lock() -> None:
    assert QueueTable(Article, id="id").claim == RowLock()


@pytest.mark.foundation("Nothing connects at the declaration")
def test_declaring_a_subscription_opens_no_database(tmp_path: Path) -> None:
    app = App(f"sqlite:///{tmp_path}/reports.db")
    columns = sa.Column("id", sa.Integer, primary_key=True), sa.Column("locked_until", sa.DateTime)
    table = sa.Table("report", sa.MetaData(), *columns)
    app.subscribe(QueueTable(table, id="id", lease="locked_until", claim=Lease()))(nothing)
    app._check_start()
    assert list(tmp_path.iterdir()) == []


@pytest.mark.foundation("A lease is renewed before half of it has passed")
async def test_the_lease_of_a_row_is_renewed_before_its_half(
    app_factory: Callable[..., App], database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    live, ends = Live(app_factory, database), []
    mail = Queue(live, "lease", seconds=60)

    @mail.subscribe()
    async def send() -> None:
        ends.append(mail.rows()[0].locked_until)
        later = current.get().renewed_at + 25
        monkeypatch.setattr("rowlock.worker.lease_renewer.monotonic", lambda: later)
        await mail.until(lambda rows: rows[0].locked_until > ends[0])
        ends.append(mail.rows()[0].locked_until)

    mail.add("hello")
    async with live.worker():
        await mail.until_empty()
    assert len(ends) == 2
