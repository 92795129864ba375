"""Programs in which a name under TYPE_CHECKING needs no quotes. Here, that name is `Decimal`."""

import textwrap
from collections.abc import Callable
from pathlib import Path

import pytest

from support.zygote import run_python

pytestmark = [
    pytest.mark.rest,
]

Run = Callable[[str], None]
HEAD = """
import contextlib, dataclasses, functools
from typing import TYPE_CHECKING, Annotated, ClassVar, Literal, NotRequired, TypedDict, Unpack
from uuid import UUID, uuid4

from rowlock import App, Context, Id, Lease, QueueTable, Signal
from rowlock.errors import DeclarationError, StepError
from rowlock.testing import TestApp

if TYPE_CHECKING:
    from decimal import Decimal

type Money = Decimal
app = App("sqlite:///jobs.db", max_attempts=1, timeout=30)
seen = []

def logged(function):
    @functools.wraps(function)
    def wrapper(*args: Decimal, **kwargs: Decimal) -> Decimal:
        return function(*args, **kwargs)
    return wrapper

def run(job, *args):
    with TestApp(app) as t:
        job.enqueue(*args)
        t.drain()
    return seen.pop()

@contextlib.contextmanager
def refused(text="'Decimal'", kind=DeclarationError):
    try:
        yield
    except kind as error:
        assert text in str(error), error
    else:
        raise AssertionError("not refused")

def declare(function, **options):
    return app.job(name=uuid4().hex, **options)(function)

def job_for(cls):
    def take(value: cls) -> Decimal:
        seen.append(value)
    return declare(take)
"""


@pytest.fixture
def run(tmp_path: Path) -> Run:
    def run(program: str) -> None:
        (tmp_path / "shop.py").write_text(HEAD + textwrap.dedent(program))
        (tmp_path / "main.py").write_text("import shop")
        done = run_python("main.py", folder=tmp_path)
        assert done.returncode == 0, done.stderr

    return run


def test_a_job_needs_no_return_type(run: Run) -> None:  # contract: J3
    run("""
        from unittest import mock

        @app.job
        def plain(x: int) -> Decimal: seen.append(x)

        @app.job
        @logged
        def wrapped(ctx: Context, x: UUID) -> Money | None: seen.append(x)

        def arguments(x: int) -> Decimal: ...
        def old(y: str) -> Decimal: ...

        @app.job(signature=arguments, accepts=[old])
        def converted(x: Decimal): seen.append(x)

        app.declare("elsewhere", signature=arguments)
        assert (run(plain, 1), run(wrapped, id := uuid4()), run(converted, 3)) == (1, id, 3)
        app.check()
        mock.create_autospec(plain).enqueue(1)

        strict = App("sqlite:///jobs.db", max_attempts=1, timeout=30, strict=True)
        strict.job(wrapped.handler)
    """)


def test_an_untyped_job_needs_only_its_context(run: Run) -> None:  # contract: J3, Y8
    run("""
        @app.job(typed=False)
        def job(ctx: Context, a: Decimal, b: Money, c: Id[Decimal], d: functools.only_in_stubs):
            seen.append((ctx.attempt, a, b, c, d))

        assert run(job, 2, 3, 4, 5) == (1, 2, 3, 4, 5)

        del Context
        def other(ctx: Context, a=None): ...
        with refused("'Context'"):
            declare(other, typed=False)
    """)


def test_a_missing_type_of_a_stored_value_is_named(run: Run) -> None:  # contract: J3
    run("""
        class Options(TypedDict):
            fee: Decimal

        def plain(x: Decimal): ...
        def nested(x: dict[str, list[Decimal | None]]): ...
        def alias(x: Money | None): ...
        def by_id(x: Id[Decimal]): ...
        def literal(x: Literal[Decimal.ONE]): ...
        def constrained(x: Annotated[int, Decimal(1)]): ...
        def keywords(**options: Unpack[Options]): ...
        def result() -> Decimal: ...

        for function in (plain, nested, alias, by_id, literal, constrained, keywords, result):
            with refused():
                declare(function, keep_result="1h")

        app.job(plain)
        with refused():
            app.load()
    """)


