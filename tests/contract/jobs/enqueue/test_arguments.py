"""Ordinary functions as jobs: every kind of signature and type, from the enqueue through the database to the call."""

import enum
import functools
import inspect
import json
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from ipaddress import IPv4Address
from pathlib import Path
from typing import Any, Literal, NotRequired, TypedDict, Unpack
from uuid import UUID
from zoneinfo import ZoneInfo

import pydantic
import pytest
import sqlalchemy as sa
from hypothesis import given, settings
from hypothesis import strategies as st
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from rowlock import App, BatchEnded, Context, JobGroup, Retry, Secret, State
from rowlock.errors import (
    ArgumentError,
    DatabaseBusy,
    DeclarationError,
    EncodeError,
    WrongDatabase,
)
from rowlock.store import schema
from rowlock.testing import TestApp


class Base(DeclarativeBase):
    pass


class User(Base):
    __tablename__ = "users"
    id: Mapped[int] = mapped_column(primary_key=True)

    def __iter__(self) -> Iterator[Any]:  # as SQLModel's classes have
        yield "id", self.id


class Colour(enum.Enum):
    RED = "red"


class Size(enum.Enum):
    SMALL = 1
    LARGE = 2


class Scope(TypedDict):
    shop: UUID
    order: NotRequired[int]


@dataclass(frozen=True)
class Cat:
    name: str


@dataclass(frozen=True)
class Dog:
    name: str


class Contact(pydantic.BaseModel):
    mail: pydantic.EmailStr
    site: pydantic.HttpUrl
    extra: pydantic.JsonValue = None


class Order(pydantic.BaseModel, use_enum_values=True):
    sizes: dict[str, list[Size | None]] = pydantic.Field(min_length=1)
    colour: Colour = Colour.RED


NOW = datetime(2027, 1, 1, tzinfo=UTC)
ID = UUID(int=7)
URL = pydantic.TypeAdapter(pydantic.HttpUrl).validate_python("https://example.org/")
UNSET = object()
IN_STRINGS = (Iterable, Mapping, Sequence, date, Decimal, IPv4Address, Path, Literal, Secret, Unpack)


@pytest.fixture
def jobs() -> JobGroup:
    return JobGroup(max_attempts=2, timeout=30)


@pytest.fixture
def case(app: App, engine: sa.Engine) -> Iterator[TestApp]:
    with TestApp(app, engine=engine) as t:
        yield t


def rows(engine: sa.Engine) -> list[Any]:
    with engine.connect() as conn:
        return list(conn.execute(sa.select(schema.job).order_by(schema.job.c.id)))


def function(parameters: str, got: list[dict[str, Any]], kind: str = "") -> Callable[..., Any]:
    """A function with these parameters, which notes what it was called with."""
    names = {**globals(), "got": got}
    exec(f"{kind}def handler({parameters}): got.append(dict(locals()))", names)
    return names["handler"]


CALLS = [
    ("", ""),
    ("order: int, language: str = 'en', *, copy: bool = False", "7, copy=True"),
    ("order: int, language: str = 'en', copy: bool = False", "copy=True, order=7"),
    ("user, body: dict[str, Any], more: list", "7, {'a': [1, None, 1.0, True]}, ['x']"),
    ("a, b=2, /, c=3", "1, c=4"),
    ("a, *rest: UUID, z=0", "1, ID, ID, z=2"),
    ("*args, **kwargs", "1, 'a', args=2, kwargs=3, self=4"),
    ("*args, **kwargs", ""),
    ("a, /, **more: Decimal", "1, a=Decimal('1.50')"),
    ("key, queue, delay, connection, self", "key=1, queue=2, delay=3, connection=4, self=5"),
    ("size: int = None, marker=UNSET", "None"),
    ("a: Sequence[int], b: Mapping[int, date], c: Iterable[str]", "[1], {-1: NOW.date()}, ['a']"),
    ("a: set[int], b: frozenset[Colour], c: dict[UUID, Colour]", "{1, 2}, frozenset(Colour), {ID: Colour.RED}"),
    ("a, **scope: Unpack[Scope]", "1, shop=ID"),
    ("**scope: Unpack[Scope]", "shop=ID, order=2"),
    ("a: Literal[Size.SMALL], b: Literal[Size.LARGE] | None", "Size.SMALL, Size.LARGE"),
    ("*a: Order", "Order(sizes={'a': [Size.SMALL, None]}), Order(sizes={'a': []}, colour='red')"),
    ("a: Path, b: IPv4Address", "Path('a/b'), IPv4Address('10.0.0.1')"),
    ("*a: float | int | str | bool | None", "1, 1.0, '1', True, None"),
    ("*a: str | UUID | date | datetime | bytes", "str(ID), ID, NOW.date(), NOW, b'a'"),
    ("*a: Cat | Dog | list[Cat] | list[Dog]", "Dog('a'), Cat('a'), [Dog('b')]"),
    ("*a: Literal['all'] | Literal['red'] | Colour | int", "'all', 'red', Colour.RED, 1"),
    ("a: pydantic.EmailStr, b: pydantic.HttpUrl", "'a@example.org', URL"),
    ("a: pydantic.JsonValue, b: pydantic.PositiveInt, c: pydantic.AwareDatetime", "{'a': [1]}, 1, NOW"),
    ("a: Contact", "Contact(mail='a@example.org', site='https://example.org', extra=[1])"),
]


