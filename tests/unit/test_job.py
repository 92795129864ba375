from __future__ import annotations  # many users' modules still have string annotations

import asyncio
import copy
import functools
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from types import ModuleType
from typing import Annotated, Any, Never, NoReturn, Optional, TypedDict
from unittest import mock

import pytest

from rowlock import (
    Ack,
    App,
    Backoff,
    Context,
    Dead,
    Drop,
    Enqueued,
    Id,
    Job,
    JobGroup,
    Outcome,
    Retry,
    RowlockError,
    Secret,
    State,
)
from rowlock.errors import (
    ArgumentError,
    CorruptPayload,
    DeclarationError,
    DirectCall,
    EncodeError,
    NotIncluded,
)
from rowlock.model.jobs.enqueue_options import EnqueueRequest
from rowlock.model.settings.settings import Settings
from support.signatures import taking


@dataclass(frozen=True)
class Publish:
    article: int
    channel: str = "web"


@dataclass(frozen=True)
class OldPublish:
    article: int


class Note(TypedDict):
    text: str


POLICY: dict[str, Any] = {"max_attempts": 5, "timeout": 30}


class Host:
    """A fake app that only records what it is asked to write."""

    settings = Settings.load({"job": {"payload_max": 1000}})

    def __init__(self) -> None:
        self.jobs: list[Job[Any, Any]] = []
        self.written: list[EnqueueRequest] = []
        self.calls = 0

    def _adopt(self, jobs: Sequence[Job[Any, Any]]) -> None:
        self.jobs += jobs

    def enqueue_many(self, calls: Any, connection: Any = None) -> list[Enqueued]:
        self.calls += 1
        self.written += [call._request for call in calls]
        return [Enqueued(number, True, State.PENDING) for number, _ in enumerate(calls, 1)]

    async def aenqueue_many(self, calls: Any, connection: Any = None) -> list[Enqueued]:
        return self.enqueue_many(calls)


@pytest.fixture
def host(jobs: JobGroup) -> Host:
    host = Host()
    jobs._include_in(host)
    return host


@pytest.fixture
def publish(jobs: JobGroup, host: Host) -> Job[Publish, Any]:
    @jobs.job(**POLICY, name="news.publish", priority=7, queue="news")
    def publish(input: Publish) -> None: ...

    return publish


def declared(text: str, **options: Any) -> Job[Any, Any]:
    """Execute `text` as a module, and declare its function `handler` as a job."""
    names = {"__name__": "newsroom.job", "Publish": Publish, "OldPublish": OldPublish, "Note": Note, "Context": Context}
    names |= {"Any": Any, "Retry": Retry, "Dead": Dead, "functools": functools}
    exec(text, names)
    return JobGroup().job(**{**POLICY, **options})(names["handler"])


# --- options (J1, J4) ----------------------------------------------------------------------------------------


def test_defaults_are_those_of_the_contract(jobs: JobGroup) -> None:
    # contract: J1
    @jobs.job(max_attempts=5, timeout=30)
    def job(input: Publish) -> None: ...

    assert (job.database, job.queue, job.priority) == ("default", "default", 100)
    assert (job.max_attempts, job.timeout) == (5, timedelta(seconds=30))
    assert (job.backoff, job.lease, job.overrun, job.aliases) == (None, None, None, ())
    assert job.dedupe_for == timedelta(0)


def test_every_option_is_kept(jobs: JobGroup) -> None:
    # contract: J1 J4
    backoff = Backoff(base=1, cap=2)

    @jobs.job(
        max_attempts=100,
        timeout=timedelta(hours=1),
        name="a",
        aliases=["b", "c"],
        database="other",
        queue="q",
        priority=0,
        backoff=backoff,
        lease=7200,
        overrun=0.001,
        dedupe_for=timedelta(days=3_650),
    )
    def job() -> None: ...

    assert (job._definition.names, job.database, job.queue, job.priority) == (("a", "b", "c"), "other", "q", 0)
    assert (job.backoff, job.lease, job.overrun) == (backoff, timedelta(hours=2), timedelta(milliseconds=1))
    assert job.dedupe_for == timedelta(days=3_650)