def test_a_type_can_be_defined_below_its_job(run: Run) -> None:  # contract: J3
    run("""
        import pydantic
        from rowlock.errors import EncodeError

        class Page[T](pydantic.BaseModel):
            items: list[T]

        @app.job
        def job(order: Order, other: Id[Order]) -> Decimal: seen.append((order, other))

        @app.job
        def paged(page: Page[Line]): seen.append(page)

        @app.job
        def bounded(count: Annotated[int, pydantic.Field(le=MOST)]): seen.append(count)

        @dataclasses.dataclass
        class Order:
            id: UUID
            lines: list[Line]
            parent: Order | None = None

        @dataclasses.dataclass
        class Line:
            count: int

        MOST = 5
        order = Order(uuid4(), [Line(1)], Order(uuid4(), []))
        assert run(job, order, order.id) == (order, order.id)
        assert run(paged, Page[Line](items=[Line(1)])).items == [Line(1)]
        assert run(bounded, 5) == 5
        with refused("count", EncodeError):
            bounded.prepare(6)
    """)


def test_a_payload_class_needs_only_its_fields(run: Run) -> None:  # contract: J3, W1
    run("""
        import attrs, msgspec, pydantic

        class Priced:
            cached: Decimal

        @dataclasses.dataclass
        class Data[T](Priced):
            rate: ClassVar[Decimal]
            id: T

        @dataclasses.dataclass
        class Constructed:
            id: UUID
            def __init__(self, id: UUID | Decimal): self.id = id

        @attrs.define
        class Attrs(Priced):
            rate: ClassVar[Decimal]
            id: UUID

        class Struct(msgspec.Struct):
            rate: ClassVar[Decimal]
            id: UUID

        class Model(pydantic.BaseModel):
            rate: ClassVar[Decimal]
            _cached: Decimal
            id: UUID

        class Keyed(TypedDict):
            id: UUID

        class Dict(Keyed):
            parent: NotRequired[Dict]

        for cls in (Data[UUID], Constructed, Attrs, Struct, Model, Dict):
            value = cls(id=uuid4())
            assert run(job_for(cls), value) == value
    """)


def test_a_missing_type_of_a_field_is_refused(run: Run) -> None:  # contract: J3, W1
    run("""
        import attrs, msgspec, pydantic

        @dataclasses.dataclass
        class Data:
            fee: Money

        @attrs.define
        class Attrs:
            fee: Decimal | None

        class Struct(msgspec.Struct):
            fee: list[Decimal]

        class Dict(TypedDict):
            fee: NotRequired[Decimal]

        class Model(pydantic.BaseModel):
            fee: Decimal

        for cls in (Data, Attrs, Struct, Dict, Model):
            with refused("can't be resolved"):
                job_for(cls)
    """)


def test_an_id_has_the_key_type_of_its_class(run: Run) -> None:  # contract: J3, W1
    run("""
        class Order:
            id: UUID
            total: Decimal
            before: Id[Order]
            after: Id[Order]

        class Unknown:
            id: Decimal

        assert run(job_for(Id[Order]), id := uuid4()) == id
        assert run(job_for(Id[Unknown, str]), "a") == "a"
        with refused():
            job_for(Id[Unknown])
    """)


def test_a_step_needs_only_its_return_type(run: Run) -> None:  # contract: J3, U3
    run("""
        @app.job
        def order(ctx: Context):
            @dataclasses.dataclass
            class Receipt:
                number: int

            class Bank:
                def __call__(self, fee: Decimal) -> Receipt: return Receipt(fee)

            def charge(fee: Decimal) -> Receipt: return Receipt(fee)
            def same[T](value: T, fee: Decimal | None = None) -> T: return value
            def total() -> Money: raise AssertionError

            for number, step in enumerate([charge, logged(charge), functools.partial(charge), Bank(), Bank().__call__]):
                assert ctx.step(f"charge {number}", step, 1) == Receipt(1)
            seen.append(ctx.step("same", same, 2))
            ctx.step("total", total)

        with TestApp(app) as t:
            order.enqueue()
            t.drain()
            with refused(kind=StepError):
                raise t.failures[0].exception
        assert seen == [2]
    """)


