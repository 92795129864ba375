"""A call keeps the headers of the `before_enqueue` hooks, or it isn't stored."""

# contract: E9

from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

import pytest

from rowlock import Context
from rowlock.errors import ArgumentError, DatabaseUnavailable
from support.resumed import assert_succeeds
from support.shop import Shop, only_logic, open_shop

shop = pytest.fixture(open_shop)
tenant = ContextVar[Any]("tenant")


@pytest.fixture
def report(shop: Shop) -> Any:
    @shop.t.app.before_enqueue
    def remember_tenant(job: str, headers: dict[str, str]) -> None:
        headers["tenant"] = tenant.get()

    @shop.job()
    def report(ctx: Context) -> None:
        shop.calls.append(dict(ctx.headers))

    return report


def in_a_transaction(shop: Shop, report: Any) -> None:
    with shop.engine.connect() as connection:
        try:
            report.using(connection).enqueue()
        finally:
            connection.commit()


def as_a_callback(shop: Shop, report: Any) -> None:
    with shop.t.app.batch(then=report):
        pass


@pytest.mark.parametrize(
    "call",
    [
        lambda _, report: report.enqueue(),
        lambda _, report: report.enqueue_many([None, None]),
        lambda _, report: report.using(key="k", debounce=1).enqueue(),
        lambda shop, report: shop.t.app.schedules.put("daily", report, "@daily"),
        in_a_transaction,
        as_a_callback,
    ],
)
def test_a_hooks_error_reaches_the_caller(shop: Shop, report: Any, call: Callable[[Shop, Any], object]) -> None:
    with pytest.raises(LookupError):
        call(shop, report)
    for wrong in 7, "de," * 4_000:
        with tenant.set(wrong), pytest.raises(ArgumentError, match=r"before_enqueue hook \S*remember_tenant"):
            call(shop, report)
    assert [shop.count(f"rowlock_{table}") for table in ("job", "schedule", "batch", "debounce")] == [0, 0, 0, 0]


async def test_a_hooks_error_reaches_an_async_caller(shop: Shop, report: Any) -> None:
    with pytest.raises(LookupError):
        await report.aenqueue()
    with pytest.raises(LookupError):
        await shop.t.app.schedules.aput("daily", report, "@daily")
    assert [shop.count(f"rowlock_{table}") for table in ("job", "schedule")] == [0, 0]


@only_logic
@pytest.mark.parametrize("error", [KeyError(), DatabaseUnavailable("The hook's query has failed.")], ids=type)
def test_children_start_once_their_hook_works(shop: Shop, error: Exception) -> None:
    errors = [error]

    @shop.job()
    def parent(ctx: Context) -> None:
        ctx.children("days", (shop.day.prepare(n) for n in (1, 2)))

    id = parent.enqueue().id

    @shop.t.app.before_enqueue
    def remember_tenant(job: str, headers: dict[str, str]) -> None:
        if errors:
            raise errors.pop()
        headers["tenant"] = "acme"

    assert_succeeds(shop, id)
    assert [each.headers for each in shop.t.jobs.list(job="day").items] == [{"tenant": "acme"}] * 2


def test_the_runs_of_a_schedule_get_the_headers_of_its_put(shop: Shop) -> None:
    app = shop.t.app

    @app.before_enqueue
    def assign_tenant(job: str, headers: dict[str, str]) -> None:
        headers["tenant"] = tenant.get("public")
        if headers["tenant"] == "public":
            headers["by"] = "worker"

    @shop.job()
    def report(ctx: Context) -> None:
        shop.calls.append(dict(ctx.headers))

    for name in "acme", "globex":
        with tenant.set(name):
            app.schedules.put(name, report.using(headers={"own": "x"}).prepare(), "@hourly")
    app.schedules.run("acme")
    shop.t.advance(hours=1)
    shop.t.drain()
    assert sorted(each.pop("tenant") for each in shop.calls) == ["acme", "acme", "globex"]
    assert shop.calls == [{"own": "x", "by": "worker"}] * 3


@only_logic
def test_a_failing_hook_stops_no_run_of_a_schedule(shop: Shop, report: Any, caplog: pytest.LogCaptureFixture) -> None:
    with tenant.set("acme"):
        shop.t.app.schedules.put("hourly", report, "@hourly")
    shop.t.app.schedules.run("hourly")
    shop.t.advance(hours=1)
    shop.t.drain()
    assert shop.calls == [{"tenant": "acme"}] * 2
    assert "remember_tenant failed" in caplog.text


@only_logic
def test_a_trace_neither_stops_an_enqueue_nor_stays_with_a_schedule(shop: Shop, report: Any) -> None:
    trace = ContextVar[str]("trace")
    shop.t.app._hooks.tracing.append(lambda _, headers: headers.update(trace=trace.get()))
    with tenant.set("acme"):
        with trace.set("x" * 9_000):
            report.enqueue()
        with trace.set("of the put"):
            shop.t.app.schedules.put("hourly", report, "@hourly")
    shop.t.advance(hours=1)
    shop.t.drain()
    assert shop.calls == [{"tenant": "acme"}] * 2