@pytest.mark.parametrize("missing", ["max_attempts", "timeout"])
def test_required_options_have_no_default(missing: str) -> None:
    # contract: J1 J5
    options = {option: value for option, value in POLICY.items() if option != missing}
    with pytest.raises(DeclarationError, match=rf"job '.*test_job\..*refused' .*{missing} is required"):

        @App().job(**options)
        def refused() -> None: ...


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"max_attempts": 0}, r"max_attempts is 0, .* from 1 to 100"),
        ({"max_attempts": 101}, r"max_attempts is 101, .* from 1 to 100"),
        ({"timeout": 0}, "timeout is 0 s, which is out of bounds"),
        ({"timeout": 0.0005}, r"timeout is 0\.0005 s, which is out of bounds"),
        ({"timeout": 86_400.001}, "timeout is .*1 ms to 1 d"),
        ({"timeout": float("nan")}, "timeout is nan"),
        ({"priority": -1}, "priority is -1, .* from 0 to 32,767"),
        ({"priority": 32_768}, "priority is 32768"),
        ({"queue": ""}, "queue is '', which is blank"),
        ({"queue": "q" * 129}, "queue has 129 bytes"),
        ({"queue": "é" * 65}, "queue has 130 bytes"),
        ({"queue": "a\0"}, "queue is .* NUL"),
        ({"queue": "\ud800"}, "queue is .* lone surrogate"),
        ({"lease": 0.099}, r"lease is 0\.099 s, which is out of bounds. Use a duration of 100 ms to 2 d"),
        ({"lease": 172_801}, "lease is 172801"),
        ({"overrun": 0}, "overrun is 0 s, which is out of bounds"),
        ({"overrun": timedelta(days=3)}, "overrun is 3 d"),
        ({"dedupe_for": -0.001}, "dedupe_for is .*out of bounds"),
        ({"dedupe_for": timedelta(days=3_650, milliseconds=1)}, "dedupe_for is .*out of bounds"),
        ({"dedupe_for": float("inf")}, "dedupe_for is inf"),
        ({"name": " \t\u2003"}, "name is .* blank"),
        ({"name": "n" * 1025}, "name has 1,025 bytes"),
        ({"name": "a\0b"}, "name is .* NUL"),
        ({"aliases": ("b", "b")}, "alias 'b' repeats"),
        ({"name": "a", "aliases": ("a",)}, "alias 'a' repeats"),
        ({"aliases": ("",)}, "an alias is '', which is blank"),
        ({"database": ""}, "database is ''"),
        ({"executor": "fiber"}, "executor must be .* not 'fiber'"),
    ],
)
def test_a_value_out_of_bounds_is_refused(options: dict[str, Any], words: str) -> None:
    # contract: J1 J4 J5 M2
    with pytest.raises(DeclarationError, match=words):

        @JobGroup().job(**{**POLICY, **options})
        def refused() -> None: ...


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"max_attempts": True}, "max_attempts is True, not an int"),
        ({"max_attempts": "5"}, "max_attempts is '5', not an int"),
        ({"max_attempts": 5.0}, "max_attempts is 5.0, not an int"),
        ({"timeout": True}, "timeout is of type .*, not a timedelta, seconds or a string"),
        ({"timeout": b"30"}, "timeout is of type .*, not a timedelta, seconds or a string"),
        ({"timeout": None}, "timeout is of type .*, not a timedelta"),
        ({"priority": None}, "priority is None"),
        ({"queue": None}, "queue is None"),
        ({"queue": b"q"}, "queue is an object of type bytes"),
        ({"name": 5}, "name is 5, not a str"),
        ({"aliases": "old"}, "`aliases` is 'old'"),
        ({"aliases": (5,)}, "an alias is 5"),
        ({"backoff": [5]}, "backoff is of type list"),
        ({"dedupe": 5}, "there is no option dedupe .did you mean dedupe_for"),
        ({"qeue": "q"}, "did you mean queue"),
        ({"retries": 3}, "did you mean max_attempts"),
        ({"accepts": OldPublish}, "`accepts` is the class OldPublish"),
        ({"accepts": (OldPublish,)}, "`accepts` has the class OldPublish in it"),
        ({"accepts": [(OldPublish, print)]}, "`accepts` has an object of type tuple in it"),
    ],
)
def test_a_wrong_type_is_refused(options: dict[str, Any], words: str) -> None:
    # contract: J1 J5 Z1
    with pytest.raises(DeclarationError, match=words):

        @JobGroup().job(**{**POLICY, **options})
        def refused() -> None: ...


def blocks() -> None: ...


async def awaits() -> None: ...


def test_the_process_executor_needs_a_sync_function(jobs: JobGroup) -> None:  # contract: R3
    def local() -> None: ...

    assert jobs.job(**POLICY, executor="process")(blocks).executor == "process"
    for handler, more, why in (
        (awaits, {}, "An async one is cancelled"),
        (blocks, {"transactional": True}, "can't be combined with transactional=True"),
        (local, {}, "top level of its module"),
    ):
        with pytest.raises(DeclarationError, match=why):
            JobGroup().job(**POLICY, **more, executor="process")(handler)
    with pytest.raises(DeclarationError, match="set the option there"):
        JobGroup().declare("elsewhere", **POLICY, executor="process")


@pytest.mark.parametrize(
    ("returns", "keep", "words"),
    [
        (None, "1h", "says that it returns no value"),
        (Dead | None, "1h", "says that it returns no value"),
        (Secret, "1h", "is a secret"),
        (int, "soon", "keep_result is 'soon', which isn't a duration"),
        (int, "0s", "keep_result is '0s', which is out of bounds"),
        (int, 0.5, "keep_result is .* out of bounds"),
        (int, "11y", "keep_result is .* out of bounds"),
        (int, ["1h"], "keep_result is of type list"),
    ],
)
def test_a_result_that_cannot_be_kept_is_refused_at_the_declaration(returns: Any, keep: Any, words: str) -> None:
    # contract: P1 J3 J5
    def handler() -> None: ...

    handler.__annotations__["return"] = returns
    with pytest.raises(DeclarationError, match=words):
        JobGroup().job(**POLICY, keep_result=keep)(handler)
    with pytest.raises(DeclarationError, match="is in another program"):
        JobGroup().declare("elsewhere", **POLICY, keep_result="1h")  # type: ignore[call-overload]


