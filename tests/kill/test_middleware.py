"""Middleware, `retry_on` and the reports of dead jobs, in handler processes and after a kill."""

import json
from typing import Any

import sqlalchemy as sa

from support.story import Table, mostly_slow
from support.waiting import wait_until

JOB = {"poll_ms": 50, "retry_base_ms": 1, "retry_max_ms": 1}
FACTORY = """
import json
import sentry_sdk
from contextlib import asynccontextmanager
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor, SpanExporter
from rowlock import otel, sentry

def write(file, *values):
    with open(file, "a") as out:
        print(json.dumps(values), file=out)

class Spans(SpanExporter):
    def export(self, spans):
        for span in spans:
            if span.name == "process work":
                write("spans", int(span.attributes["messaging.message.id"]), span.attributes["rowlock.outcome"])

class Events(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        if event := envelope.get_event():
            write("events", int(event["tags"]["rowlock.id"]), event.get("user", {}).get("id"))

def create_app(prefix):
    sentry_sdk.init("http://key@127.0.0.1/1", transport=Events, auto_enabling_integrations=False)
    sentry.instrument(app)
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(Spans()))
    otel.instrument(app, tracer_provider=provider)

    @app.middleware
    @asynccontextmanager
    async def as_tenant(ctx):
        tenant.set(prefix + ctx.headers["tenant"])
        sentry_sdk.set_user({"id": tenant.get()})
        yield

    return app
"""
WORK = """
from contextvars import ContextVar
tenant = ContextVar("tenant")

class Unpicklable(ConnectionError):
    def __init__(self, *, code): ...

@jobs.job(name="work", max_attempts=2, timeout=30, executor="process", retry_on=ConnectionError)
def work(way: str):
    note(tenant.get("no tenant"), current_context())
    if way == "raise":
        raise Unpicklable(code=1)
    if way == "crash" and current_context().attempt == 1:
        os.kill(os.getpid(), 9)
    return Dead("no") if way == "dead" else None
"""


# contract: H2, H6, R3
@mostly_slow("sqlite")
def test_the_middleware_of_a_factory_runs_in_the_handler_process(kill_kit: Any, engine: sa.Engine) -> None:
    kit = kill_kit(WORK, after=FACTORY, job=JOB)
    for way in ("fine", "raise", "crash", "dead"):
        kit.module.work.using(headers={"tenant": "ann"}).enqueue(way)
    kit.module.work.enqueue("fine")
    worker = kit.run("run", f"{kit.name}:create_app('t-')", "--concurrency", "1").ready(60)
    expected = [("succeeded", 1), ("dead", 2), ("succeeded", 2), ("dead", 1), ("dead", 1)]
    wait_until(lambda: [(row.state, row.attempt) for row in Table(engine).rows()] == expected, 60, kit.story)
    worker.term()
    assert worker.wait() == 0
    assert len(kit.effects()) == len(kit.effects("t-ann")) == 6
    assert len({effect.pid for effect in kit.effects()} - {worker.pid}) == 2  # one slot, and one crash

    def written(file: str) -> list[Any]:
        return sorted(tuple(json.loads(line)) for line in (kit.folder / file).read_text().splitlines())

    fine, raised, crashed, dead, without_tenant = (row.id for row in Table(engine).rows())
    assert written("events") == [(raised, "t-ann"), (dead, None), (without_tenant, None)]
    assert written("spans") == [
        (fine, "succeeded"),
        (raised, "failed"),
        (raised, "failed"),
        (crashed, "failed"),
        (crashed, "succeeded"),
        (dead, "dead"),
        (without_tenant, "failed"),
    ]


# contract: H2
@mostly_slow("sqlite")
def test_a_process_that_lacks_middleware_runs_no_handler(kill_kit: Any, engine: sa.Engine) -> None:
    after = """
    from contextlib import nullcontext
    from rowlock.worker.runtime import this_process
    if not this_process.is_handler_process():
        app.middleware(nullcontext)
    """
    kit = kill_kit(WORK, after=after, job=JOB)
    kit.module.work.enqueue("fine")
    kit.start()
    Table(engine).wait(lambda rows: rows[0].state == "dead", story=kit.story)
    assert "The worker has the middleware ['nullcontext']" in Table(engine).rows()[0].error_summary
    assert not kit.effects()


# contract: H2, S6
@mostly_slow("postgresql")
def test_a_job_that_dies_with_its_worker_is_reported_once(kill_kit: Any, engine: sa.Engine) -> None:
    source = """
    @jobs.job(name="work", max_attempts=1, timeout=30, lease="1s")
    def work() -> None:
        os.kill(os.getpid(), 9)
    """
    kit = kill_kit(source, after='app.on("dead")(lambda event: note("dead", event))', job=JOB)
    kit.module.work.enqueue()
    assert kit.start().wait() == -9
    workers = [kit.start(), kit.start()]
    kit.wait_for("dead")
    for worker in workers:
        worker.ready().term()
        worker.wait()
    [line] = [line for worker in workers for line in worker.stderr.splitlines() if "ERROR" in line]
    assert "is dead (attempts_exhausted)" in line
    assert len(kit.effects("dead")) == 1


# contract: H2
@mostly_slow("sqlite")
def test_a_frozen_exception_comes_back_from_a_handler_process(kill_kit: Any, engine: sa.Engine) -> None:
    source = """
    from contextvars import ContextVar
    from dataclasses import dataclass
    tenant = ContextVar("tenant")

    @dataclass(frozen=True)
    class Declined(Exception):
        code: str

    @dataclass(frozen=True, slots=True)
    class Slotted(Exception):
        code: str

    @jobs.job(name="work", max_attempts=2, timeout=30, executor="process", retry_on=Declined)
    def work(way: str):
        raise {"plain": Declined, "slots": Slotted}[way](code=way)
    """
    hook = "\napp.on_failure(lambda error, _: write('codes', error.code))\n"
    kit = kill_kit(source, after=FACTORY + hook, job=JOB)
    for way in ("plain", "slots"):
        kit.module.work.using(headers={"tenant": "ann"}).enqueue(way)
    worker = kit.run("run", f"{kit.name}:create_app('t-')", "--concurrency", "1").ready(60)
    Table(engine).wait(lambda rows: all(row.state == "dead" for row in rows), story=kit.story)
    worker.term()
    assert worker.wait() == 0
    found = [(row.attempt, row.error_class.rpartition(".")[2]) for row in Table(engine).rows()]
    assert found == [(2, "Declined"), (1, "Slotted")]
    assert sorted((kit.folder / "codes").read_text().split()) == ['["plain"]', '["plain"]', '["slots"]']
    assert len((kit.folder / "events").read_text().splitlines()) == 2
