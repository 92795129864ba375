"""Middleware around sync and async handlers, in a worker and in the test kit. Processes: tests/kill."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import App, Context, Lease, QueueTable, current_context
from rowlock.errors import DeclarationError, NotShared
from rowlock.testing import TestApp, assert_idempotent
from support.databases import Database
from support.live import Live

tenant: ContextVar[str | None] = ContextVar("tenant", default=None)
any_middleware = pytest.mark.parametrize("async_middleware", [False, True])
any_handler = pytest.mark.parametrize("async_handler", [False, True])


@contextmanager
def as_tenant(ctx: Context) -> Iterator[None]:
    token = tenant.set(ctx.headers["tenant"])
    try:
        yield
    finally:
        tenant.reset(token)


def of_kind(middleware: Any, is_async: bool) -> Any:
    @asynccontextmanager
    async def wrapped(ctx: Context) -> AsyncIterator[None]:
        task = asyncio.current_task()
        await asyncio.sleep(0)
        with middleware(ctx):
            yield
        assert asyncio.current_task() is task

    return wrapped if is_async else middleware


def declare(app: App, body: Callable[[], Any], is_async: bool, **options: Any) -> Any:
    def on_thread():
        return body()

    async def in_task():
        return body()

    return app.job(**{"max_attempts": 1, "timeout": 30} | options)(in_task if is_async else on_thread)


@pytest.fixture
def app() -> App:
    return App("sqlite:///unused.db")


@any_middleware
@any_handler
@pytest.mark.parametrize("transactional", [False, True])
async def test_no_handler_runs_without_its_tenant(
    app_factory: Callable[..., App],
    database: Database,
    async_middleware: bool,
    async_handler: bool,
    transactional: bool,
) -> None:
    # contract: H2
    live, seen = Live(app_factory, database), []
    live.app.middleware(of_kind(as_tenant, async_middleware))
    job = declare(
        live.app, lambda: seen.append((tenant.get(), current_context().id)), async_handler, transactional=transactional
    )
    async with live.worker():
        good = await live.ended(await job.using(headers={"tenant": "ann"}).aenqueue())
        bad = await live.ended(await job.aenqueue())
    assert seen == [("ann", good.id)]
    assert (good.state, bad.state, bad.error_class) == ("succeeded", "dead", "KeyError")
    assert current_context() is None


@any_handler
@pytest.mark.parametrize("error", [ValueError, SystemExit, asyncio.CancelledError])
def test_middleware_nests_in_order_and_sees_the_exception(
    app: App, async_handler: bool, error: type[BaseException]
) -> None:
    # contract: H2, R4
    steps = []
    for name in "abcd":

        @contextmanager
        def step(ctx: Context, name: str = name) -> Iterator[None]:
            steps.append(name)
            try:
                yield
            except error:
                steps.append(name.upper())
                raise

        app.middleware(of_kind(step, name in "ac"))

    def fail() -> None:
        raise error

    job = declare(app, fail, async_handler)
    with TestApp(app) as t:
        job.enqueue()
        t.drain()
        assert [type(each.exception) for each in t.failures] == [error]
    assert "".join(steps) == "abcdDCBA"


@any_middleware
@any_handler
def test_middleware_exit_can_fail_the_attempt_or_suppress_its_error(
    app: App, async_middleware: bool, async_handler: bool
) -> None:
    # contract: H2
    @contextmanager
    def invert(ctx: Context) -> Iterator[None]:
        try:
            yield
        except KeyError:
            return
        raise OSError

    app.middleware(of_kind(invert, async_middleware))
    works = declare(app, lambda: None, async_handler, name="works")
    fails = declare(app, lambda: {}[1], async_handler, name="fails")
    with TestApp(app, allow_failures=True) as t:
        ids = works.enqueue().id, fails.enqueue().id
        t.drain()
        assert [t.jobs.get(id).state for id in ids] == ["dead", "succeeded"]


@any_middleware
def test_queue_tables_and_assert_idempotent_use_middleware(app: App, async_middleware: bool) -> None:
    # contract: H2, X1
    seen = []
    table = sa.Table(
        "letter", sa.MetaData(), sa.Column("id", sa.Integer, primary_key=True), sa.Column("until", sa.DateTime)
    )

    @contextmanager
    def named(ctx: Context) -> Iterator[None]:
        tenant.set(ctx.job)
        yield

    app.middleware(of_kind(named, async_middleware))

    @app.subscribe(QueueTable(table, id="id", lease="until", claim=Lease()))
    def send(ctx: Context) -> None:
        seen.append(tenant.get())

    job = declare(app, lambda: seen.append(tenant.get()), False, name="job", max_attempts=2)
    with TestApp(app) as t:
        with t.engine().begin() as connection:
            table.create(connection)
            connection.execute(table.insert())
        t.drain()
        assert_idempotent(job, None, observe=lambda: None)
    assert seen == ["letter", "job", "job", "job"]


@any_handler
def test_assert_idempotent_crashes_after_the_commit_of_middleware(app: App, async_handler: bool) -> None:
    # contract: X1
    table = sa.Table("bonus", sa.MetaData(), sa.Column("cents", sa.Integer))
    opened: ContextVar[sa.Connection] = ContextVar("connection")

    @app.middleware
    @contextmanager
    def unit_of_work(ctx: Context) -> Iterator[None]:
        with t.engine().begin() as connection:
            opened.set(connection)
            yield

    def rows() -> int:
        with t.engine().connect() as connection:
            return len(connection.execute(table.select()).all())

    job = declare(app, lambda: opened.get().execute(table.insert()).close(), async_handler, max_attempts=2)
    with TestApp(app) as t:
        table.create(t.engine())
        with pytest.raises(AssertionError, match="at the end of the handler: succeeded, 2"):
            assert_idempotent(job, None, observe=rows)


def uses_state(ctx: Context) -> None:
    _ = ctx.state


@any_handler
def test_the_test_kit_isolates_context_like_a_worker(app: App, async_handler: bool) -> None:
    # contract: X1
    seen = []
    job = declare(app, lambda: seen.append(tenant.get()), async_handler)
    in_process = app.job(max_attempts=1, timeout=30, executor="process")(uses_state)
    with TestApp(app) as t:
        job.enqueue()
        in_process.enqueue()
        token = tenant.set("of the test")
        t.drain()
        tenant.reset(token)
        assert [type(each.exception) for each in t.failures] == [NotShared]
    assert seen == [None]


def test_invalid_middleware_is_refused(app: App) -> None:
    # contract: H2
    for wrong, says in (
        (5, "Pass a function"),
        (lambda: None, "one argument"),
        (as_tenant.__wrapped__, "@contextmanager"),
        (of_kind(as_tenant, True).__wrapped__, "@asynccontextmanager"),
    ):
        with pytest.raises(DeclarationError, match=says):
            app.middleware(wrong)
    app.middleware(lambda ctx: None)
    job = declare(app, pytest.fail, False)
    with TestApp(app) as t:
        job.enqueue()
        t.drain()
        assert "not a context manager" in str(t.failures[0].exception)


@dataclass(frozen=True)
class Declined(Exception):
    code: str


@any_middleware
@any_handler
@pytest.mark.parametrize("kind", ["job", "transactional", "row", "transactional row"])
def test_a_frozen_exception_is_handled_like_any_other(
    app: App, async_middleware: bool, async_handler: bool, kind: str
) -> None:
    # contract: H2
    raised, seen = Declined("no funds"), []

    @contextmanager
    def watch(ctx: Context) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            seen.append(error)
            raise

    def fail() -> None:
        raise raised

    async def afail() -> None:
        fail()

    for _ in range(2):
        app.middleware(of_kind(watch, async_middleware))
    columns = sa.Column("id", sa.Integer, primary_key=True), sa.Column("until", sa.DateTime)
    table, is_row = sa.Table("letter", sa.MetaData(), *columns), "row" in kind
    if is_row:
        queue = QueueTable(table, id="id", lease="until", claim=Lease())
        app.subscribe(queue, transactional=kind != "row")(afail if async_handler else fail)
    else:
        job = declare(app, fail, async_handler, transactional=kind != "job", max_attempts=2, retry_on=Declined)
    with TestApp(app) as t:
        with t.engine().begin() as connection:
            table.create(connection)
            connection.execute(table.insert())
        id = None if is_row else job.enqueue().id
        t.drain(1)
        assert [each is raised for each in (*seen, *(each.exception for each in t.failures))] == [True] * 3
        assert (vars(raised), raised.__context__) == ({"code": "no funds"}, None)
        if id is not None:
            assert (t.jobs.get(id).state, t.jobs.get(id).error_class.rpartition(".")[2]) == ("pending", "Declined")


def test_a_frozen_exception_leaves_the_blocks_of_an_application(app: App) -> None:
    # contract: H2
    job = declare(app, lambda: None, False)
    with TestApp(app) as t, t.engine().connect() as connection:
        for block in (app.bind(connection), app.in_schema(None), app.batch(then=job), t.worker()):
            with pytest.raises(Declined), block:
                raise Declined("no funds")
        assert app.in_schema(None)(job.enqueue)().id