def test_unsupported_options_are_accepted_when_empty(jobs: JobGroup) -> None:
    # contract: J1
    @jobs.job(**POLICY, schedule=None, executor="thread", overlap=None)
    def job() -> None: ...

    assert jobs.jobs == [job]


def test_a_message_names_job_location_parameter_value_and_rule() -> None:
    # contract: J5
    with pytest.raises(DeclarationError) as caught:

        @JobGroup().job(name="news.publish", max_attempts=0, timeout=1)
        def refused() -> None: ...

    message = str(caught.value)
    for word in (
        "'news.publish'",
        "test_job.py:",
        "max_attempts",
        "is 0",
        "from 1 to 100",
        "Use a number from",
    ):
        assert word in message


def test_the_default_name_is_module_and_qualified_name() -> None:
    # contract: J4
    assert declared("def handler() -> None: ...").name == "newsroom.job.handler"


@pytest.mark.parametrize(
    ("module", "name"),
    [
        ({"__file__": "/srv/app/main.py"}, "main.handler"),
        ({"__spec__": type("Spec", (), {"name": "newsroom.main"})(), "__file__": "/srv/x.py"}, "newsroom.main.handler"),
        ({}, "__main__.handler"),
    ],
)
def test_jobs_in_main_get_their_importable_name(module: dict[str, Any], name: str) -> None:
    # contract: J4
    names: dict[str, Any] = {"__name__": "__main__", **module}
    exec("def handler() -> None: ...", names)
    assert JobGroup().job(**POLICY)(names["handler"]).name == name


# --- signatures (J3) -----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "arguments"),
    [
        ("def handler() -> None: ...", ()),
        ("def handler(ctx: Context) -> None: ...", ("ctx",)),
        ("def handler(input: Publish) -> None: ...", ("input",)),
        ("def handler(anything: Publish, context: Context) -> None: ...", ("input", "ctx")),
        ("def handler(ctx: Context, input: Publish) -> None: ...", ("ctx", "input")),
        ("def handler(input: Publish, ctx: Context, /) -> None: ...", ("input", "ctx")),
        ("def handler(ctx: 'Context', input: 'Publish') -> 'None': ...", ("ctx", "input")),
        (
            "from __future__ import annotations\ndef handler(ctx: Context, input: Publish) -> None: ...",
            ("ctx", "input"),
        ),
        ("def handler(input: Note): ...", ("input",)),
    ],
)
@pytest.mark.parametrize("kind", ["", "async "])
def test_a_handler_takes_nothing_an_input_a_context_or_both(kind: str, text: str, arguments: tuple[str, ...]) -> None:
    # contract: J3
    job = declared(text.replace("def handler", f"{kind}def handler"))
    assert (
        job._definition.parameters.call(
            lambda *args: args, dict.fromkeys(job._definition.parameters.names, "input"), "ctx"
        )
        == arguments
    )
    assert (job._definition.parameters.context is not None) == ("ctx" in arguments)
    assert job._definition.is_async == bool(kind)


def test_the_input_may_be_a_single_value(jobs: JobGroup, host: Host) -> None:
    # contract: J3 W1 W4
    class Invoice:
        id: int

    class Customer:
        id: int

    @jobs.job(**POLICY)
    def send_invoice(order: int) -> None: ...

    @jobs.job(**POLICY)
    def by_id(ctx: Context, order: Id[Invoice]) -> None: ...

    @jobs.job(**POLICY)
    def by_customer(order: Id[Customer]) -> None: ...

    @jobs.job(**POLICY)
    def many(pairs: list[tuple[str, Decimal]] | None) -> None: ...

    send_invoice.enqueue(7)
    many.enqueue([("a", Decimal("1.50"))])
    many.enqueue(None)
    assert [request.payload for request in host.written] == [
        '{"order":7}',
        '{"pairs":[["a","1.50"]]}',
        '{"pairs":null}',
    ]
    assert send_invoice._definition.decode(send_invoice._definition.fingerprints[0], b'{"order":7}') == {"order": 7}
    assert (
        jobs.declare("remote", signature=send_invoice.handler, **POLICY)._definition.fingerprints
        == send_invoice._definition.fingerprints
    )
    assert len({job._definition.fingerprints for job in (send_invoice, by_id, by_customer)}) == 3, (
        "ids of two models are two types"
    )
    with pytest.raises(EncodeError, match="parameter order: needs an int, not a value of type str"):
        send_invoice.enqueue("7")  # type: ignore[arg-type]
    with pytest.raises(ArgumentError, match="parameter 'order' is missing"):
        send_invoice.enqueue()  # type: ignore[misc]
    with pytest.raises(EncodeError, match="doesn't fit in 64 bits"):
        send_invoice.enqueue(2**63)


