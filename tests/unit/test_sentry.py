"""The real Sentry SDK, with a transport that keeps what it would send."""

from collections.abc import Iterator
from typing import Any

import pytest
import sentry_sdk
import sqlalchemy as sa
from opentelemetry import context, propagate
from sentry_sdk.integrations.dedupe import DedupeIntegration
from sentry_sdk.integrations.logging import LoggingIntegration

from rowlock import AdvisoryLock, App, Dead, QueueTable, Retry, current_context, otel
from rowlock.sentry import instrument
from rowlock.testing import TestApp


class Sent(sentry_sdk.Transport):
    def __init__(self) -> None:
        super().__init__()
        self.events: list[Any] = []
        self.spans: list[tuple[str, str]] = []

    def capture_envelope(self, envelope: Any) -> None:
        self.events += filter(None, [envelope.get_event()])
        for item in envelope.items:
            body = item.payload.json
            if item.type == "transaction":  # version 2 of the SDK
                self.spans.append((body["transaction"], body["contexts"]["trace"]["trace_id"]))
            elif item.type == "span":
                self.spans += [(span["name"], span["trace_id"]) for span in body["items"]]


@pytest.fixture
def sent() -> Iterator[Sent]:
    transport = Sent()
    # The other default integrations patch threads and sockets for the rest of the process.
    sentry_sdk.init(
        "http://key@127.0.0.1/1",
        transport=transport,
        traces_sample_rate=1.0,
        release="1",
        default_integrations=False,
        integrations=[LoggingIntegration(), DedupeIntegration()],
        enable_backpressure_handling=False,
    )
    yield transport
    sentry_sdk.get_client().close()
    sentry_sdk.get_global_scope().set_client(None)


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("every_attempt", [False, True])
def test_each_death_is_one_event_with_its_own_scope(sent: Sent, is_async: bool, every_attempt: bool) -> None:
    # contract: H2
    app = App("sqlite:///unused.db", max_attempts=2, timeout=30)
    instrument(app, every_attempt=every_attempt)
    # As in a real worker, the loop has a scope already, which every task would share.
    app.on("claimed")(lambda _: sentry_sdk.set_tag("worker", "one"))

    def act(way: str):
        if way in {"heals", "retry"}:
            sentry_sdk.set_user({"id": way})
        if way == "fails" or (way == "heals" and current_context().attempt == 1):
            raise ValueError(way)
        if way == "retry":
            raise Retry from OSError()
        if way == "late":
            t.advance("2m")  # beyond the overrun
        return Dead("gone") if way == "dead" else None

    async def aact(way: str):
        return act(way)

    job = app.job(name="shop.act")(aact if is_async else act)
    with TestApp(app, allow_failures=True) as t:
        with getattr(sentry_sdk, "start_transaction", sentry_sdk.start_span)(name="request") as request:
            ways = {str(job.enqueue(way).id): way for way in ("heals", "fails", "retry", "dead", "late")}
        t.drain()
        t.advance("1m")
        t.drain()
    found = [
        (ways[each["tags"]["rowlock.id"]], each["tags"]["rowlock.attempt"], each.get("user", {}).get("id"))
        for each in sent.events
    ]
    deaths = [("dead", "1", None), ("fails", "2", None), ("late", "2", None), ("retry", "2", "retry")]
    assert sorted(found) == sorted(deaths + [("fails", "1", None), ("heals", "1", "heals")] * every_attempt)
    assert {each["tags"]["rowlock.job"] for each in sent.events} == {"shop.act"}
    assert len({each["tags"]["rowlock.attempt_id"] for each in sent.events}) == len(sent.events)
    assert {each["tags"]["rowlock.database"] for each in sent.events} == {"default"}
    sentry_sdk.flush()
    traces = [trace for name, trace in sent.spans if name == "shop.act"]
    assert traces == [request.trace_id] * 9


def test_a_batch_that_dies_is_one_event(sent: Sent) -> None:  # contract: H2
    app = App("sqlite:///unused.db")
    instrument(app)
    columns = (sa.Column(name, sa.Text) for name in ("body", "status"))
    mail = sa.Table("mail", sa.MetaData(), sa.Column("id", sa.Integer, primary_key=True), *columns)
    rows = QueueTable(mail, id="id", payload="body", status="status", claim=AdvisoryLock("mail-{id}"))

    @app.subscribe(rows, batch_size=3, max_attempts=1)
    def send(bodies: list[str]) -> None:
        raise OSError

    sentry_sdk.get_client().integrations.pop("dedupe")  # it would hide a second report of the same error
    with TestApp(app, allow_failures=True) as t:
        with t.engine().begin() as connection:
            mail.create(connection, checkfirst=True)
            connection.execute(mail.insert(), 3 * [{"body": "hello", "status": "waiting"}])
        assert t.drain() == 3
    assert len([event for event in sent.events if "logger" not in event]) == 1


@pytest.mark.usefixtures("sent")
@pytest.mark.parametrize("library", ["sentry", "otel"])
def test_a_visitors_baggage_cant_displace_the_tenant(library: str) -> None:  # contract: Z4
    app = App("sqlite://", max_attempts=1, timeout=30)
    (instrument if library == "sentry" else otel.instrument)(app)
    app.before_enqueue(lambda _job, headers: headers.update(tenant="acme"))
    seen: list[dict[str, str]] = []

    @app.job
    def report() -> None:
        seen.append(dict(current_context().headers))

    with TestApp(app) as t:
        for length in (200, *range(8_000, 8_190, 5)):
            baggage = f"sentry-a={'x' * (length // 3)},sentry-b={'x' * (length // 3)},sentry-c=".ljust(length, "x")
            incoming = {"sentry-trace": f"{'1' * 32}-{'2' * 16}-1", "baggage": baggage}
            outer = context.attach(propagate.extract(incoming))
            with sentry_sdk.isolation_scope():
                sentry_sdk.continue_trace(incoming)
                report.enqueue()
            context.detach(outer)
        t.drain()
    assert {headers.get("tenant") for headers in seen} == {"acme"}
    assert any("baggage" in name for name in seen[0]), "a trace that fits is kept"
