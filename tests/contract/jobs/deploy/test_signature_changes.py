"""A job's signature changes while jobs wait: stored schemas are compared, through deploys and rollbacks."""

import enum
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pydantic
import pydantic_core
import pytest
import sqlalchemy as sa

from rowlock import App, Context, Enqueued, Id, JobGroup, State
from rowlock.store import schema
from support.waiting import wait_until

NAMES = {
    "Two": enum.StrEnum("Status", "a b"),
    "Three": enum.StrEnum("Status", "a b c"),
    "Context": Context,
    "Id": Id,
    "A": type("A", (), {}),
    "B": type("B", (), {}),
    "Url": pydantic_core.Url,
    "HttpUrl": pydantic.HttpUrl,
}


@pytest.fixture
def make_app(app_factory: Any, database_url: str) -> Callable[..., App]:
    return lambda group, job: app_factory(group, settings={"database": {"default": {"url": database_url}}, "job": job})


class Version:
    """One version of a program, with a job for each signature. `got` has the arguments that each job ran with."""

    def __init__(self, make: Callable[..., App], *signatures: str, unknown_ms: int = 60_000, **options: Any) -> None:
        self.got: dict[int, dict[str, Any]] = {}
        group = JobGroup(max_attempts=1, timeout=30)
        for n, signature in enumerate(signatures):
            names = {**NAMES, "__name__": "shop", "note": lambda ctx, **arguments: self.got.update({ctx.id: arguments})}
            exec(f"def handler(ctx: Context, {signature}): note(**locals())", names)
            group.job(name=f"job{n}", **options)(names["handler"])
        self.jobs = group.jobs
        self.app = make(group, {"poll_ms": 20, "unknown_ms": unknown_ms})

    def wait(self, made: list[Enqueued], state: State = State.SUCCEEDED) -> None:
        wait_until(lambda: all(self.app.jobs.get(each.id).state is state for each in made))


# Old and new parameters, an old call, what the new code gets for it, a new call, and whether the old code can run that.
COMPATIBLE = [
    ("a: int", "a: int, b: str = 'en'", {"a": 1}, {"a": 1, "b": "en"}, {"a": 2, "b": "de"}, False),
    ("", "a=5", {}, {"a": 5}, {"a": 6}, False),
    ("a: Two", "a: Three", {"a": NAMES["Two"].b}, {"a": "b"}, {"a": NAMES["Three"].c}, False),
    ("a: int", "a: int | None", {"a": 1}, {"a": 1}, {"a": None}, False),
    ("a: int", "a: int | str", {"a": 1}, {"a": 1}, {"a": "x"}, False),
    ("a: int", "a: int = 3", {"a": 1}, {"a": 1}, {"a": 2}, True),
    ("a", "a: list[int]", {"a": [1]}, {"a": [1]}, {"a": [2]}, True),
    ("a: int, b: int", "b: int, *, a: int", {"a": 1, "b": 2}, {"a": 1, "b": 2}, {"a": 3, "b": 4}, True),
]


@pytest.mark.rest
def test_a_deploy_and_a_rollback_lose_no_job_and_mix_up_no_argument(make_app: Any) -> None:
    # contract: J10 S7
    before, after, old_calls, upgraded, new_calls, backwards = zip(*COMPATIBLE, strict=True)
    old, new = Version(make_app, *before), Version(make_app, *after)

    def enqueue(version: Version, calls: Any) -> list[Enqueued]:
        return [job.enqueue(**arguments) for job, arguments in zip(version.jobs, calls, strict=True)]

    waiting = enqueue(old, old_calls)  # no old worker has ever run, so the enqueue has stored the schemas
    with new.app.worker_thread():
        new.wait(waiting)
        assert tuple(new.got[each.id] for each in waiting) == upgraded
        with old.app.worker_thread():
            olds, news = enqueue(old, old_calls), enqueue(new, new_calls)
            new.wait(olds + news)
    for made, as_old, as_new in zip(olds + news, old_calls + new_calls, upgraded + new_calls, strict=True):
        assert (old.got.get(made.id), new.got.get(made.id)) in [(as_old, None), (None, as_new)]

    left = enqueue(new, new_calls)
    with old.app.worker_thread():  # the rollback
        old.wait(enqueue(old, old_calls) + [each for each, runs in zip(left, backwards, strict=True) if runs])
    assert tuple(old.app.jobs.get(each.id).attempt == 1 for each in left) == backwards
    with new.app.worker_thread():
        new.wait(left)
    assert tuple((old.got | new.got)[each.id] for each in left) == new_calls