def test_a_job_gets_what_a_direct_call_would(case: TestApp, jobs: JobGroup) -> None:
    # contract: J3 W1 W3
    got: list[list[dict[str, Any]]] = [[] for _ in CALLS]
    for n, (parameters, arguments) in enumerate(CALLS):
        for kind in ("async ", ""):
            job = jobs.job(name=f"{kind}{n}")(function(parameters, got[n], kind))
            eval(f"f({arguments})", {**globals(), "f": job.enqueue})
        eval(f"f({arguments})", {**globals(), "f": job.handler})
    assert case.drain() == 2 * len(CALLS)
    for direct, *run in got:
        assert [repr(each) for each in run] == [repr(direct)] * 2  # repr, because 1 == 1.0 == True


def test_the_context_can_stand_anywhere(case: TestApp, jobs: JobGroup) -> None:
    # contract: J3 R7
    got: list[dict[str, Any]] = []
    forms = ["c: Context, a, b=2", "a, c: Context, b=2", "a, b=2, *, c: Context", "a, b=2, c: Context | None = None, /"]
    ids = [jobs.job(name=each)(function(each, got)).enqueue(1).id for each in forms]
    case.drain()
    assert sorted((each["c"].id, each["a"], each["b"]) for each in got) == [(id, 1, 2) for id in ids]


def test_wrapped_functions_run_with_their_wrappers(case: TestApp, jobs: JobGroup) -> None:
    # contract: J2 J3
    got: list[Any] = []

    def with_client(inner: Any) -> Any:
        @functools.wraps(inner)
        def wrapper(order: int) -> None:
            inner("client", order)

        return wrapper

    @jobs.job
    @with_client
    def injected(client: Callable[[], None], order: int) -> None:
        """Send it."""
        got.append((client, order))

    @jobs.job
    @functools.cache
    def cached(order: int) -> None:
        got.append(order)

    for job in (injected, cached, cached):
        job.enqueue(order=7)
        case.drain()
    assert got == [("client", 7), 7]
    assert (injected.__name__, injected.__doc__) == ("injected", "Send it.")
    assert list(inspect.signature(injected).parameters) == ["order"]


def test_a_decorator_can_pass_arguments_of_its_own(case: TestApp, jobs: JobGroup) -> None:
    # contract: J3
    got: list[Any] = []

    def with_user(inner: Any) -> Any:
        return functools.wraps(inner)(lambda *args, **kwargs: inner("ann", *args, **kwargs))

    def arguments(ctx: Context, order: UUID) -> None: ...

    @with_user
    def typed(user: User, ctx: Context, order: UUID) -> None:
        got.append((user, ctx.attempt, order))

    with pytest.raises(DeclarationError, match=r"parameter user.*signature="):
        jobs.job(typed)
    with pytest.raises(ArgumentError, match=r"'order' is missing.*signature="):
        jobs.job(with_user(function("user, order", []))).enqueue(7)
    with pytest.raises(DeclarationError, match="`signature` doesn't fit the function"):
        jobs.job(function("a", []), name="other", signature=arguments)
    job = jobs.job(typed, signature=arguments)
    job.enqueue(ID)
    case.drain()
    assert got == [("ann", 1, ID)]
    assert list(inspect.signature(job).parameters) == ["ctx", "order"]


