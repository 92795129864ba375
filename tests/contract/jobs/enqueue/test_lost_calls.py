"""A key drops only a duplicate: a call with other arguments than a job that can't do its work raises (E14)."""

import contextvars
from collections.abc import Callable, Iterator
from contextlib import nullcontext, suppress
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from typing import Any

import pydantic
import pytest
import sqlalchemy as sa

from rowlock import App, Context, JobGroup
from rowlock.errors import InvalidState
from rowlock.store import schema
from rowlock.testing import TestApp

pytestmark = [pytest.mark.sql, pytest.mark.citus]
LATER = datetime(2090, 1, 1, tzinfo=UTC)


@pytest.fixture
def t(app_factory: Callable[..., App], engine: sa.Engine) -> Iterator[TestApp]:
    with TestApp(app_factory(JobGroup()), engine=engine, allow_failures=True) as t:
        yield t


@pytest.mark.parametrize("how", ["plain", "transactional", "async", "between steps", "in a step", "in a list"])
def test_a_job_that_enqueues_its_next_page_under_its_own_key_fails(t: TestApp, how: str) -> None:  # contract: E14
    def sync(ctx: Context, page: int) -> None:
        def next_page() -> None:
            first = [job.prepare(99)] if how == "in a list" else []
            t.app.enqueue_many([*first, job.using(key="sync").prepare(page + 1)])

        if how == "between steps":
            ctx.step("read", int)
        if how == "in a step":
            ctx.step("next", next_page)
        else:
            next_page()

    async def async_sync(ctx: Context, page: int) -> None:
        await job.using(key="sync").aenqueue(page + 1)

    declare = t.app.job(name="sync", max_attempts=1, timeout=30, transactional=how == "transactional")
    job: Any = declare(async_sync if how == "async" else sync)
    job.using(key="sync").enqueue(1)
    t.drain()
    assert [(each.state, each.error_class) for each in t.jobs.list().items] == [("dead", "rowlock.errors.InvalidState")]


@pytest.mark.parametrize("advice", ["page in the key", "debounce", "catch"])
def test_the_advice_for_a_jobs_own_key_works(t: TestApp, advice: str) -> None:  # contract: E14
    pages: list[int] = []

    @t.app.job(name="sync", max_attempts=1, timeout=30)
    def sync(page: int) -> None:
        pages.append(page)
        key = f"sync:{page + 1}" if advice == "page in the key" else "sync"
        if page < 3:
            with suppress(InvalidState) if advice == "catch" else nullcontext():
                sync.using(key=key, debounce="1ms" if advice == "debounce" else None).enqueue(page + 1)

    sync.using(key="sync").enqueue(1)
    for _ in range(4):
        t.drain()
        t.advance(seconds=5)
    assert pages == ([1] if advice == "catch" else [1, 2, 3])
    assert {each.state for each in t.jobs.list().items} == {"succeeded"}


def test_a_jobs_own_call_stays_a_duplicate(t: TestApp) -> None:  # contract: E14, E4
    created: list[bool] = []

    @t.app.job(name="index", max_attempts=1, timeout=30)
    def index(at: datetime, fields: dict[str, int], tags: list[str], deep: bool = False) -> None:
        tags.append("changed by the handler")
        created.append(index.using(key="k").enqueue(LATER, {"b": 2, "a": 1}, ["é"], deep=False).created)

    index.using(key="k").enqueue(LATER, {"a": 1, "b": 2}, ["é"])
    t.drain()
    assert created == [False]


class Note(pydantic.BaseModel):
    id: int
    text: str = "none"


