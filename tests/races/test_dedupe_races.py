"""A job that succeeds between an enqueue's check and its insert still counts as a duplicate (E5)."""

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

from rowlock import App, Context, Enqueued, JobGroup, State
from rowlock.store import payload_schemas, schema
from rowlock.store.jobs.insert import Insertion
from support.databases import Database
from support.races import patient
from support.waiting import barrier, in_threads, wait_until

AppFactory = Callable[..., App]
HOUR = timedelta(hours=1)
SERVERS = pytest.mark.databases(
    "postgresql", "mariadb", "mysql", reason="E4: SQLite has one write transaction at a time"
)


@pytest.fixture
def app(app_factory: AppFactory, database: Database) -> App:
    return app_factory(settings=patient(database))


@pytest.fixture
def charge(app: App) -> Any:
    return app.declare("charge", max_attempts=1, timeout=30, dedupe_for=HOUR)


class Passing:
    """Between the deduplication check and the insert, commits a succeeded job for each checked key."""

    def __init__(self, engine: sa.Engine, app: App, charge: Any, patch: pytest.MonkeyPatch, times: int = 1) -> None:
        self.made: dict[str, int] = {}
        self.left = times
        # Otherwise the first enqueue stores the schema, and holds SQLite's write lock before the race begins.
        app.databases["default"].run(
            payload_schemas.save, {charge._definition.parameters.fingerprint: charge._definition.parameters.schema}
        )
        hooks = type(app.databases["default"].dialect.enqueue)
        look = hooks.find_recent

        def look_then_lose(that: Any, conn: Any, db: Any, jobs: Any, keys: Any, window_ms: int) -> Any:
            found = look(that, conn, db, jobs, keys, window_ms)
            if self.left:
                self.left -= 1
                now = app.databases["default"].dialect.from_db(
                    conn.execute(sa.text(f"SELECT {db.dialect.now(db)}"), db.now_params()).scalar_one()
                )
                with engine.begin() as other:
                    for key in keys:
                        other.execute(schema.job.insert().values(**self.row(charge, key, now)))
                        newest = other.execute(sa.select(sa.func.max(schema.job.c.id))).scalar_one()
                        self.made[key] = newest
            return found

        patch.setattr(hooks, "find_recent", look_then_lose)

    @staticmethod
    def row(charge: Any, key: str, now: Any) -> dict[str, Any]:
        return {
            "job": "charge",
            "fingerprint": charge._definition.parameters.fingerprint,
            "payload": "{}",
            "queue": "default",
            "priority": 100,
            "run_at": now,
            "attempt": 1,
            "max_attempts": 1,
            "timeout_ms": 30_000,
            "handed_back": 0,
            "created_at": now,
            "finished_at": now,
            "key": key,
            "state": "succeeded",
        }


def rows(engine: sa.Engine) -> list[tuple[str, str]]:
    with engine.connect() as conn:
        return [tuple(row) for row in conn.execute(sa.select(schema.job.c.key, schema.job.c.state))]


@pytest.mark.parametrize("many", [False, pytest.param(True, marks=pytest.mark.main)], ids=["one", "many"])
def test_a_concurrent_success_deduplicates_in_an_own_transaction(
    app: App, charge: Any, engine: sa.Engine, monkeypatch: pytest.MonkeyPatch, many: bool
) -> None:
    # contract: E5
    passing = Passing(engine, app, charge, monkeypatch)
    if many:
        answers = charge.enqueue_many(
            [charge.using(key="a").prepare(), None, charge.using(key="b").prepare(), charge.using(key="a").prepare()]
        )
        created = answers.pop(1)
        assert created.created
        keys = ["a", "b", "a"]
    else:
        answers, keys = [charge.using(key="a").enqueue()], ["a"]
    assert answers == [Enqueued(passing.made[key], False, State.SUCCEEDED) for key in keys]
    assert [state for key, state in rows(engine) if key] == ["succeeded"] * len(passing.made)