def test_a_tuple_among_many_is_the_first_argument(jobs: JobGroup, host: Host) -> None:
    # contract: J3 E1
    @jobs.job(**POLICY)
    def move(to: tuple[int, int]) -> None: ...

    move.enqueue_many([(3, 4), move.using(key="k").prepare((5, 6))])
    assert [(each.payload, each.key) for each in host.written] == [('{"to":[3,4]}', None), ('{"to":[5,6]}', "k")]


def test_an_earlier_input_may_become_a_single_value(jobs: JobGroup) -> None:
    # contract: J10 J3
    upgrades = [taking(OldPublish, lambda old: old.article), taking(str, lambda old: old)]
    job = jobs.declare("news.publish", signature=taking(int), **POLICY, accepts=upgrades)
    assert job._definition.decode(job._definition.fingerprints[1], b'{"input":{"article":1}}') == {"input": 1}
    with pytest.raises(TypeError, match=r"must return .* first argument: .* needs an int, not a value of type s"):
        job._definition.decode(job._definition.fingerprints[2], b'{"input":"1"}')


def test_types_may_be_local_to_a_function(jobs: JobGroup) -> None:
    # contract: J3
    @dataclass
    class Inner:
        value: int

    @dataclass
    class Local:
        inner: Inner

    @jobs.job(**POLICY)
    def job(input: Local, ctx: Context) -> Retry | None: ...

    assert job._definition.parameters.template_fields == ("input", "inner")


def test_types_may_come_from_the_handlers_closure() -> None:
    # contract: J3
    def make() -> Any:
        @dataclass
        class Local:
            value: int

        def handler(input: Local) -> None:
            Local(1)

        return handler

    assert JobGroup().job(**POLICY)(make())._definition.parameters.names


@pytest.mark.parametrize(
    "annotation",
    [
        None,
        Ack,
        Retry,
        Outcome,
        Retry | None,
        Retry | Dead | Drop | None,
        Optional[Dead],  # noqa: UP045 - users still write it
        NoReturn,
        Never,
        Annotated[Retry | None, "why"],
        "Retry | None",
    ],
)
def test_a_handler_may_return_none_or_outcomes(annotation: Any) -> None:
    # contract: J3 R6
    def handler() -> None: ...

    handler.__annotations__["return"] = annotation
    assert JobGroup().job(**POLICY)(handler)


@pytest.mark.parametrize("annotation", [int, str | None, Retry | int, object, Any, list[Retry], dict, "Unknown"])
def test_any_other_return_annotation_is_accepted(annotation: Any) -> None:
    # contract: J3
    def handler() -> None: ...

    handler.__annotations__["return"] = annotation
    assert JobGroup().job(**POLICY)(handler)._definition.kept_result is None


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("def handler(a: Context, b: Context) -> None: ...", "parameter b: a job takes at most one Context"),
        ("def handler(a: None) -> None: ...", "parameter a: None alone"),
        ("def handler(a: 'Nowhere') -> None: ...", "'a' uses 'Nowhere', which isn't defined"),
        ("def handler(a: '1 +') -> None: ...", "the annotation of parameter 'a' can't be read"),
        ("def handler() -> None: yield", "a generator can't be a handler"),
        ("async def handler() -> None: yield", "a generator can't be a handler"),
        ("handler = lambda: None", "a lambda can't be a handler"),
        ("def f(a) -> None: ...\nhandler = functools.partial(f, 1)", "a functools.partial can't be a handler"),
        ("class handler: ...", "the class handler can't be a handler"),
        ("class C:\n  def __call__(self) -> None: ...\nhandler = C()", "an object of type C can't be a handler"),
        ("class C:\n  def m(self) -> None: ...\nhandler = C().m", "a method can't be a handler"),
        ("class C:\n  @classmethod\n  def m(cls) -> None: ...\nhandler = C.m", "a method can't be a handler"),
        ("class C:\n  @staticmethod\n  def m() -> None: ...\nhandler = C.m", "the method C.m can't be a handler"),
        ("class C:\n  def m(self: Publish) -> None: ...\nhandler = C.m", "the method C.m can't be a handler"),
        ("handler = print", "can't be a handler"),
        ("handler = None", "None can't be a handler"),
    ],
)
def test_other_handlers_are_refused(text: str, words: str) -> None:
    # contract: J3 J5
    with pytest.raises(DeclarationError, match=words) as caught:
        declared(text, name="news.refused")
    assert "'news.refused'" in str(caught.value)


LATE_TYPES = """
from __future__ import annotations

@dataclass
class Parcel:
    order: Order

@app.job(name="plain", lock="{number}")
def plain(order: Order): ...

@app.job(name="nested")
def nested(parcel: Parcel): ...

@app.job(name="cycle", keep_result=60)
def cycle(number: int) -> models.Number: ...
"""