def test_a_damaged_payload_of_an_earlier_signature_is_corrupt(make_app: Any, engine: sa.Engine) -> None:
    # contract: S4
    old, new = Version(make_app, "a: int"), Version(make_app, "a: int, b: int = 0")
    made = {payload: old.jobs[0].enqueue(7) for payload in ("{oops", "[7]")}
    with engine.begin() as connection:
        for payload, each in made.items():
            connection.execute(
                sa.text("UPDATE rowlock_job SET payload = :p WHERE id = :id"), {"p": payload, "id": each.id}
            )
    with new.app.worker_thread():
        new.wait(list(made.values()), State.BLOCKED)
    assert {new.app.jobs.get(each.id).category for each in made.values()} == {"corrupt_payload"}


def test_an_incompatible_job_is_blocked_until_a_version_fits(make_app: Any) -> None:
    # contract: J9 J10 S7
    before = ["a: Id[A]", "a: int", "a: int", "a: int, b=1", "a"]
    old = Version(make_app, *before)
    new = Version(make_app, "a: Id[B]", "b: int = 0", "a: int, b: int", "b=1", "a: str", unknown_ms=0)
    made = [job.enqueue(7) for job in old.jobs]
    with new.app.worker_thread():
        new.wait(made, State.BLOCKED)
    assert ({new.app.jobs.get(each.id).category for each in made}, new.got) == ({"schema_mismatch"}, {})

    fixed = Version(make_app, *(f"{each}, more=0" for each in before))
    assert fixed.app.jobs.replay(runnable=True).count == len(made)
    with fixed.app.worker_thread():
        fixed.wait(made)
    assert [fixed.got[each.id]["a"] for each in made] == [7] * len(made)


# The parameters of the producer and of the worker, a call that fits, what the worker gets, and a call that doesn't fit.
CALLS = [
    ("a, b=1, c=2", "a, c=0", {"a": 1, "c": 3}, {"a": 1, "c": 3}, {"a": 1, "b": 1}),
    ("a, b: Id[A] = 0", "a, b: Id[B] = 5", {"a": 1}, {"a": 1, "b": 5}, {"a": 1, "b": 2}),
    ("a=1", "a", {"a": 2}, {"a": 2}, {}),
    ("a, *rest, **more", "a", {"a": 1}, {"a": 1}, {"a": 1, "b": 2}),
    ("a: int, b: str = ''", "**more: int", {"a": 1}, {"more": {"a": 1}}, {"a": 1, "b": "x"}),
    ("a: int, b: str = ''", "**_kwargs: int", {"a": 1}, {"_kwargs": {"a": 1}}, {"a": 1, "b": "x"}),
    ("a: Id[A] = 0, b: Id[B] = 0", "**more: Id[A]", {"a": 1}, {"more": {"a": 1}}, {"b": 1}),
    ("a: dict = {}, b: bytes = b'', **old", "**new", {"a": {}, "c": 2}, {"new": {"a": {}, "c": 2}}, {"b": b"x"}),
]