def test_no_worker_can_see_a_late_duplicate_before_it_is_deleted(
    app: App, charge: Any, engine: sa.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: E5
    Passing(engine, app, charge, monkeypatch)
    delete = Insertion._delete
    visible: list[tuple[str, str]] = []

    def look_then_delete(insertion: Insertion, conn: sa.Connection, ids: list[int]) -> None:
        visible.extend(rows(engine) if ids else ())
        delete(insertion, conn, ids)

    monkeypatch.setattr(Insertion, "_delete", look_then_delete)
    assert not charge.using(key="a").enqueue().created
    assert visible == [("a", "succeeded")]


async def test_a_concurrent_success_deduplicates_in_a_coroutine(
    app: App, charge: Any, engine: sa.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: E5
    passing = Passing(engine, app, charge, monkeypatch)
    try:
        assert await charge.using(key="a").aenqueue() == Enqueued(passing.made["a"], False, State.SUCCEEDED)
    finally:
        await app.aclose()
    assert rows(engine) == [("a", "succeeded")]


@pytest.mark.parametrize("level", ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE", "AUTOCOMMIT"])
@pytest.mark.parametrize("many", [False, True], ids=["one", "many"])
def test_a_concurrent_success_deduplicates_in_the_callers_transaction(
    app: App, charge: Any, engine: sa.Engine, monkeypatch: pytest.MonkeyPatch, level: str, many: bool
) -> None:
    # contract: E5, E2
    if engine.name == "sqlite" and level in {"READ COMMITTED", "REPEATABLE READ"}:
        pytest.skip("only postgresql, mariadb: E5: SQLite has no such levels")
    with engine.connect().execution_options(isolation_level=level) as caller:
        if engine.name == "postgresql" or level == "REPEATABLE READ":
            caller.execute(sa.text("SELECT count(*) FROM rowlock_job")).scalar_one()  # takes a snapshot before the race
        passing = Passing(engine, app, charge, monkeypatch)
        if many:
            answers = charge.enqueue_many(
                [charge.using(key="a").prepare(), charge.using(key="b").prepare(), None], connection=caller
            )
            assert answers.pop().created
        else:
            answers = [charge.using(caller, key="a").enqueue()]
        assert answers == [Enqueued(passing.made[key], False, State.SUCCEEDED) for key in ("a", "b")[: len(answers)]]
        # The transaction is still usable, and sees its own jobs.
        mine = charge.using(caller, key="mine").enqueue()
        assert mine.created
        assert charge.using(caller, key="mine").enqueue() == Enqueued(mine.id, False, State.PENDING)
        caller.commit()
    expected = [(key, "succeeded") for key in passing.made] + [("mine", "pending")] + [(None, "pending")] * many
    assert sorted(rows(engine), key=str) == sorted(expected, key=str)


@SERVERS
@pytest.mark.parametrize("level", ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE", "AUTOCOMMIT"])
async def test_a_concurrent_success_deduplicates_in_an_async_transaction(
    app: App, charge: Any, engine: sa.Engine, async_engine: Any, monkeypatch: pytest.MonkeyPatch, level: str
) -> None:
    # contract: E5, E2
    async with async_engine(isolation_level=level) as aengine, aengine.connect() as caller:
        if aengine.name == "postgresql" or level == "REPEATABLE READ":
            await caller.execute(sa.text("SELECT count(*) FROM rowlock_job"))
        passing = Passing(engine, app, charge, monkeypatch)
        assert await charge.using(caller, key="a").aenqueue() == Enqueued(passing.made["a"], False, State.SUCCEEDED)
        assert (await charge.using(caller, key="mine").aenqueue()).created
        await caller.commit()
    await app.aclose()
    assert sorted(rows(engine)) == [("a", "succeeded"), ("mine", "pending")]


@SERVERS
@pytest.mark.parametrize(
    "level", ["READ COMMITTED", pytest.param("REPEATABLE READ", marks=pytest.mark.main), "SERIALIZABLE"]
)
def test_a_snapshot_older_than_its_success_still_finds_it(app: App, charge: Any, engine: sa.Engine, level: str) -> None:
    # contract: E5
    if engine.name != "postgresql" and level == "SERIALIZABLE":
        pytest.skip("only postgresql: E5: elsewhere each read there locks what it reads, and nobody succeeds meanwhile")
    with engine.connect().execution_options(isolation_level=level) as caller:
        caller.execute(sa.text("SELECT count(*) FROM rowlock_job")).scalar_one()
        first = charge.using(key="k").enqueue()
        with engine.begin() as other:
            other.execute(schema.job.update().values(state="succeeded", finished_at=schema.job.c.run_at))
        for _ in range(2):
            answers = [
                charge.using(caller, key="k").enqueue(),
                *charge.enqueue_many([charge.using(key="k").prepare()] * 2, connection=caller),
            ]
            assert answers == [Enqueued(first.id, False, State.SUCCEEDED)] * 3
        caller.commit()
    assert rows(engine) == [("k", "succeeded")]


def test_a_rollback_after_a_duplicate_leaves_no_trace(
    app: App, charge: Any, engine: sa.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: E5, E2
    passing = Passing(engine, app, charge, monkeypatch)
    with Session(engine) as session:
        assert not charge.using(session, key="a").enqueue().created
        session.rollback()
    assert rows(engine) == [("a", "succeeded")]
    assert charge.using(key="a").enqueue().id == passing.made["a"]


def test_concurrent_enqueues_after_a_success_are_all_duplicates(app: App, charge: Any, engine: sa.Engine) -> None:
    # contract: E5
    first = charge.using(key="k").enqueue()
    with engine.begin() as conn:
        conn.execute(schema.job.update().values(state="succeeded", finished_at=schema.job.c.run_at))
    start = barrier(8)

    def enqueue() -> Enqueued:
        start.wait()
        return charge.using(key="k").enqueue()

    assert in_threads(*[enqueue] * 8) == [Enqueued(first.id, False, State.SUCCEEDED)] * 8


def test_two_batches_with_the_same_keys_in_opposite_order(app: App, charge: Any, engine: sa.Engine) -> None:
    # contract: E5, E4
    for number in range(15):
        items: list[Any] = [charge.using(key=f"{number}.{n}").prepare() for n in range(20)]
        start = barrier(2)

        def batch(items: list[Any], start: Any = start) -> list[Enqueued]:
            start.wait()
            return charge.enqueue_many(items)

        one, two = in_threads(lambda items=items: batch(items), lambda items=items: batch(items[::-1]))
        assert [answer.id for answer in one] == [answer.id for answer in two[::-1]]
        assert sum(answer.created for answer in [*one, *two]) == 20
    assert len(rows(engine)) == 300


def test_while_a_worker_finishes_them_each_key_has_one_record(
    app_factory: AppFactory, database: Database, engine: sa.Engine
) -> None:
    # contract: E5
    jobs, ran = JobGroup(), list[int]()

    @jobs.job(max_attempts=3, timeout=30, name="charge", dedupe_for=HOUR)
    def charge(ctx: Context) -> None:
        ran.append(ctx.id)

    app = app_factory(jobs, settings=patient(database, poll_ms=1))
    with app.worker_thread():
        for number in range(15):
            start = barrier(4)

            def own(key: str = f"k{number}", start: Any = start) -> Enqueued:
                start.wait()
                for _ in range(8):
                    answer = charge.using(key=key).enqueue()
                return answer

            def joined(key: str = f"k{number}", start: Any = start) -> Enqueued:
                start.wait()
                for _ in range(4):
                    if engine.name == "sqlite":
                        answer = charge.using(key=key).enqueue()
                        continue
                    with engine.begin() as conn:
                        answer = charge.using(conn, key=key).enqueue()
                return answer

            assert len({answer.id for answer in in_threads(own, own, joined, joined)}) == 1
        wait_until(lambda: {state for _, state in rows(engine)} == {"succeeded"})
    assert sorted(rows(engine)) == sorted((f"k{number}", "succeeded") for number in range(15))
    assert len(ran) == 15