def test_annotations_may_name_types_that_the_import_defines_later(monkeypatch: pytest.MonkeyPatch) -> None:
    # contract: J3
    module, models = ModuleType("late_types"), ModuleType("models")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    app = App("sqlite:///unused.db", max_attempts=1, timeout=1)
    vars(module).update(app=app, models=models, dataclass=dataclass)
    exec(LATE_TYPES, vars(module))
    for use in (app._check_start, app.check, lambda: module.plain.enqueue(None)):
        with pytest.raises(DeclarationError, match="uses 'Order', which isn't defined"):
            use()
    exec("@dataclass\nclass Order:\n    number: int\nmodels.Number = int", vars(module))
    app._check_start()
    assert module.plain.prepare(module.Order(7))._request.lock == "7"
    assert module.nested.prepare(module.Parcel(module.Order(7)))._request.payload == '{"parcel":{"order":{"number":7}}}'
    with pytest.raises(DeclarationError, match="parameter error"):  # other mistakes don't wait
        exec("@app.job\ndef other(error: Exception): ...", vars(module))


def test_a_decorated_handler_is_read_through_its_wrapper(jobs: JobGroup) -> None:
    # contract: J3
    def traced(function: Any) -> Any:
        @functools.wraps(function)
        def wrapper(*args: Any) -> Any:
            return function(*args)

        return wrapper

    @jobs.job(**POLICY)
    @traced
    def job(ctx: Context, input: Publish) -> None: ...

    assert (
        job._definition.caller(job.handler, 100)({"input": 1}, 2),
        bool(job._definition.parameters.context),
        job._definition.is_async,
    ) == (None, True, False)

    async def later(input: Publish) -> None: ...

    with pytest.raises(DeclarationError, match="sync wrapper around an async function"):
        jobs.job(**POLICY)(traced(later))


# --- the target (J2, J8) -------------------------------------------------------------------------------------


@pytest.mark.foundation("A job is an entry point, and can't be called")
def test_a_job_is_not_a_function(publish: Job[Publish, Any]) -> None:
    # contract: J2 X4
    for arguments in [(), (Publish(1),), (1, 2, 3)]:
        with pytest.raises(DirectCall, match=r"'news.publish' can't be called.*\.enqueue.*\.handler") as caught:
            publish(*arguments)
        assert isinstance(caught.value, TypeError)


@pytest.mark.parametrize("word", ["delay", "send", "apply_async", "defer", "defer_async"])
def test_method_names_of_other_libraries_point_to_enqueue(publish: Any, host: Host, word: str) -> None:
    # contract: J1
    with pytest.raises(DirectCall, match=r"Job 'news.publish' has no \.delay\(…\).* Use \.enqueue\(…\)"):
        getattr(publish, word)(Publish(1), countdown=5)
    assert host.calls == 0


@pytest.mark.parametrize("owner", [JobGroup(), App("sqlite:///unused.db")])
def test_other_ways_to_declare_a_job_lead_to_the_right_one(owner: Any) -> None:
    # contract: J1
    def clean() -> None: ...

    rule = r"Rowlock has no .*, so declare a job with @app\.job"
    for decorate in (owner.task, owner.actor):
        with pytest.raises(DeclarationError, match=rf"function 'clean' \(.*test_job.py:\d+\): {rule}"):
            decorate(clean)
    with pytest.raises(DeclarationError, match=rule):
        owner.task(bind=True)


def test_the_handler_is_the_plain_function(jobs: JobGroup) -> None:
    # contract: J2
    def handler(input: Publish) -> None: ...

    assert jobs.job(**POLICY)(handler).handler is handler


def test_a_job_shows_its_name_and_place_and_is_equal_to_itself_only(publish: Job[Publish, Any]) -> None:
    # contract: J5
    assert repr(publish).startswith("<Job 'news.publish' (test_job.py:")
    assert {publish: 1}[publish] == 1


def test_a_declared_job_has_the_same_limits_and_fingerprint(jobs: JobGroup, publish: Job[Publish, Any]) -> None:
    # contract: J8
    remote = jobs.declare("media.render", signature=publish.handler, **POLICY)
    assert remote._definition.fingerprints == publish._definition.fingerprints
    assert not remote._definition.has_handler
    with pytest.raises(DeclarationError, match=r"'media.render' \(.*test_job.py:\d+\) is declared without a handler"):
        _ = remote.handler
    with pytest.raises(DeclarationError, match=r"job 'media.render' \(.*test_job.py:\d+\): max_attempts is 0"):
        jobs.declare("media.render", signature=taking(Publish), max_attempts=0, timeout=1)
    assert not jobs.declare("media.clock", **POLICY)._definition.parameters.names


# --- groups (J11) --------------------------------------------------------------------------------------------


def test_a_group_gives_its_database() -> None:
    # contract: J11
    jobs = JobGroup(database="reports")
    assert jobs.declare("a", **POLICY).database == "reports"
    assert jobs.declare("b", **POLICY, database="other").database == "other"
    with pytest.raises(DeclarationError, match="database is ''"):
        JobGroup(database="")