def test_a_worker_runs_the_calls_that_fit_and_leaves_the_others(make_app: Any) -> None:
    # contract: J10 S7
    producers, workers, fitting, received, others = zip(*CALLS, strict=True)
    producer, worker = Version(make_app, *producers), Version(make_app, *workers)
    left, made = (
        [job.enqueue(**each) for job, each in zip(producer.jobs, calls, strict=True)] for calls in (others, fitting)
    )
    with worker.app.worker_thread():
        worker.wait(made)
    assert worker.got == {each.id: arguments for each, arguments in zip(made, received, strict=True)}
    assert {(job.state, job.attempt) for job in (worker.app.jobs.get(each.id) for each in left)} == {("pending", 0)}
    assert all(worker.app.jobs.explain(each.id).reason == "no_program" for each in left)
    with producer.app.worker_thread():
        producer.wait(left)


def test_only_the_calls_that_do_not_fit_are_blocked(make_app: Any) -> None:
    # contract: J10 S7
    [job], worker = Version(make_app, "a, *rest, b=1").jobs, Version(make_app, "a, **more", unknown_ms=0)
    good, bad = [job.enqueue(1), job.using(lock="x").enqueue(1, b=2)], [job.enqueue(1, 2)]
    with worker.app.worker_thread():
        worker.wait(good)
        worker.wait(bad, State.BLOCKED)
    assert worker.app.jobs.replay(runnable=True).count == 0
    assert Version(make_app, "a, *rest").app.jobs.replay(runnable=True).count == 1


@pytest.mark.databases("sqlite", reason="the worker decides this, not SQL")
def test_a_strict_program_knows_only_the_calls_of_its_own_signature(app_factory: Any, make_app: Any) -> None:
    # contract: J10
    same, other = Version(make_app, "a: int, b: int = 1", "a: int, b: int = 1").jobs
    made = [same.enqueue(1), other.enqueue(1)]
    strict = Version(lambda group, _: app_factory(group, strict=True), "a: int, b: int = 1", "a: int")
    assert [strict.app.jobs.explain(each.id).facts["known_here"] for each in made] == [True, False]
    with strict.app.worker_thread():
        strict.wait(made[:1])
        strict.wait(made[1:], State.BLOCKED)


def test_a_keyword_finds_its_new_parameter(make_app: Any) -> None:
    # contract: J10
    old, new = Version(make_app, "**more"), Version(make_app, "size: int = 1, **more")
    good, bad = old.jobs[0].enqueue(size=2, other=3), old.jobs[0].enqueue(size="large")
    with new.app.worker_thread():
        new.wait([good])
        new.wait([bad], State.BLOCKED)
    assert new.got == {good.id: {"size": 2, "more": {"other": 3}}}


def test_a_keyword_replaces_no_argument_and_changes_no_type(make_app: Any) -> None:
    # contract: J10
    old = Version(make_app, "a, /, **more", "a, more: dict = {}", "**more: Id[A]", "more: dict = {}", "**more")
    new = Version(make_app, "a, **more", "a, **more", "b: Id[B] = 0, **more: Id[A]", "**more", "a: Two = None, **more")
    by_position, in_dict, other_id, context, untyped = old.jobs
    bad = [
        by_position.enqueue(1, a=2),
        in_dict.enqueue(1, {"a": 2}),
        other_id.enqueue(b=7),
        context.enqueue({"ctx": 1}),
    ]
    good = untyped.enqueue(a="b")
    with new.app.worker_thread():
        new.wait(bad, State.BLOCKED)
        new.wait([good])
    assert new.got == {good.id: {"a": NAMES["Two"].b, "more": {}}}


def test_of_several_signatures_that_fit_the_closest_reads_the_job(make_app: Any) -> None:
    # contract: J10
    def from_cents(amount: int, memo: str = "") -> Any:
        return new.jobs[0].prepare(amount / 100, memo)

    def from_text(amount, memo: str = "") -> Any:
        return new.jobs[0].prepare(float(amount.removesuffix(" EUR")), memo)

    new = Version(make_app, "amount: float, memo: str = ''", accepts=[from_text, from_cents])
    earlier = {"amount: int": 250, "amount: float": 2.5, "amount": "2.50 EUR"}
    made = [Version(make_app, signature).jobs[0].enqueue(amount) for signature, amount in earlier.items()]
    with new.app.worker_thread():
        new.wait(made)
    assert [new.got[each.id]["amount"] for each in made] == [2.5] * 3


