"""Every option reaches the job's row, in every way of creating a job. `support.call_options` has the samples."""

# contract: E1

import asyncio
import inspect
import json
import sys
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

import pytest
import sqlalchemy as sa

from rowlock import App, Context, Dead
from rowlock.cli.enqueue import enqueue as enqueue_command
from rowlock.errors import ArgumentError, DeclarationError
from rowlock.model.jobs.enqueue_options import EnqueueRequest
from rowlock.model.jobs.job_options import InsertPolicy
from rowlock.model.jobs.stored_call import StoredCall
from rowlock.testing import TestApp
from rowlock.types import EnqueueOptions
from support.call_options import FUTURE, PLAIN, SAMPLES, jobs_by_argument
from support.cli import Result, commands
from support.databases import Database
from support.django_site import Site

Options = dict[str, Any]
Cli = Callable[..., Result]
NOW = datetime(2030, 1, 1, tzinfo=UTC)
ALL_NONE: Options = dict.fromkeys(EnqueueOptions.__annotations__)


class Shop:
    """An application with a method for each way of creating the job `mail`."""

    t: TestApp

    def __init__(self, app: App, cli: Cli | None = None) -> None:
        self.app = app
        self.cli: Any = cli
        self.calls: dict[str, Any] = {}

        @app.job(name="mail", max_attempts=3, timeout=30)
        def mail(name: str) -> None: ...

        @app.job(name="flow", max_attempts=1, timeout=30)
        def flow(ctx: Context, child: str = "", compensation: str = "") -> None:
            if child:
                ctx.child("mail", self.calls[child])
            if compensation:
                ctx.add_compensation("mail", self.calls[compensation])
                raise Dead("no")

        app.queue("mail")
        self.mail = mail
        self.flow = flow

    def jobs(self) -> dict[str, dict[str, Any]]:
        return jobs_by_argument(self.t._test_databases.values(), "mail")

    def call(self, name: str, options: Options) -> Any:
        return self.mail.using(**options).prepare(name)

    def enqueue(self, name: str, options: Options) -> None:
        self.mail.using(**options).enqueue(name)

    def aenqueue(self, name: str, options: Options) -> None:
        asyncio.run(self.mail.using(**options).aenqueue(name))

    def in_transaction(self, name: str, options: Options) -> None:
        with self.t.engine().begin() as conn:
            self.mail.using(conn, **options).enqueue(name)

    def then_none(self, name: str, options: Options) -> None:
        self.mail.using(**options).using(**ALL_NONE).enqueue(name)

    def shared(self, name: str, options: Options) -> None:
        self.mail.enqueue_many([name], **options)

    def shared_with_call(self, name: str, options: Options) -> None:
        self.mail.enqueue_many([self.call(name, ALL_NONE)], **options)

    def among_others(self, name: str, options: Options) -> None:
        other = name if "schema" in options else PLAIN  # one insert has only one schema
        self.mail.enqueue_many([other, self.call(name, options), other], schema=options.get("schema"))

    def replacing(self, name: str, options: Options) -> None:
        debounced = self.mail.using(key=options.get("key", name), debounce=1, schema=options.get("schema"))
        call = debounced.using(**options).prepare(name)
        debounced.enqueue(name)
        self.app.enqueue_many([call])

    def successor(self, name: str, options: Options) -> None:
        keyed = self.mail.using(key=options.get("key", name), schema=options.get("schema"))
        call = keyed.using(debounce=1).using(**options).prepare(name)
        keyed.using(lock="another").enqueue(name)  # a call can't replace one with another lock
        self.app.enqueue_many([call])

    def callback(self, name: str, options: Options) -> None:
        with self.app.batch(then=self.call(name, options)) as batch:
            self.flow.using(batch=batch).enqueue()

    def child(self, name: str, options: Options) -> None:
        self.calls[name] = self.call(name, options)
        self.flow.enqueue(child=name)

    def compensation(self, name: str, options: Options) -> None:
        self.calls[name] = self.call(name, options)
        self.flow.enqueue(compensation=name)

    def declared_schedule(self, name: str, options: Options) -> None:
        self.app.schedule(name, self.call(name, options), "@hourly")

    def stored_schedule(self, name: str, options: Options) -> None:
        self.app.schedules.put(name, self.call(name, options), "@hourly")

    def schedule_run_by_hand(self, name: str, options: Options) -> None:
        self.stored_schedule(name, options)
        with self.app.in_schema(options.get("schema")):
            self.app.schedules.run(name)

    def command(self, name: str, options: Options) -> None:
        sys.modules["desk"].app = self.app
        flags = [f"--{option.replace('_', '-')}={value}" for option, value in options.items()]
        if "schema" not in options:
            flags.append("--database=default")
        self.cli("jobs", "enqueue", "mail", "desk:app", "--arguments", json.dumps({"name": name}), *flags)

    def drain(self) -> None:
        self.t.drain()

    def wait_an_hour(self) -> None:
        self.t.drain()
        self.t.advance("1h")
        self.t.drain()

    def rerun(self) -> None:
        for time in (NOW + timedelta(hours=6), FUTURE + timedelta(hours=1)):  # before the expiry, and after `run_at`
            self.t.advance(time - self.t.now)
            self.t.drain()
        for database in self.t._test_databases:
            for job in self.app.jobs.list(job="mail", database=database).items:
                self.app.jobs.rerun(job.id, database=database)