def test_a_group_belongs_to_one_application(jobs: JobGroup) -> None:
    # contract: J11
    job = jobs.declare("a", **POLICY)
    first = Host()
    jobs._include_in(first)
    jobs._include_in(first)
    assert first.jobs == [job]
    with pytest.raises(DeclarationError, match="belongs to another application"):
        jobs._include_in(Host())


def test_jobs_declared_after_the_inclusion_join_too(jobs: JobGroup, host: Host) -> None:
    # contract: J11
    assert host.jobs == []
    assert host.jobs == [jobs.declare("late", **POLICY)]


async def _aenqueue(job: Job[Any, Any]) -> None:
    await job.aenqueue(Publish(1))


def test_enqueueing_before_the_inclusion_says_what_is_missing(jobs: JobGroup) -> None:
    # contract: J11 J5
    job = jobs.declare("news.late", signature=taking(Publish), **POLICY)
    for enqueue in (lambda: job.enqueue(Publish(1)), lambda: job.enqueue_many([])):
        with pytest.raises(NotIncluded, match=r"'news.late'.*no application has included.*app.include"):
            enqueue()
    with pytest.raises(NotIncluded):
        _aenqueue(job).send(None)


# --- earlier inputs (J10) ------------------------------------------------------------------------------------


def accepting(upgrade: Any) -> Job[Any, Any]:
    return JobGroup().declare(
        "news.publish", signature=taking(Publish), **POLICY, accepts=[taking(OldPublish, upgrade)]
    )


def test_an_earlier_payload_is_decoded_and_brought_to_the_present_type() -> None:
    # contract: J10
    job = accepting(lambda old: Publish(old.article, "old"))
    present, earlier = job._definition.fingerprints
    assert [job._definition.knows(each, {}) for each in (present, earlier, "0" * 64)] == [True, True, False]
    assert job._definition.decode(earlier, b'{"input":{"article":1}}') == {"input": Publish(1, "old")}
    assert job._definition.decode(present, '{"input":{"article":1,"channel":"new"}}') == {"input": Publish(1, "new")}
    with pytest.raises(CorruptPayload):
        job._definition.decode(earlier, b'{"input":{"article":1,"channel":"web"}}')
    with pytest.raises(LookupError):
        job._definition.decode("0" * 64, b"{}")


def test_a_job_may_once_have_had_no_input() -> None:
    # contract: J10
    def nothing() -> Publish:
        return Publish(0)

    job = JobGroup().declare("news.publish", signature=taking(Publish), **POLICY, accepts=[nothing])
    assert job._definition.decode(job._definition.fingerprints[1], b"{}") == {"input": Publish(0)}


def test_a_failing_upgrade_passes_its_error_on() -> None:
    # contract: J10 R4
    def upgrade(old: OldPublish) -> Publish:
        raise ZeroDivisionError

    job = accepting(upgrade)
    with pytest.raises(ZeroDivisionError):
        job._definition.decode(job._definition.fingerprints[1], b'{"input":{"article":1}}')


def test_an_upgrade_to_a_wrong_type_is_an_error() -> None:
    # contract: J10
    job = accepting(lambda old: old)
    with pytest.raises(TypeError, match=r"must return .* first argument: .* needs a Publish, not .* OldPublish"):
        job._definition.decode(job._definition.fingerprints[1], b'{"input":{"article":1}}')


@dataclass
class SameShape:
    channel: str
    article: int


async def _upgrade_later(old: OldPublish) -> Publish:
    return Publish(old.article)


@pytest.mark.parametrize(
    ("accepts", "words"),
    [
        ([taking(SameShape)], "another signature of the job already accepts the same arguments"),
        (
            [taking(OldPublish), taking(OldPublish)],
            "another signature of the job already accepts the same arguments",
        ),
        ([_upgrade_later], "async function as an upgrade"),
        ([taking(Secret)], "`accepts`: .* is a secret"),
    ],
)
def test_bad_earlier_inputs_are_refused(accepts: Any, words: str) -> None:
    # contract: J10 J5
    with pytest.raises(DeclarationError, match=f"job 'news.publish'.*{words}"):
        JobGroup().declare("news.publish", signature=taking(Publish), **POLICY, accepts=accepts)


# --- what one enqueue asks for (E1, E4, E6) ------------------------------------------------------------------


def test_a_plain_enqueue_takes_the_jobs_own_policy(publish: Job[Publish, Any], host: Host) -> None:
    # contract: E1
    assert publish.enqueue(Publish(1)) == Enqueued(1, True, State.PENDING)
    (request,) = host.written
    assert request == EnqueueRequest(
        payload='{"input":{"article":1,"channel":"web"}}',
        fingerprint=publish._definition.parameters.fingerprint,
        queue="news",
        priority=7,
        max_attempts=5,
        timeout_ms=30_000,
    )


def test_a_patched_option_applies_only_during_the_patch(publish: Job[Publish, Any], host: Host) -> None:
    for job in (publish, publish.using(key="k"), copy.copy(publish)):
        job.enqueue(Publish(1))
        with mock.patch.object(publish, "queue", "patched"):
            job.enqueue(Publish(1))
        job.enqueue(Publish(1))
    assert [request.queue for request in host.written] == ["news", "patched", "news"] * 3