@pytest.mark.parametrize(
    ("changed", "state"),
    [
        ({"price": Decimal("9.90")}, "succeeded"),
        ({"price": Decimal("9.90"), "deep": False}, "succeeded"),
        ({"at": LATER.astimezone(timezone(timedelta(hours=1)))}, "succeeded"),
        ({"note": Note(id=1, text="none")}, "succeeded"),
        ({"price": Decimal("9.91")}, "dead"),
        ({"price": Decimal("9.90"), "deep": True}, "dead"),
        ({"at": LATER.replace(tzinfo=timezone(timedelta(hours=1)))}, "dead"),
        ({"note": Note(id=1, text="urgent")}, "dead"),
    ],
)
def test_equal_arguments_are_the_same_in_any_spelling(t: TestApp, changed: Any, state: str) -> None:  # contract: E14
    arguments: Any = {"price": Decimal("9.9"), "at": LATER, "note": Note(id=1)}

    @t.app.job(name="index", max_attempts=1, timeout=30)
    def index(price: Decimal, at: datetime, note: Note, deep: bool = False) -> None:
        index.using(key="k").enqueue(**arguments | changed)

    index.using(key="k").enqueue(**arguments)
    t.drain()
    [job] = t.jobs.list().items
    assert (job.state, job.error_class) == (state, "rowlock.errors.InvalidState" if state == "dead" else None)


class Exports:
    """A job with the key "k" for the year 2025, which runs, or waits as a saga."""

    def __init__(self, app: App, engine: sa.Engine, kind: str, **options: Any) -> None:
        @app.job(name="clean", max_attempts=1, timeout=30)
        def clean() -> None: ...

        @app.job(name="export", max_attempts=1, timeout=30, **options)
        def export(ctx: Context, year: int = 2026) -> None:
            ctx.add_compensation("clean", clean.using(delay="1h").prepare())
            ctx.sleep("wait", "1d")

        self.app = app
        self.clean = clean
        self.job = export.using(key="k")
        self.id = self.job.enqueue(2025).id
        if kind == "saga":
            app.run_burst()
        elif kind == "running":
            with engine.begin() as conn:
                running = {"state": "running", "token": "t", "lease_expires_at": LATER}
                conn.execute(schema.job.update().where(schema.job.c.id == self.id).values(running))

    def cancel_in_another_request(self) -> None:
        contextvars.Context().run(self.app.jobs.cancel, self.id)


@pytest.mark.parametrize("kind", ["running", "saga"])
@pytest.mark.parametrize("options", [{}, {"dedupe_for": "1h"}], ids=["", "window"])
def test_a_restart_with_other_arguments_is_refused(
    app_factory: Callable[..., App], engine: sa.Engine, kind: str, options: Any
) -> None:  # contract: E14
    app = app_factory(JobGroup())
    exports = Exports(app, engine, kind, **options)
    assert not exports.job.enqueue(2026).created
    exports.cancel_in_another_request()
    before = len(app.jobs.list().items)
    restart = exports.job.prepare()
    others = [exports.job.using(key="a").prepare(), exports.job.using(key="z").prepare()]
    for calls in ([restart], [*others, restart], [exports.clean.prepare(), restart]):
        for is_joined in (False, True):
            with engine.begin() if is_joined else nullcontext() as conn, pytest.raises(InvalidState, match="other arg"):
                app.enqueue_many(calls, connection=conn)
    assert len(app.jobs.list().items) == before
    assert exports.job.enqueue(2025).id == exports.id


@pytest.mark.databases("postgresql", "mariadb", "mysql", reason="E14: SQLite has no REPEATABLE READ")
def test_a_snapshot_doesnt_hide_the_cancel(app_factory: Callable[..., App], engine: sa.Engine) -> None:
    # contract: E14
    exports = Exports(app_factory(JobGroup()), engine, "running")
    with engine.connect().execution_options(isolation_level="REPEATABLE READ") as conn, conn.begin():
        conn.exec_driver_sql("SELECT count(*) FROM rowlock_job")
        exports.cancel_in_another_request()
        with pytest.raises(InvalidState, match="other arguments"):
            exports.job.using(conn).enqueue(2026)


def test_a_job_of_an_earlier_signature_is_compared_by_its_arguments(
    app_factory: Callable[..., App], engine: sa.Engine
) -> None:  # contract: E14
    old = Exports(app_factory(JobGroup()), engine, "running")
    old.cancel_in_another_request()

    @app_factory(JobGroup()).job(name="export", max_attempts=1, timeout=30)
    def export(year: int, zipped: bool = False) -> None: ...

    assert export.using(key="k").enqueue(2025).id == old.id
    with pytest.raises(InvalidState, match="other arguments"):
        export.using(key="k").enqueue(2025, zipped=True)
