"""Spans and metrics, received by OpenTelemetry's own in-memory exporters (H6)."""

import logging
from collections.abc import Callable

import pytest
from opentelemetry import trace
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from rowlock import App, BatchEnded, Context, Dead, Event, Snooze
from rowlock.otel import instrument
from support.databases import Database
from support.live import Live, hang_until_timeout
from support.waiting import wait_until_async


def ended(batch: BatchEnded) -> None: ...


@pytest.fixture
def spans() -> InMemorySpanExporter:
    return InMemorySpanExporter()


@pytest.fixture
def tracing(spans: InMemorySpanExporter) -> TracerProvider:
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(spans))
    return provider


@pytest.mark.parametrize("one_trace", [False, True])
async def test_an_enqueue_and_its_attempts(
    app_factory: Callable[..., App],
    database: Database,
    spans: InMemorySpanExporter,
    tracing: TracerProvider,
    one_trace: bool,
) -> None:
    # contract: H6
    live = Live(app_factory, database)
    reader = InMemoryMetricReader()
    instrument(live.app, one_trace=one_trace, tracer_provider=tracing, meter_provider=MeterProvider([reader]))
    tracer = tracing.get_tracer("shop")

    @live.jobs.job(max_attempts=2, timeout=30, name="bill", queue="billing")
    async def bill(order: int) -> None:
        with tracer.start_as_current_span("inside"):
            if len(runs) == 0:
                runs.append(order)
                raise ValueError("no such order")

    runs: list[int] = []
    with tracer.start_as_current_span("request"):
        record = await bill.aenqueue(7)
    async with live.worker():
        await live.ended(record)
        await wait_until_async(lambda: len(spans.get_finished_spans()) == 6)
    found = {span.name: span for span in spans.get_finished_spans()}
    request, created, inside = found["request"], found["create bill"], found["inside"]
    failed, done = (span for span in spans.get_finished_spans() if span.name == "process bill")
    assert created.parent is not None
    assert created.parent.span_id == request.context.span_id
    assert created.kind is trace.SpanKind.PRODUCER
    for attempt, outcome, number in ((failed, "failed", 1), (done, "succeeded", 2)):
        assert attempt.kind is trace.SpanKind.CONSUMER
        assert attempt.attributes is not None
        assert attempt.attributes["rowlock.outcome"] == outcome
        assert attempt.attributes["rowlock.attempt"] == number
        assert attempt.attributes["messaging.message.id"] == str(record.id)
        if one_trace:
            assert attempt.parent is not None
            assert attempt.parent.span_id == created.context.span_id
        else:
            assert attempt.parent is None
            assert [link.context.span_id for link in attempt.links] == [created.context.span_id]
    assert inside.parent is not None
    assert inside.parent.span_id == done.context.span_id
    assert failed.status.status_code is trace.StatusCode.ERROR
    assert failed.events[0].name == "exception"
    assert (failed.attributes or {})["error.type"] == "ValueError"
    metrics = {
        metric.name: metric.data.data_points
        for resource in (reader.get_metrics_data() or pytest.fail("no metrics")).resource_metrics
        for scope in resource.scope_metrics
        for metric in scope.metrics
    }
    assert metrics["messaging.client.sent.messages"][0].value == 1
    assert sum(point.value for point in metrics["messaging.client.consumed.messages"]) == 2
    assert sum(point.count for point in metrics["messaging.process.duration"]) == 2
    assert sum(point.value for point in metrics["rowlock.claimed"]) == 2


class DeclinedError(Exception):
    pass