def test_a_wrapper_gets_the_keywords_that_it_names(case: TestApp, jobs: JobGroup) -> None:
    # contract: J3
    got: list[Any] = []
    inner = function("order: UUID, copies=1", got)

    @functools.wraps(inner)
    def own_keyword(*args: Any, tenant: str = "public", **kwargs: Any) -> None:
        got.append(tenant)
        inner(*args, **kwargs)

    @functools.wraps(inner)
    def shared_keyword(*args: Any, copies: int = 1) -> None:
        inner(*args, copies=copies)

    @functools.wraps(inner)
    def only_keywords(**kwargs: Any) -> None:
        inner(**kwargs)

    jobs.job(own_keyword, name="own").enqueue(ID, 2, tenant="acme")
    case.drain()
    jobs.job(shared_keyword, name="shared").enqueue(ID, copies=2)
    jobs.job(only_keywords, name="only").enqueue(order=ID, copies=2)
    case.drain()
    assert got == ["acme", *[{"order": ID, "copies": 2}] * 3]


def test_a_union_loses_no_item_of_an_iterator(case: TestApp, jobs: JobGroup) -> None:
    # contract: W3
    got: list[Any] = []
    jobs.job(function("ids: Iterable[int] | Iterable[str]", got)).enqueue(iter("abc"))
    case.drain()
    assert got == [{"ids": ["a", "b", "c"]}]


def test_a_pydantic_model_can_have_any_kind_of_alias(case: TestApp, jobs: JobGroup) -> None:
    # contract: W3
    class Aliased(pydantic.BaseModel):
        a: int = pydantic.Field(alias="b")
        b: str = pydantic.Field(validation_alias=pydantic.AliasChoices("x", "y"))
        c: int = pydantic.Field(validation_alias=pydantic.AliasPath("list", 1, "c"))

    @jobs.job(keep_result="1h")
    def echo(value: Aliased) -> Aliased:
        return value

    value = Aliased.model_validate({"b": 1, "y": "two", "list": [0, {"c": 3}]})
    made = echo.enqueue(value)
    case.drain()
    assert echo.result(made.id) == value


INTS = st.integers(-(2**63), 2**63 - 1)
JSON = st.recursive(
    st.none() | st.booleans() | INTS | st.floats(allow_nan=False, allow_infinity=False) | st.text(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(), inner, max_size=3),
    max_leaves=6,
)
TYPED = INTS | st.text() | st.uuids() | st.binary() | st.dates() | st.builds(Cat) | st.dictionaries(INTS, st.uuids())


@pytest.mark.rest
def test_arbitrary_arguments_come_through_the_database(case: TestApp, jobs: JobGroup) -> None:
    # contract: W3
    got: list[dict[str, Any]] = []
    job = jobs.job(function("a, /, *b: int | str | UUID | bytes | date | Cat | dict[int, UUID], **c", got))

    @settings(max_examples=50, deadline=None, database=None)
    @given(JSON, st.lists(TYPED, max_size=4), st.dictionaries(st.text(), JSON, max_size=3))
    def send(a: Any, b: list[Any], c: dict[str, Any]) -> None:
        job.enqueue(a, *b, **c)
        assert case.drain() == 1
        assert repr(got.pop()) == repr({"a": a, "b": tuple(b), "c": c})

    send()


CYCLE: list[Any] = []
CYCLE.append(CYCLE)
REFUSED = [
    ("order: int", "", "parameter 'order' is missing"),
    ("order: int", "'S3CR3T'", "parameter order: needs an int"),
    ("order: int", "1, 2", "takes 1 positional argument, but got 2. Its parameters are order"),
    ("order: int", "1, order=2", "parameter 'order' was passed both"),
    ("order: int", "ordre=1", "no parameter 'ordre' .did you mean '?order"),
    ("order: int, /", "order=1", "parameter 'order' is positional-only"),
    ("ctx: Context, **more", "ctx=1", "parameter 'ctx' is the Context"),
    ("order: int", "1, connection=conn", r"job\.using\(connection=…\)"),
    ("order: int", "1, countdown=5", r"job\.using\(delay=…\)"),
    ("**more", "connection=conn", r"more\['connection'\].*job\.using\(connection=…\)"),
    ("a, when", "1, NOW", "parameter when: .* datetime isn't JSON. Annotate it as datetime"),
    ("ids", "[ID]", r"parameter ids\[0\]: .* Annotate it as list\[UUID\]"),
    ("ids", "{1}", r"parameter ids: .* Annotate it as set\[int\]"),
    ("names", "{1: 'S3CR3T'}", r"parameter names.* Annotate it as dict\[int, str\]"),
    ("where", "Path('S3CR3T')", "parameter where: .* Annotate it as Path"),
    ("body: dict", "{'S3CR3T': [Secret('S3CR3T')]}", "parameter body.* is a secret"),
    ("*more", "pydantic.SecretStr('S3CR3T')", r"parameter more\[0\]: .* is a secret"),
    ("user", "User(id=1)", r"parameter user: User is an ORM-mapped class.*Id\[User\]"),
    ("users: Iterable", "User(id=1)", "parameter users: User is an ORM-mapped class"),
    ("user: int | str", "User(id=1)", "parameter user: User is an ORM-mapped class"),
    ("**scope: Unpack[Scope]", "", "parameter 'shop' is missing"),
    ("size: Literal[Size.SMALL]", "Size.LARGE", "parameter size: the value is none of the declared literals"),
    ("x", "float('nan')", "parameter x: JSON can't store NaN"),
    ("x", "CYCLE", "parameter x.* contains itself"),
    ("a, text", "1, 'x' * 2**20", "parameter text: .*job.payload_max"),
    ("x: int | str", "1.5", r"parameter x: needs int \| str"),
    ("x: Sequence[str]", "'S3CR3T'", "parameter x: needs a list"),
    ("x: set", "{(1, 2)}", "parameter x: .* isn't hashable"),
    ("to: pydantic.EmailStr", "'S3CR3T'", "parameter to: isn't a valid EmailStr"),
    ("n: pydantic.PositiveInt", "0", r"parameter n: violates a constraint \(greater_than\)"),
    ("ended: BatchEnded", "", "parameter 'ended' is missing"),
]