class Way(NamedTuple):
    create: Callable[[Shop, str, Options], None]
    finish: Callable[[Shop], None] = lambda _shop: None
    refuses: Collection[str] = ()
    """The options with which no job is created."""
    sets: Callable[[str], Options] = lambda _name: {}
    """Returns the values that this way gives a job, unless the sample does."""
    resets: Collection[str] = ()
    """The values that the job doesn't take from the sample."""
    own_transaction: bool = False
    """Whether it can't be part of a batch's sync block, or reach another SQLite file."""


DEBOUNCE = ("debounce", "debounce_max")
TIMES = ("run_at", "delay")
NOT_SCHEDULED = (*TIMES, *DEBOUNCE, "batch")
NOT_IN_STEPS = (*DEBOUNCE, "batch", "schema")
WAYS = {
    "rows that differ": Way(Shop.among_others),
    "enqueue": Way(Shop.enqueue),
    "aenqueue": Way(Shop.aenqueue, own_transaction=True),
    "caller's transaction": Way(Shop.in_transaction, own_transaction=True),
    "None in a later using": Way(Shop.then_none),
    "enqueue_many": Way(Shop.shared),
    "None in a call of enqueue_many": Way(Shop.shared_with_call),
    "debounced call": Way(Shop.replacing, refuses=(*TIMES, "batch"), sets=lambda name: {"key": name}),
    "debounced successor": Way(Shop.successor, Shop.drain, refuses=(*TIMES, "batch"), sets=lambda name: {"key": name}),
    "callback": Way(Shop.callback, Shop.drain, refuses=("key", *DEBOUNCE, "batch")),
    "child": Way(Shop.child, Shop.drain, refuses=NOT_IN_STEPS, sets=lambda _: {"in_batch": True}),
    "compensation": Way(
        Shop.compensation, Shop.drain, refuses=(*NOT_IN_STEPS, "expires"), sets=lambda _: {"in_batch": True}
    ),
    "declared schedule": Way(Shop.declared_schedule, Shop.wait_an_hour, refuses=(*NOT_SCHEDULED, "schema")),
    "stored schedule": Way(Shop.stored_schedule, Shop.wait_an_hour, refuses=NOT_SCHEDULED),
    "schedules.run": Way(Shop.schedule_run_by_hand, refuses=NOT_SCHEDULED),
    "rerun": Way(Shop.enqueue, Shop.rerun, resets=("due", "expires", "in_batch")),
    "command": Way(Shop.command, refuses=SAMPLES.keys() - {"schema", *inspect.signature(enqueue_command).parameters}),
}