def test_none_leaves_a_shared_option(publish: Job[Publish, Any], host: Host) -> None:
    # contract: E1
    publish.enqueue_many([publish.using(delay=own).prepare(Publish(1)) for own in (2, None, 0)], delay=1)
    assert [request.delay_ms for request in host.written] == [2_000, 1_000, 0]


def test_every_option_reaches_the_record(publish: Job[Publish, Any], host: Host) -> None:
    # contract: E1 E4 E6 S2
    when = datetime(2027, 1, 1, 2, tzinfo=timezone(timedelta(hours=2)))
    publish.using(key="k", run_at=when, priority=0, queue="other", headers={"trace": "é"}).enqueue(Publish(1))
    (request,) = host.written
    assert (request.key, request.priority, request.queue) == ("k", 0, "other")
    assert (request.run_at, request.delay_ms) == (datetime(2027, 1, 1, tzinfo=UTC), None)
    assert request.headers == '{"trace":"é"}'


@pytest.mark.parametrize(
    ("delay", "delay_ms"),
    [
        (0, 0),
        (-1, 0),
        (timedelta(days=-1), 0),
        ("5m", 300_000),
        (1.5, 1500),
        (timedelta(hours=1), 3_600_000),
        (timedelta(microseconds=1), 1),
        (timedelta(days=3650), 315_360_000_000),
    ],
)
def test_a_delay_is_rounded_up_to_milliseconds(
    publish: Job[Publish, Any], host: Host, delay: Any, delay_ms: int
) -> None:
    # contract: E6
    publish.using(delay=delay).enqueue(Publish(1))
    assert host.written[0].delay_ms == delay_ms


@pytest.mark.parametrize(
    "run_at", [datetime.min.replace(tzinfo=UTC), datetime.min.replace(tzinfo=timezone(timedelta(hours=5)))]
)
def test_any_instant_in_the_past_is_fine(publish: Job[Publish, Any], host: Host, run_at: datetime) -> None:
    # contract: E6
    publish.using(run_at=run_at).enqueue(Publish(1))
    assert host.written[0].run_at == datetime(1970, 1, 1, tzinfo=UTC)


@pytest.mark.parametrize("key", ["k", "k" * 1024, "é" * 512, " k ", "ключ", "a\nb"])
def test_keys_up_to_the_bound_are_kept_as_they_are(publish: Job[Publish, Any], host: Host, key: str) -> None:
    # contract: E4
    publish.using(key=key).enqueue(Publish(1))
    assert host.written[0].key == key


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"key": ""}, "key is '', which is blank"),
        ({"key": " \t\n\u2003"}, "key is .* blank"),
        ({"key": "k" * 1025}, "key has 1,025 bytes"),
        ({"key": "é" * 513}, "key has 1,026 bytes"),
        ({"key": "a\0b"}, "key is .* NUL"),
        ({"key": "\ud800"}, "key is .* lone surrogate"),
        ({"delay": timedelta(days=3654)}, "delay is .*out of bounds"),
        ({"delay": float("inf")}, "delay is inf"),
        ({"delay": 1, "run_at": datetime(2027, 1, 1, tzinfo=UTC)}, "not both"),
        ({"run_at": datetime(2027, 1, 1)}, "no time zone"),  # noqa: DTZ001
        ({"run_at": datetime.max.replace(tzinfo=timezone(timedelta(hours=-1)))}, "later than 9999-12-31"),
        ({"priority": -1}, "priority is -1"),
        ({"priority": 32_768}, "priority is 32768"),
        ({"queue": ""}, "queue is ''"),
        ({"queue": "q" * 129}, "queue has 129 bytes"),
        ({"headers": {str(n): "" for n in range(33)}}, "headers has 33 entries"),
        ({"headers": {"a": "b" * 8192}}, "headers has 8,193 bytes"),
        ({"headers": {"a": "\0"}}, "headers has a NUL"),
        ({"headers": {"a": "\udfff"}}, "headers has a lone surrogate"),
        ({"headers": {"": "b"}}, "a header with an empty name"),
    ],
)
def test_options_out_of_bounds_are_refused_before_any_write(
    publish: Job[Publish, Any], host: Host, options: dict[str, Any], words: str
) -> None:
    # contract: E4 E6
    with pytest.raises(ArgumentError, match=f"job 'news.publish': .*{words}"):
        publish.using(**options).enqueue(Publish(1))
    assert host.calls == 0


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"key": 5.5}, "key is 5.5, not a str"),
        ({"key": b"k"}, "key is an object of type bytes"),
        ({"delay": b"1h"}, "delay is of type .*, not a timedelta"),
        ({"delay": True}, "delay is of type .*, not a timedelta"),
        ({"run_at": "tomorrow"}, "run_at is 'tomorrow', not a datetime"),
        ({"run_at": 1_800_000_000}, "run_at is 1800000000"),
        ({"priority": True}, "priority is True"),
        ({"queue": 5}, "queue is 5"),
        ({"headers": "a=b"}, "headers is 'a=b', not a mapping"),
        ({"headers": {"a": 5}}, "headers has 5 in it"),
        ({"headers": {5: "a"}}, "headers has 5 in it"),
        ({"dealy": 5}, "unknown option 'dealy'.*did you mean delay"),
        ({"when": 5}, "unknown option 'when'.*The options are batch, .*delay, .*headers"),
        ({"countdown": 5}, "unknown option 'countdown' .did you mean delay"),
        ({"session": 5}, "unknown option 'session' .did you mean connection"),
    ],
)
def test_options_of_a_wrong_type_are_refused_before_any_write(
    publish: Job[Publish, Any], host: Host, options: dict[str, Any], words: str
) -> None:
    # contract: E1 Z1
    with pytest.raises(ArgumentError, match=words):
        publish.using(**options).enqueue(Publish(1))
    assert host.calls == 0