def test_bad_arguments_name_the_parameter_and_leave_the_transaction_usable(
    app: App, jobs: JobGroup, ping: Any, engine: sa.Engine
) -> None:
    # contract: E1 W2
    with engine.begin() as conn:
        for n, (parameters, arguments, message) in enumerate(REFUSED):
            enqueue = jobs.job(name=f"j{n}")(function(parameters, [])).using(conn).enqueue
            with pytest.raises((EncodeError, ArgumentError), match=f"[Jj]ob 'j{n}': .*{message}") as caught:
                eval(f"f({arguments})", {**globals(), "f": enqueue, "conn": conn})
            assert "S3CR3T" not in str(caught.value)
        ping.using(conn).enqueue()
    assert [row.job for row in rows(engine)] == [ping.name]


def test_a_returned_value_is_ignored_unless_it_is_kept(case: TestApp, jobs: JobGroup) -> None:
    # contract: J3 R6 P1
    def mail(value):
        return value

    async def amail(value) -> object:
        return value

    declared = [jobs.job(mail), jobs.job(amail), jobs.job(mail, name="transactional", transactional=True)]
    ids = [job.enqueue(value).id for job in declared for value in (True, False)]
    kept = jobs.job(mail, name="kept", keep_result="1h")
    ids.append(kept.enqueue({"a": 1}).id)
    case.drain()
    assert {(case.jobs.get(id).state, case.jobs.get(id).attempt) for id in ids} == {(State.SUCCEEDED, 1)}
    assert kept.result(ids[-1]) == {"a": 1}


def test_returning_an_unawaited_coroutine_or_a_generator_fails_the_attempt(case: TestApp, jobs: JobGroup) -> None:
    # contract: R6
    @jobs.job
    def mistaken(lazy):
        return (n for n in range(3)) if lazy else Retry

    mistaken.enqueue_many([True, False])
    case.drain()
    assert len(case.failures) == 2


def test_options_are_separate_from_arguments(app: App, jobs: JobGroup, engine: sa.Engine) -> None:
    # contract: E1 E6 F1
    @jobs.job(name="send", lock="{key}:{region}")
    def send(key: list[int], region: str = "eu") -> None: ...

    urgent = app.declared_jobs["send"].using(priority=1)
    urgent.using(key=7, timeout="2m").enqueue(key=(1,))
    urgent.enqueue_many([[2], send.using(timeout=1, priority=2).prepare([3], "us"), send.prepare([4])])
    assert [
        (json.loads(row.payload), row.key, row.priority, row.timeout_ms, row.lock_name) for row in rows(engine)
    ] == [
        ({"key": [1]}, "7", 1, 120_000, "[1]:eu"),
        ({"key": [2]}, None, 1, 30_000, "[2]:eu"),
        ({"key": [3], "region": "us"}, None, 2, 1_000, "[3]:us"),
        ({"key": [4]}, None, 1, 30_000, "[4]:eu"),
    ]
    with pytest.raises(ArgumentError, match="timeout is"):
        send.using(timeout="2h")
    with pytest.raises(ArgumentError, match="declared_jobs"):
        app.enqueue("send", [1])