@pytest.mark.parametrize(
    ("end", "error_type"),
    [("raises", f"{__name__}.DeclinedError"), ("hangs", "TimeoutError"), ("gives up", "dead"), ("succeeds", None)],
)
async def test_metrics_have_buckets_and_the_required_attributes(
    live: Live, spans: InMemorySpanExporter, tracing: TracerProvider, end: str, error_type: str | None
) -> None:
    # contract: H6
    reader = InMemoryMetricReader()
    instrument(live.app, tracer_provider=tracing, meter_provider=MeterProvider([reader]))

    @live.jobs.job(max_attempts=1, timeout=30, name="bill")
    async def bill() -> Dead | None:
        if end == "raises":
            raise DeclinedError
        if end == "hangs":
            await hang_until_timeout()
        return Dead("no such card") if end == "gives up" else None

    async with live.worker():
        await live.ended(bill.enqueue())
    [resource] = (reader.get_metrics_data() or pytest.fail("no metrics")).resource_metrics
    points = {metric.name: metric.data.data_points[0] for metric in resource.scope_metrics[0].metrics}
    for name in ("messaging.process.duration", "rowlock.queue.latency"):
        assert {0.001, 0.1, 1.0, 3600.0} <= set(points[name].explicit_bounds)
    assert {
        name: (point.attributes["messaging.operation.name"], point.attributes.get("error.type"))
        for name, point in points.items()
        if name.startswith("messaging.")
    } == {
        "messaging.client.sent.messages": ("create", None),
        "messaging.client.consumed.messages": ("process", error_type),
        "messaging.process.duration": ("process", error_type),
    }
    assert (spans.get_finished_spans()[-1].attributes or {}).get("error.type") == error_type


async def test_a_hook_adds_headers(app_factory: Callable[..., App], database: Database) -> None:  # contract: H2
    live = Live(app_factory, database)
    seen: list[dict[str, str]] = []

    @live.app.before_enqueue
    def tenant(job: str, headers: dict[str, str]) -> None:
        headers["tenant"] = f"{job}'s"

    @live.jobs.job(max_attempts=1, timeout=30, name="work")
    async def work(ctx: Context) -> None:
        seen.append(dict(ctx.headers))

    async with live.worker():
        with live.app.batch(then=live.jobs.job(max_attempts=1, timeout=5, name="end")(ended)) as batch:
            first = work.using(headers={"a": "b"}, batch=batch).enqueue()
        second = (await work.aenqueue_many([None, None]))[1]
        for each in (first, second):
            await live.ended(each)
        await wait_until_async(lambda: len(seen) == 3)
    assert sorted(seen, key=len) == [{"tenant": "work's"}, {"tenant": "work's"}, {"a": "b", "tenant": "work's"}]
    assert live.app.jobs.get(first.id).batch_id == batch.id


async def test_an_attempt_keeps_its_id_everywhere(
    app_factory: Callable[..., App],
    database: Database,
    spans: InMemorySpanExporter,
    tracing: TracerProvider,
    caplog: pytest.LogCaptureFixture,
) -> None:
    # contract: H6, L1
    live = Live(app_factory, database)
    instrument(live.app, tracer_provider=tracing)
    events: list[Event] = []
    for name in ("claimed", "settled", "dead"):
        live.app.on(name)(events.append)
    ids: list[str] = []

    @live.jobs.job(max_attempts=5, timeout=30, name="pay")
    def pay(ctx: Context) -> Snooze | Dead | None:
        ids.append(ctx.attempt_id)
        if len(ids) == 1:
            raise ConnectionError
        ctx.step("charge", int)  # sets the second attempt's number back to 1
        logging.getLogger("shop").warning(ctx.attempt_id)
        return {2: Snooze(0.001), 3: Dead("no")}.get(len(ids))

    record = await pay.aenqueue()
    async with live.worker():
        await wait_until_async(lambda: any(event.name == "dead" for event in events))
        live.app.jobs.replay(record.id)
        await wait_until_async(lambda: len(spans.get_finished_spans()) == 5)
    assert len(set(ids)) == 4
    found = [span.attributes or {} for span in spans.get_finished_spans()[1:]]
    outcomes = list(zip(ids, ["failed", "snooze", "dead", "succeeded"], strict=True))
    assert {(each["rowlock.attempt_id"], each["rowlock.outcome"]) for each in found} == set(outcomes)
    assert {(event.attempt_id, event.outcome) for event in events if event.name == "settled"} == set(outcomes)
    assert [event.attempt_id for event in events if event.name == "claimed"] == ids
    assert [event.attempt_id for event in events if event.name == "dead"] == [ids[2]]
    assert [vars(line)["rowlock_attempt_id"] for line in caplog.records if line.name == "shop"] == ids[1:]
    assert [each.attempt_id for each in live.app.jobs.attempts(record.id)] == [ids[2], ids[0]]