def test_a_url_survives_an_upgrade_of_pydantic(make_app: Any) -> None:
    # contract: J10
    made, new = Version(make_app, "a: Url").jobs[0].enqueue("https://example.org/"), Version(make_app, "a: HttpUrl")
    with new.app.worker_thread():
        new.wait([made])
    assert str(new.got[made.id]["a"]) == "https://example.org/"


def test_a_function_in_accepts_converts_every_signature_that_fits_it(make_app: Any) -> None:
    # contract: J10
    def upgrade(first: str, last: str = "?") -> Any:
        return new.jobs[0].prepare(f"{first} {last}", copies=2)

    new = Version(make_app, "name: str, copies: int", accepts=[upgrade])
    made = [
        Version(make_app, "first: str").jobs[0].enqueue("Ada"),
        Version(make_app, "first, last").jobs[0].enqueue("Ada", "King"),
    ]
    with new.app.worker_thread():
        new.wait(made)
    assert [new.got[each.id] for each in made] == [{"name": "Ada ?", "copies": 2}, {"name": "Ada King", "copies": 2}]


@contextmanager
def schema_statements() -> Iterator[list[str]]:
    sent: list[str] = []

    def note(_conn: Any, _cursor: Any, statement: str, *_: Any) -> None:
        if "rowlock_payload_schema" in statement:
            sent.append(statement)

    sa.event.listen(sa.Engine, "before_cursor_execute", note)
    try:
        yield sent
    finally:
        sa.event.remove(sa.Engine, "before_cursor_execute", note)


def stored(engine: sa.Engine) -> list[str]:
    with engine.connect() as conn:
        return list(conn.scalars(sa.select(schema.payload_schema.c.fingerprint)))


def test_the_schema_survives_rollbacks_and_costs_no_statement_per_enqueue(make_app: Any, engine: sa.Engine) -> None:
    # contract: W6
    [job] = Version(make_app, "a").jobs
    with schema_statements() as sent, engine.connect() as conn:
        enqueue = job.using(conn).enqueue
        enqueue(1)
        conn.rollback()
        with conn.begin_nested() as savepoint:
            enqueue(2)
            savepoint.rollback()
        enqueue(3)
        assert sent
        sent.clear()
        enqueue(4)
        assert sent == []
        conn.commit()
        assert stored(engine) == [job._definition.parameters.fingerprint]
        enqueue(5)
        conn.commit()
        sent.clear()
        job.enqueue(6)
        enqueue(7)
        assert sent == []


@pytest.mark.databases("postgresql", "mariadb", "mysql", reason="SQLite has one writer")
def test_first_enqueues_do_not_wait_for_each_other(make_app: Any, engine: sa.Engine) -> None:
    # contract: W6
    [one], [other] = Version(make_app, "a").jobs, Version(make_app, "a").jobs
    with engine.connect() as first, engine.connect() as second:
        one.using(first).enqueue(1)
        assert stored(engine) == [one._definition.parameters.fingerprint]
        assert other.using(second).enqueue(2).created


@pytest.mark.databases("postgresql", "mariadb", "mysql", reason="SQLite writes it in the caller's transaction")
def test_a_schema_that_cannot_be_stored_fails_no_enqueue(make_app: Any, engine: sa.Engine, caplog: Any) -> None:
    # contract: W6
    version = Version(make_app, "a")
    with engine.begin() as conn:
        conn.exec_driver_sql("ALTER TABLE rowlock_payload_schema ADD CONSTRAINT refuses CHECK (definition = '')")
    with engine.begin() as conn:
        made = [version.jobs[0].using(conn).enqueue(n) for n in range(2)]
    version.wait(made, State.PENDING)
    assert caplog.text.count("can't write to rowlock_payload_schema") == 1