def test_a_signal_needs_the_type_of_its_value(run: Run) -> None:  # contract: J3
    run("""
        @dataclasses.dataclass
        class Approval:
            limit: ClassVar[Decimal]
            by: str

        approval = Signal[Approval]("approval")

        @app.job
        def order(ctx: Context): seen.append(ctx.wait_signal("approved", approval, timeout="1h"))

        with TestApp(app) as t:
            order.using(key="k").enqueue()
            with refused():
                order.using(key="k").signal(Signal[Money]("price"), 1)
            order.using(key="k").signal(approval, Approval("ada"))
            t.drain()
        assert seen == [Approval("ada")]
    """)


def test_a_subscription_needs_only_its_parameters(run: Run) -> None:  # contract: J3
    run("""
        import sqlalchemy as sa

        columns = sa.Column("body", sa.Text), sa.Column("until", sa.DateTime)
        table = sa.Table("mail", sa.MetaData(), sa.Column("id", sa.Integer, primary_key=True), *columns)
        mails = QueueTable(table, id="id", payload="body", lease="until", claim=Lease())

        with refused():
            @app.subscribe(mails)
            def pay(fee: Decimal): ...

        @app.subscribe(mails)
        def send(text: str, ctx: Context) -> Retry | None: seen.append(text)

        with TestApp(app) as t:
            with t.engine().begin() as connection:
                table.create(connection)
                send.insert("hello", connection=connection)
            t.drain()
        assert seen == ["hello"]
    """)


def test_hooks_need_no_annotations(run: Run) -> None:  # contract: J3
    run("""
        @contextlib.asynccontextmanager
        async def lifespan() -> AsyncIterator[Decimal]:
            seen.append("lifespan")
            yield

        app = App("sqlite:///jobs.db", max_attempts=1, timeout=30, lifespan=lifespan)

        @app.middleware
        @contextlib.contextmanager
        def around(ctx: Context) -> Iterator[Decimal]:
            seen.append("middleware")
            yield

        @app.on("enqueued")
        def note(event: Event): seen.append("event")

        app.migrate()
        job_for(str).enqueue("job")
        app.run_burst()
        assert seen == ["event", "lifespan", "middleware", "job"], seen
    """)


def test_a_task_of_django_needs_no_annotations(run: Run) -> None:  # contract: J3, G1
    run("""
        import django, django.conf, django.core.management

        django.conf.settings.configure(
            INSTALLED_APPS=["rowlock.django"],
            TASKS={"default": {"BACKEND": "rowlock.django.Backend"}},
            DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "django.db"}},
        )
        django.setup()
        django.core.management.call_command("migrate", verbosity=0)
        from django.tasks import task
        from rowlock.django import app

        def old(cents: Decimal) -> Decimal: ...

        @task(accepts=[old])
        def double(fee: Decimal) -> Decimal | None: return 2 * fee

        result = double.enqueue(2)
        app.run_burst()
        result.refresh()
        assert result.return_value == 4
    """)


def test_a_task_of_celery_needs_no_annotations(run: Run) -> None:  # contract: J3, Y1
    run("""
        from celery import Celery
        from rowlock.celery import attach

        celery = Celery("shop")
        attach(celery, app)

        @celery.task(rowlock={"lock": "order:{order}"})
        def charge(order: int, fee: Decimal | None = None) -> Decimal: seen.append(order)

        with TestApp(app) as t:
            charge.delay(7)
            assert len(t.jobs.list(lock="order:7").items) == 1
            t.drain()
        assert seen == [7]
    """)