@pytest.fixture
def cli(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Iterator[Cli]:
    monkeypatch.setitem(sys.modules, "desk", ModuleType("desk"))
    with commands(capsys, tmp_path) as run:
        yield run


def check(shop: Shop, way: Way, names: list[str]) -> None:
    """Create a job with each of these samples, and one without options. Compare them with an ordinary enqueue."""
    shop.mail.enqueue("ordinary")
    ordinary = shop.jobs()["ordinary"]
    way.create(shop, PLAIN, {})
    expected = {"ordinary": ordinary, PLAIN: ordinary | way.sets(PLAIN)}
    for name in names:
        options, row = SAMPLES[name]
        assert ordinary | row != ordinary, f"the sample of {name} changes nothing"
        if name in way.refuses:
            with suppress(ArgumentError, DeclarationError):  # a step fails its job instead, and a command exits
                way.create(shop, name, options)
            continue
        if name == "batch":
            with shop.app.batch(then=shop.flow) as batch:
                way.create(shop, name, {"batch": batch})
        else:
            way.create(shop, name, options)
        expected[name] = ordinary | way.sets(name) | row | {value: ordinary[value] for value in way.resets}
    way.finish(shop)
    assert shop.jobs() == expected


def test_every_option_has_a_sample() -> None:
    assert {name for name, sample in SAMPLES.items() if name in sample.options} == set(EnqueueOptions.__annotations__)


@pytest.mark.sql
@pytest.mark.main("sqlite")
@pytest.mark.parametrize("way", WAYS.values(), ids=list(WAYS))
def test_every_option_reaches_the_row(app_factory: Callable[..., App], engine: sa.Engine, cli: Cli, way: Way) -> None:
    shop = Shop(app_factory(), cli)
    left_out = ("schema", "batch") if way.own_transaction else ("schema",)
    with TestApp(shop.app, engine=engine, now=NOW, allow_failures=True) as shop.t:
        check(shop, way, [name for name in SAMPLES if name not in left_out])


@pytest.mark.rest
@pytest.mark.parametrize("way", [name for name, way in WAYS.items() if not way.own_transaction])
def test_the_job_is_created_in_the_schema(cli: Cli, way: str) -> None:
    shop = Shop(App(settings={"database": {"default": {"url": {"env": "UNSET"}, "schemas": ["acme"]}}}), cli)
    with TestApp(shop.app, now=NOW, allow_failures=True) as shop.t, shop.app.in_schema(None):
        check(shop, WAYS[way], ["schema"])


def test_none_doesnt_hide_an_unknown_option() -> None:
    with pytest.raises(ArgumentError, match="countdown"):
        Shop(App()).mail.using(countdown=None)


DJANGO_SCRIPT = """
from rowlock.django.task import ENQUEUE_OPTIONS, TASK_OPTIONS
from rowlock.features.schedules.calls import UNSUPPORTED_OPTIONS
from support.call_options import FUTURE, PLAIN, SAMPLES, jobs_by_argument

DJANGOS = {"queue": {"queue_name": "mail"}, "priority": {"priority": 100}, "run_at": {"run_after": FUTURE}}
ALL_NONE = dict.fromkeys(ENQUEUE_OPTIONS)

def declare(label, **options):
    def mail(name=PLAIN): ...
    mail.__name__ = mail.__qualname__ = label
    return tasks.task(**options)(mail)

def job_of(task):
    return jobs_by_argument(app.databases.values(), task.module_path)[PLAIN]

def check(task, name):
    assert job_of(task) == job_of(ordinary) | SAMPLES[name].row, (task.name, job_of(task))

ordinary = declare("ordinary")
ordinary.enqueue()
for name in sorted(SAMPLES.keys() - {"schema"}):  # Django has no tenant schemas
    options = DJANGOS.get(name, SAMPLES[name].options)
    enqueued = declare(f"enqueued_{name}")
    prepared = declare(f"prepared_{name}")
    with app.batch(then=tasks.echo.prepare()) as batch:
        given = {"batch": batch} if name == "batch" else options
        enqueued.using(**given).using(**ALL_NONE).enqueue()
        app.enqueue_many([prepared.using(**given).prepare()])
    check(enqueued, name)
    check(prepared, name)
    if name not in TASK_OPTIONS | {"queue", "priority"}:
        continue

    options = {"key": "7"} if name == "key" else options  # a declared key is a template
    declared = declare(f"declared_{name}", **options)
    declared.using(**ALL_NONE).enqueue()
    check(declared, name)
    by_hand = declare(f"by_hand_{name}", **options)
    call_command("rowlock", "jobs", "enqueue", by_hand.module_path)
    check(by_hand, name)
    if name not in UNSUPPORTED_OPTIONS:
        scheduled = declare(f"scheduled_{name}", schedule="@yearly", **options)
        scheduled.prepare()  # a task outside of `tasks.py` is declared at its first use
        app.schedules.run(scheduled.module_path)
        check(scheduled, name)
"""


@pytest.mark.rest
def test_every_option_of_a_django_task_reaches_the_row(database: Database, tmp_path: Path) -> None:
    with Site(tmp_path, database.url) as site:
        site.run(DJANGO_SCRIPT, migrate=True)


def test_the_stored_format_stays() -> None:
    """Other releases read and write these names, so only add to this document."""
    options = {
        "queue": "mail",
        "priority": 0,
        "max_attempts": 3,
        "timeout_ms": 7_000,
        "key": "k",
        "run_at": "2090-01-01T00:00:00Z",
        "delay_ms": 1,
        "expires": 4,
        "debounce_ms": 2,
        "debounce_max_ms": 3,
        "headers": '{"trace":"é"}',
        "lock": "Zoë",
        "limit": "hourly",
        "ordered": True,
    }
    document = {"job": "new", "aliases": ["old"], "fingerprint": "f", "payload": "{}", "options": options}
    request = EnqueueRequest(payload="{}", fingerprint="f", **options | {"run_at": FUTURE})
    policy = InsertPolicy("new", ("new", "old"), dedupe_ms=0)

    text = StoredCall.of(policy, request).encode()
    assert text.isascii()
    assert json.loads(text) == document
    of_next_release = StoredCall.decode(json.dumps(document | {"options": options | {"unknown": 1}}))
    assert (of_next_release.policy, of_next_release.request) == (policy, request)