def test_none_options_count_as_omitted(publish: Job[Publish, Any], host: Host) -> None:
    # contract: E1
    publish.using(key=None, run_at=None, delay=None, priority=None, queue=None, headers=None).enqueue(Publish(1))
    publish.using(headers={}).enqueue(Publish(1))
    publish.enqueue(Publish(1))
    assert host.written[0] == host.written[1] == host.written[2]


def test_a_wrong_input_is_refused_before_any_write(publish: Job[Publish, Any], host: Host) -> None:
    # contract: W2 W3 E1
    for wrong in (OldPublish(1), None, {"article": 1}, Publish("1"), Publish):
        with pytest.raises(EncodeError, match=r"job 'news\.publish': "):
            publish.enqueue(wrong)
    with pytest.raises(EncodeError, match=r"job 'news\.publish': parameter input\.article"):
        publish.enqueue(Publish(2**63))
    with pytest.raises(TypeError, match="parameter 'input' is missing"):
        publish.enqueue()
    assert host.calls == 0


def test_too_many_arguments_are_refused(publish: Any, host: Host) -> None:
    # contract: W2 E1
    with pytest.raises(ArgumentError, match=r"takes 1 positional argument, but got 2. Its parameters are input"):
        publish.enqueue(1, "news")
    with pytest.raises(ArgumentError, match=r"takes 1 positional argument, but got 2. Its parameters are input"):
        asyncio.run(publish.aenqueue(1, "news"))
    assert host.calls == 0


def test_a_payload_is_bounded_in_bytes(publish: Job[Publish, Any], host: Host) -> None:
    # contract: W3
    frame = len('{"input":{"article":1,"channel":""}}')
    publish.enqueue(Publish(1, "x" * (1000 - frame)))
    for channel in ("x" * (1001 - frame), "é" * 500):
        with pytest.raises(EncodeError, match=r"has 1,\d\d\d bytes, more than job.payload_max of 1,000") as caught:
            publish.enqueue(Publish(1, channel))
        assert channel not in str(caught.value)
    assert host.calls == 1


def test_a_job_without_input_takes_none(jobs: JobGroup, host: Host) -> None:
    # contract: E1 J3
    job = jobs.declare("clean", **POLICY)
    job.enqueue()
    job.using(key="once").enqueue()
    assert [(request.payload, request.key) for request in host.written] == [("{}", None), ("{}", "once")]
    with pytest.raises(ArgumentError, match=r"takes 0 positional arguments, but got 1"):
        job.enqueue(Publish(1))


def test_enqueue_many_is_one_ordered_call(publish: Job[Publish, Any], host: Host) -> None:
    # contract: E1
    answers = publish.enqueue_many(
        (Publish(n) if n % 2 else publish.using(key=str(n), delay=n).prepare(Publish(n)) for n in range(4)),
    )
    assert [answer.id for answer in answers] == [1, 2, 3, 4]
    assert host.calls == 1
    assert [request.key for request in host.written] == ["0", None, "2", None]
    assert publish.enqueue_many([]) == []


@pytest.mark.parametrize(
    ("item", "error"),
    [
        (OldPublish(1), EncodeError),
        (None, EncodeError),
    ],
)
def test_one_bad_item_refuses_the_whole_call_and_is_named(
    publish: Job[Publish, Any], host: Host, item: Any, error: type[RowlockError]
) -> None:
    # contract: E1
    with pytest.raises(error, match=r"job 'news\.publish', item 2: "):
        publish.enqueue_many([Publish(1), Publish(2), item, Publish(3)])
    assert host.calls == 0


def test_async_methods_send_the_same_request(publish: Job[Publish, Any], host: Host) -> None:
    # contract: E1
    def finished(coroutine: Any) -> Any:
        with pytest.raises(StopIteration) as ended:
            coroutine.send(None)
        return ended.value.value

    assert finished(publish.using(key="k").aenqueue(Publish(1))) == publish.using(key="k").enqueue(Publish(1))
    assert finished(publish.aenqueue_many([Publish(1)])) == publish.enqueue_many([Publish(1)])
    assert host.written[0::2] == host.written[1::2]