def test_calls_of_several_jobs_are_written_together(app: App, jobs: JobGroup, ping: Any, engine: sa.Engine) -> None:
    # contract: E1 E2
    send = jobs.job(name="send")(function("items", []))
    items = [1]
    calls = [send.using(key="k").prepare(items), ping.prepare(), send.using(key="k").prepare([2])]
    items.append(2)
    with engine.connect() as conn, engine.connect() as other:
        app.enqueue_many(calls, connection=conn)
        app.enqueue_many([*calls, ping.using(conn).prepare()])
        for wrong, error in [
            (ping.using(other).prepare(), ArgumentError),
            (ping.using(detached=True).prepare(), ArgumentError),
            (ping, ArgumentError),
            (jobs.declare("far", database="other").prepare(), WrongDatabase),
        ]:
            with pytest.raises(error):
                app.enqueue_many([*calls, wrong], connection=conn)
        conn.rollback()
    assert rows(engine) == []
    first, second, third = app.enqueue_many(iter(calls))
    assert (third.id, third.created) == (first.id, False)
    assert {row.id: row.payload for row in rows(engine)} == {first.id: '{"items":[1]}', second.id: "{}"}


@pytest.mark.databases("postgresql", "mariadb", "mysql", reason="SQLite has one writer")
def test_a_busy_key_rolls_back_the_whole_bulk_enqueue(
    app_factory: Any, database_url: str, jobs: JobGroup, engine: sa.Engine
) -> None:
    # contract: E1 E4
    a, b = jobs.declare("a"), jobs.declare("b").using(key="k")
    app = app_factory(jobs, settings={"database": {"default": {"url": database_url}}, "job": {"lock_wait_ms": 50}})
    with engine.connect() as holder, engine.begin() as conn:
        b.using(holder).enqueue()
        for connection in (conn, None):
            with pytest.raises(DatabaseBusy):
                app.enqueue_many([a.prepare(), b.prepare()], connection=connection)
    assert rows(engine) == []


def test_callbacks_and_schedules_get_arguments_hooks_and_events(
    app: App, jobs: JobGroup, ping: Any, engine: sa.Engine
) -> None:
    # contract: E9 T1
    tenant, got, events = ContextVar("tenant", default="system"), [], []
    app.before_enqueue(lambda _job, headers: headers.update(tenant=tenant.get()))
    app.on("enqueued")(lambda event: events.append(event.job))

    @jobs.job(name="finish", lock="{order}:{succeeded}")
    def finish(ctx: Context, ended: BatchEnded, order: int) -> None:
        got.append((order, ended.succeeded, ctx.headers["tenant"]))

    @jobs.job(name="report", schedule="* * * * *")
    def report(ctx: Context, size: int = 500) -> None:
        got.append((size, None, ctx.headers["tenant"]))

    with TestApp(app, engine=engine) as t:
        token = tenant.set("acme")
        with app.batch(then=finish.using(priority=3).prepare(7)) as batch:
            ping.using(batch=batch).enqueue()
        with app.batch(then=report.prepare(size=8)):
            pass
        app.schedules.run("report")
        tenant.reset(token)
        t.advance(60)
        t.drain()
        assert [(row.priority, row.lock_name) for row in rows(engine) if row.job == "finish"] == [(3, "7:1")]
        t.assert_enqueued(report, where={"size": 500}, count=2)
    assert sorted(got) == [(7, 1, "acme"), (8, None, "acme"), (500, None, "acme"), (500, None, "system")]
    assert sorted(events) == ["finish", "ping", "report", "report", "report"]
    with pytest.raises(ArgumentError, match="parameter 'order' is missing"):
        app.batch(then=finish)
    with pytest.raises(ArgumentError, match="can't have a key"):
        app.batch(then=report.using(key="k"))
    with pytest.raises(ArgumentError):
        app.batch(then=report.using(debounce=5))


def test_a_datetime_keeps_its_offset_in_the_payload_and_in_a_lock(engine: sa.Engine) -> None:
    # contract: W1
    app = App(engine, max_attempts=1, timeout=30)
    got: list[tuple[str, str | None]] = []

    @app.job(name="book", lock="slot:{at}")
    def book(at: datetime) -> None:
        got.append((at.isoformat(), getattr(at.tzinfo, "key", None)))

    with TestApp(app, engine=engine) as t:
        book.enqueue(datetime(2027, 3, 27, 9, tzinfo=ZoneInfo("Europe/Berlin")))
        [row] = rows(engine)
        assert json.loads(row.payload) == {"at": "2027-03-27T09:00:00+01:00"}
        assert row.lock_name == "slot:2027-03-27T09:00:00+01:00"
        t.drain()
    assert got == [("2027-03-27T09:00:00+01:00", None)]
