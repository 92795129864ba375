"""Intervals, arguments, run-time schedules and followed changes, alone and with other features (T10-T13)."""

import json
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

from rowlock import App, Backoff, Context, Cron, Dead, Every, RowlockError
from rowlock.errors import DeclarationError, InvalidState
from rowlock.features.schedules import catch_up, changes, dispatch, heartbeats, inspection, sql
from rowlock.features.schedules.feature import SchedulesFeature
from rowlock.features.schedules.resolver import Resolver
from rowlock.store import schema
from rowlock.store.jobs.known_jobs import announce
from rowlock.store.types.versions import JobVersion
from rowlock.testing import TestApp
from support import schedulers
from support.databases import Database
from support.waiting import wait_until_async

START = datetime(2027, 3, 1, 12, tzinfo=UTC)
SERVERS = ("postgresql", "mariadb", "mysql")
rest = pytest.mark.rest


def new_app(**options: Any) -> App:
    return App("sqlite:////nowhere/at/all.db", max_attempts=1, timeout=30, **options)


def nothing() -> None: ...


class Shop:
    """An application in a test case. `ran` has each run's argument, and its scheduled time in seconds."""

    def __init__(self, engine: sa.Engine) -> None:
        self.engine, self.app = engine, new_app()
        self.case = TestApp(self.app, engine=engine, now=START, allow_failures=True)
        self.ran: list[tuple[str, int]] = []
        self.digest = self.job("digest")
        self.put = self.app.schedules.put

    def job(self, name: str, **options: Any) -> Any:
        @self.app.job(name=name, **options)
        async def digest(ctx: Context, user: str = "all") -> None:
            self.ran.append((user, int((ctx.run_at - START).total_seconds())))

        return digest

    @property
    def db(self) -> Any:
        return self.case._test_databases["default"]

    def after(self, seconds: float) -> list[tuple[str, int]]:
        self.ran.clear()
        self.case.advance(seconds)
        self.case.drain()
        return sorted(self.ran)

    def rows(self) -> list[Any]:
        with self.engine.connect() as conn:
            return list(conn.execute(schema.job.select().order_by(schema.job.c.id)))

    async def step(self, seconds: float, *services: Any) -> list[int]:
        """Move the clock, run these schedulers, and return the scheduled times of the new jobs."""
        before = len(self.rows())
        self.case.advance(seconds)
        for service in services:
            await service.work()
            while await service.work() == 0:
                pass
        return [int((row.run_at - START).total_seconds()) for row in self.rows()[before:]]


@pytest.fixture
def engine(engine: sa.Engine, migrated_database: object) -> sa.Engine:
    """Spare `TestApp` the migration."""
    return engine


@pytest.fixture
def shop(engine: sa.Engine) -> Iterator[Shop]:
    made = Shop(engine)
    with made.case:
        yield made


def test_an_interval_counts_from_the_epoch_and_catches_up_once(shop: Shop) -> None:
    # contract: T11 T6
    shop.case.advance(3)
    shop.put("a", shop.digest.prepare("a"), Every("10s"))
    shop.put("b", shop.digest.prepare("b"), timedelta(seconds=10), catch_up="all")
    assert shop.after(6.999) == []
    assert shop.after(0.001) == [("a", 10), ("b", 10)]
    assert shop.after(35) == [("a", 40), ("b", 20), ("b", 30), ("b", 40)]


def test_a_job_has_several_schedules(shop: Shop) -> None:
    # contract: T11
    job = shop.job("report", schedule=["*/2 * * * MON", "*/3 * * * *", Every(50)])
    shop.app.schedule("eu", job.prepare("eu"), Cron("5 13 * * *", timezone="Europe/Berlin"))
    assert shop.after(360) == [*(("all", at) for at in (120, 180, 240, 350, 360)), ("eu", 300)]


@pytest.mark.databases("sqlite", reason="T11: the served queues don't depend on the database")
def test_workers_serve_the_queue_of_a_declared_schedule(shop: Shop) -> None:
    # contract: T11
    for queue in ("periodic", "reports"):
        shop.app.schedule(queue, shop.digest.using(queue=queue).prepare(queue), Every(10))
    shop.app.queue("reports", workers=2)
    assert shop.after(10) == [("periodic", 10), ("reports", 10)]
    assert shop.app.declared_queues["reports"] == 2


def test_put_and_delete_join_a_bound_transaction(shop: Shop) -> None:
    # contract: T10
    with Session(shop.engine) as session, shop.app.bind(session):
        assert shop.put("kept", shop.digest.prepare("kept"), Every(10))
        session.commit()
        assert shop.app.schedules.delete("kept")
        shop.put("undone", shop.digest, Every(10))
        session.rollback()
    assert shop.after(10) == [("kept", 10)]
    shop.case.advance(10)
    assert [shop.app.schedules.delete("kept"), shop.app.schedules.delete("kept")] == [True, False]
    assert shop.after(10) == []


def test_an_edit_loses_and_repeats_no_run(shop: Shop) -> None:
    # contract: T10
    shop.put("s", shop.digest.prepare("a"), Every(10), catch_up="all")
    shop.case.advance(25)
    assert not shop.put("s", shop.digest.prepare("b"), Every(4), catch_up="all")
    shop.case.advance(5)
    shop.put("s", shop.digest.prepare("c"), Every(10), catch_up="all")
    assert shop.after(10) == [("c", 10), ("c", 20), ("c", 28), ("c", 40)]
    shop.app.schedules.delete("s")
    shop.put("s", shop.digest.prepare("d"), Every(10))
    assert shop.after(0) == []
    shop.case.advance(20)
    shop.put("s", shop.digest.prepare("e"), Every(10))
    shop.put("s", shop.digest.prepare("f"), Every(20))
    assert shop.after(0) == [("f", 60)]


@pytest.mark.databases("sqlite", reason="T10: nothing reaches the database")
def test_bad_input_is_refused_where_it_is_given(shop: Shop) -> None:
    # contract: T10 T11
    job = shop.digest
    shop.app.schedule("taken", job, "@daily")
    for arguments, options, says in [
        ((" ", job, "@daily"), {}, "name"),
        (("taken", job, "@daily"), {}, "is taken|declared in code"),
        (("s", nothing, "@daily"), {}, "Pass a job"),
        (("s", new_app().job(nothing), "@daily"), {}, "another application"),
        (("s", job.using(delay=5), "@daily"), {}, "can't have `delay`"),
        (("s", job, "61 * * * *"), {}, "minute"),
        (("s", job, None), {}, "Every"),
        (("s", job, "@daily"), {"timezone": "UTC"}, "Pass it to Cron"),
        (("s", job, "@daily"), {"expires": 5}, r"job.using\(expires=…\).prepare"),
        (("s", job, "*/10 * * * * *"), {}, "For seconds, use Every"),
    ]:
        for create in (shop.put, shop.app.schedule):
            with pytest.raises(RowlockError, match=says):
                create(*arguments, **options)
    with pytest.raises(DeclarationError, match="same name"):
        shop.job("taken", schedule="@daily")
    with pytest.raises(InvalidState):
        shop.app.schedules.delete("taken")
    with pytest.raises(DeclarationError, match="follow"):
        new_app(schedule_changes="accept")
    assert schedulers.rows(shop.db) == {}


@rest
def test_the_list_has_pages_and_a_search(shop: Shop) -> None:
    # contract: T8
    for name in ("a", "B%", "b", "d_", "Ärger"):
        shop.put(name, shop.digest, "@daily")
    shop.job("c", schedule="@daily")

    def names(**options: Any) -> list[str]:
        return [info.name for info in shop.app.schedules.list(**options)]

    assert [names(limit=3), names(limit=2, after="b"), names(after="d_")] == [["B%", "a", "b"], ["c", "d_"], ["Ärger"]]
    assert [names(search=part) for part in ("b", "%", "_", "Är")] == [["B%", "b"], ["B%"], ["d_"], ["Ärger"]]
    assert len(names(search="GEST")) == 5


@pytest.mark.databases("mariadb", "mysql", reason="T10: only their sessions convert character sets")
def test_put_on_a_latin1_connection(shop: Shop) -> None:
    # contract: T10
    engine = sa.create_engine(shop.engine.url.update_query_dict({"charset": "latin1"}), poolclass=sa.NullPool)
    with engine.begin() as conn:
        shop.put("日本", shop.job("仕事").prepare("語"), Every(10), connection=conn)
    assert shop.after(10) == [("語", 10)]
    assert [info.name for info in shop.app.schedules.list()] == ["日本"]


@rest
def test_concurrent_puts_create_one_schedule(app: App, ping: Any, engine: sa.Engine) -> None:
    # contract: T10
    # On PostgreSQL, a stricter level makes the loser of a race repeat its transaction.
    in_transaction = {"isolation_level": "READ COMMITTED"} if engine.name == "postgresql" else {}

    def put(n: int) -> bool:
        options = {"isolation_level": "AUTOCOMMIT"} if n % 3 == 0 else in_transaction
        with engine.execution_options(**options).begin() as conn:
            return app.schedules.put(f"s{n // 4}", ping, Every(n + 1), connection=conn)

    with ThreadPoolExecutor(4) as pool:
        assert sum(pool.map(put, range(24))) == 6
    assert [info.state for info in app.schedules.list()] == ["ok"] * 6


@pytest.mark.databases(*SERVERS, reason="T10: on SQLite, an open write blocks all others")
def test_an_uncommitted_edit_or_key_delays_only_its_own_schedule(shop: Shop) -> None:
    # contract: T10 T12
    for name in ("edited", "keyed", "other"):
        shop.put(name, shop.digest.using(key=name).prepare(name), Every(10))
    with Session(shop.engine) as session:
        shop.put("edited", shop.digest, "@daily", connection=session)
        shop.digest.using(session, key="keyed").enqueue()
        assert shop.after(10) == [("other", 10)]
    assert shop.after(0) == [("edited", 10), ("keyed", 10)]


@pytest.mark.databases("mariadb", "mysql", reason="T10: only they have gap locks")
def test_deleting_a_missing_schedule_blocks_no_other_put(app: App, ping: Any, engine: sa.Engine) -> None:
    # contract: T10
    repeatable = engine.execution_options(isolation_level="REPEATABLE READ")
    with repeatable.begin() as first, repeatable.begin() as second:
        second.exec_driver_sql("SET innodb_lock_wait_timeout = 1")
        assert not app.schedules.delete("a", connection=first)
        assert app.schedules.put("b", ping, "@daily", connection=second)
    assert [info.name for info in app.schedules.list()] == ["b"]


# --- other versions of the program ------------------------------------------------------------------------------------


@pytest.mark.sql
async def test_broken_schedules_are_reported_stop_no_other_and_recover(
    shop: Shop, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: T12
    monkeypatch.setattr(dispatch, "BATCH_SIZE", 2)
    for name in ("removed", "retyped", "zone", "corrupt", "renamed"):
        shop.put(name, shop.job(name).prepare("secret"), Every(10 if name == "renamed" else 5))
    with shop.engine.begin() as conn:
        sql.update(conn, [sql.id_of("zone")], {"timing": '{"triggers": [{"cron": "@daily", "timezone": "Mars"}]}'})
        sql.update(conn, [sql.id_of("corrupt")], {"request": "{"})
    later = new_app()

    @later.job(name="retyped")
    def retyped(user: int) -> None: ...

    @later.job(name="new", aliases=("renamed", "zone", "corrupt"), queue="mail", lock="user:{user}")
    def extended(user: str = "all", copy: bool = False) -> None: ...

    infos = shop.db.run(inspection.list_, later, None, None, None)
    assert [info.name for info in infos if info.state == "broken"] == ["corrupt", "removed", "retyped", "zone"]
    scheduler = schedulers.scheduler(shop.db, later)
    assert [await shop.step(10, scheduler), await shop.step(40, scheduler)] == [[10], [50]]
    assert {(row.job, row.queue, row.lock_name) for row in shop.rows()} == {("new", "mail", "user:secret")}
    assert [name for name, row in schedulers.rows(shop.db).items() if row.next_at] == ["corrupt", "renamed"]
    problems = shop.db.run(inspection.problems, later)
    assert [each.kind for each in problems] == ["broken_schedule"] * 3
    assert sum(record.levelname == "ERROR" for record in caplog.records) == 3
    assert shop.db.run(lambda conn, _db: sql.ROW_FORMAT.find_unreadable(conn)) == ["'corrupt'"]  # W7
    assert "secret" not in f"{problems}{caplog.text}"
    assert await shop.step(5, schedulers.scheduler(shop.db, shop.app)) == [55, 55]  # the rollback
    shop.case.advance(600)
    assert [(each.kind, each.count) for each in shop.db.run(inspection.problems, shop.app)] == [("late_schedule", 5)]


async def test_a_schedule_with_an_unknown_or_damaged_option_is_broken(shop: Shop) -> None:
    # contract: T12
    broken = {
        "newer": {"of_next_release": 1},
        "cut-headers": {"headers": '{"tenant":'},
        "list-headers": {"headers": "[]"},
        "number-header": {"headers": '{"tenant":7}'},
        "empty-lock": {"lock": ""},
        "zero-expiry": {"expires": 0},
    }
    for name, options in {"intact": {}, **broken}.items():
        shop.put(name, shop.digest.using(lock=name, headers={"tenant": "é"}, expires="1h"), Every(5))
        stored = json.loads(schedulers.rows(shop.db)[name].request)
        stored["options"] |= options
        with shop.engine.begin() as conn:
            conn.execute(schema.schedule.update().where(sql.c.name == name).values(request=json.dumps(stored)))

    await shop.step(5, schedulers.scheduler(shop.db, shop.app))

    assert [row.lock_name for row in shop.rows()] == ["intact"]
    infos = shop.db.run(inspection.list_, shop.app, None, None, None)
    assert {info.name for info in infos if info.state == "broken"} == broken.keys()


@rest
async def test_schedules_of_another_program_are_suspended_only_when_it_has_no_worker(shop: Shop) -> None:
    # contract: T12
    shop.put("stored", shop.digest, Every(5))
    shop.app.schedule("declared", shop.digest, Every(5))
    schedulers.register(shop.db, shop.app)
    other = schedulers.scheduler(shop.db, new_app())
    await shop.step(5, other)
    shop.case.advance(60)
    shop.db.run(announce, [JobVersion("digest", shop.digest._definition.parameters.fingerprint)])
    shop.db.run(heartbeats.write, "shop", shop.app._schedules.in_database("default"))
    await shop.step(0, other)
    assert [row.problem for row in schedulers.rows(shop.db).values()] == ["", ""]
    await shop.step(3_600, other)
    assert [row.problem for row in schedulers.rows(shop.db).values()] == ["undeclared", "unknown_job"]


async def test_a_followed_change_waits_for_old_workers_and_rolls_back(shop: Shop) -> None:
    # contract: T13
    def version(seconds: int) -> Any:
        app = new_app(schedule_changes="follow")
        app.job(nothing, name="tick", schedule=Every(seconds), catch_up="all")
        return schedulers.scheduler(shop.db, app)

    old, new = version(10), version(4)
    assert await shop.step(0, old, new) == []
    assert await shop.step(21, new, old, new) == [10, 20]
    await old.leave()
    assert await shop.step(10, new) == [30]
    assert await shop.step(6, new) == [32, 36]
    back = version(10)
    assert await shop.step(4, back, new, back) == [40]
    assert await shop.step(20, back) == []  # the new worker was killed, and its heartbeat hasn't expired
    assert await shop.step(11, back) == [44, 48, 52, 56, 60, 64, 68, 72]
    assert await shop.step(18, new, back, new) == [80, 90]  # it was only frozen


@pytest.mark.databases("sqlite", reason="T13: the rule doesn't depend on the database")
@pytest.mark.parametrize("policy", ["follow", "refuse"])
async def test_a_declaration_replaces_a_run_time_schedule_only_when_accepted(
    shop: Shop, policy: str, caplog: pytest.LogCaptureFixture
) -> None:
    # contract: T7 T13
    shop.put("tick", shop.digest.prepare("mine"), Every(10))
    app = new_app(schedule_changes=policy)
    app.job(nothing, name="tick", schedule=Every(4))
    app.job(shop.digest.handler, name="digest")
    old, new = schedulers.scheduler(shop.db, shop.app), schedulers.scheduler(shop.db, app)
    assert await shop.step(11, new, old) == [10]
    assert await shop.step(10, new, old) == [20]
    assert [row.job for row in shop.rows()] == ["digest", "digest"]
    [problem] = shop.db.run(inspection.problems, app)
    refusals = shop.db.run(SchedulesFeature().check_database, app)
    assert len(refusals) == (policy == "refuse")
    for text in (problem.summary, shop.db.run(inspection.get, app, "tick").problem, caplog.text, *refusals):
        assert "a run-time schedule has the same name" in text
    with shop.engine.begin() as conn:
        assert changes.accept(conn, shop.db, app._schedules.get("tick"), None)
    assert await shop.step(4, new, old) == [24]


@rest
async def test_a_worker_starts_with_a_followed_change(database: Database, app_factory: Callable[..., App]) -> None:
    # contract: T13
    app_factory()
    old, new = (App(database.url, max_attempts=1, timeout=30, schedule_changes="follow") for _ in range(2))
    old.job(nothing, name="tick", schedule="@yearly")
    new.job(nothing, name="tick", schedule=Every(1))
    try:
        async with old.worker():
            await wait_until_async(lambda: old.schedules.get("tick").state == "ok")
        assert old.databases["default"].run(lambda conn, _: conn.execute(schema.scheduler.select()).all()) == []
        async with new.worker():
            await wait_until_async(lambda: new.schedules.get("tick").last is not None)
    finally:
        await old.aclose()
        await new.aclose()


# --- with other features ----------------------------------------------------------------------------------------------


@rest
def test_with_keys_overlap_and_a_paused_queue(shop: Shop) -> None:
    # contract: T10 T6 O5
    options = {"key": 7, "priority": 3, "timeout": timedelta(seconds=5), "headers": {"a": "b"}}
    shop.put("key", shop.digest.using(**options).prepare("key"), Every(10), catch_up="all")
    shop.put("skip", shop.digest.prepare("skip"), Every(10), overlap="skip")
    shop.app.queues.pause("default")
    assert shop.after(20) + shop.after(10) == []
    shop.app.queues.resume("default")
    assert [shop.after(0), shop.after(10)] == [[("key", 10), ("skip", 20)], [("key", 40), ("skip", 40)]]
    keyed = {(row.key, row.priority, row.timeout_ms, json.loads(row.headers)["a"]) for row in shop.rows() if row.key}
    assert keyed == {("7", 3, 5_000, "b")}


@pytest.mark.parametrize("by", ["overlap", "key"])
def test_skipped_runs_are_counted_and_reported_with_their_cause(shop: Shop, by: str) -> None:
    # contract: T6 O8
    @shop.app.job(name="report", max_attempts=2, backoff=Backoff(3_600, 3_600))
    def report(ctx: Context) -> None:
        assert ctx.attempt > 1

    def reported() -> list[tuple[str, int | None, bool]]:
        return [(each.kind, each.job_id, each.needs_attention) for each in shop.db.run(inspection.problems, shop.app)]

    call = report.using(key="k" if by == "key" else None).prepare()
    shop.put("s", call, Every(120), overlap="skip" if by == "overlap" else "allow")
    shop.put("other", shop.digest, Every(120), overlap="skip")
    shop.after(120)
    [id] = shop.app.schedules.get("s").recent_ids
    for skipped, attention in ((1, []), (2, [False]), (3, [True])):
        shop.after(120)
        assert [each.skipped for each in shop.app.schedules.list()] == [0, skipped]
        assert reported() == [("skipping_schedule", id, each) for each in attention]
    [problem] = shop.db.run(inspection.problems, shop.app)
    assert problem.summary == f"Schedule 's' skips runs: 3 in a row, because job {id} from 6 min ago is retrying"
    update = "UPDATE rowlock_job SET state = {} WHERE id = " + str(id)
    running, pending = (
        "'running', token = 't', lease_expires_at = run_at",
        "'pending', token = NULL, lease_expires_at = NULL",
    )
    for state, needs_attention in ((running, False), (pending, True)):  # a long run is what "skip" is for
        shop.db.run(lambda conn, _db, state=state: conn.exec_driver_sql(update.format(state)).rowcount)
        assert reported() == [("skipping_schedule", id, needs_attention)]
    shop.app.jobs.run_now(id)
    shop.after(0)
    assert reported() == []
    shop.after(120)
    assert shop.app.schedules.get("s").skipped == 0


@rest
def test_with_locks_and_limits(shop: Shop) -> None:
    # contract: T10
    shop.app.limit("api", rate=1, every=5, per="{user}")
    job = shop.job("limited", lock="user:{user}", limit="api")
    for name in ("a1", "a2", "b1"):
        shop.put(name, job.prepare(name[0]), Every(60))
    assert [shop.after(60), shop.after(6)] == [[("a", 60), ("b", 60)], [("a", 60)]]
    assert sorted(row.lock_name for row in shop.rows()) == ["user:a", "user:a", "user:b"]


@rest
def test_a_pause_survives_an_edit(shop: Shop) -> None:
    # contract: T9 T10
    shop.put("s", shop.digest, Every(10), catch_up="all")
    assert shop.app.schedules.pause("s")
    shop.case.advance(20)
    shop.put("s", shop.digest.prepare("new"), Every(5), catch_up="all")
    assert shop.after(20) == []
    shop.app.schedules.run("s")
    assert shop.app.schedules.resume("s")
    assert shop.after(5) == [("new", 40), ("new", 45)]


@rest
def test_with_batches_and_a_transactional_handler(shop: Shop) -> None:
    # contract: T10
    @shop.app.job(name="once", transactional=True)
    def once() -> None:
        with shop.app.batch(then=shop.digest.prepare("then")) as batch:
            shop.digest.using(batch=batch).enqueue("member")
            with pytest.raises(RowlockError, match="can't have `batch`"):
                shop.put("member", shop.digest.using(batch=batch), Every(10))
        shop.app.schedules.delete("once")

    @shop.app.job(name="fails", transactional=True)
    def fails() -> None:
        shop.put("undone", shop.digest, Every(1))
        raise ValueError

    shop.put("once", once, Every(10))
    fails.enqueue()
    assert [shop.after(10), shop.after(10)] == [[("member", 10), ("then", 10)], []]
    assert shop.app.schedules.list() == []


@rest
def test_with_replay_and_retention(shop: Shop) -> None:
    # contract: T10 T5
    outcomes = [None, None, Dead("down")]

    @shop.app.job(name="flaky")
    def flaky() -> Dead | None:
        return outcomes.pop()

    shop.put("s", flaky, "1 12 1 3 *", overlap="skip")
    shop.after(60)
    info = shop.app.schedules.get("s")
    assert info.last_state == "dead"
    shop.app.jobs.replay(info.recent_ids[0])
    assert (shop.case.drain(), shop.app.schedules.get("s").last_state) == (1, "succeeded")
    shop.case.advance(days=300)
    shop.case.sweep()
    assert (shop.case.drain(), shop.rows(), shop.app.schedules.get("s").last_state) == (0, [], None)
    shop.case.advance(days=66)
    assert shop.case.drain() == 1


@rest
def test_expiry_counts_from_the_scheduled_time(shop: Shop) -> None:
    # contract: T6 T10
    job = shop.job("expiring", schedule="* * * * *", expires="30s")
    shop.put("job", job.prepare("job"), "* * * * *")
    shop.put("own", job.using(expires=timedelta(seconds=90)).prepare("own"), "* * * * *")
    assert shop.after(190) == [("all", 180), ("job", 180), ("own", 120), ("own", 180)]
    assert [row.error_category for row in shop.rows() if row.state != "succeeded"] == ["expired"] * 5
    with pytest.raises(RowlockError, match="Use a duration"):
        shop.put("fixed", job.using(expires=START), "@daily")


@pytest.mark.databases("sqlite", reason="T6: the choice of runs doesn't depend on the database")
@pytest.mark.parametrize("minutes", [3, catch_up.MAX_RUNS + 3])
def test_an_expired_run_does_not_take_the_place_of_a_later_one(shop: Shop, minutes: int) -> None:
    # contract: T6 E11
    job = shop.job("expiring", expires="30s")
    shop.put("key", job.using(key="k").prepare("key"), "* * * * *")
    shop.put("skip", job.prepare("skip"), "* * * * *", overlap="skip")
    assert shop.after(60 * minutes + 10) == [("key", 60 * minutes), ("skip", 60 * minutes)]
    assert shop.after(160) == []
    assert [row.error_category for row in shop.rows()] == [None, None, "expired", "expired"]


@pytest.mark.core
def test_schedules_that_are_due_together_each_keep_their_own_rules(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    # contract: T5, T6, T10
    monkeypatch.setattr(dispatch, "BATCH_SIZE", 5)
    monkeypatch.setattr(dispatch, "MAX_JOBS", 7)
    report, minutely = shop.job("report"), "* * * * *"
    shop.put("all", shop.digest.prepare("all"), minutely, catch_up="all")
    shop.put("queue", shop.digest.using(queue="other").prepare("queue"), minutely, catch_up="all")
    shop.put("latest", shop.digest.prepare("latest"), minutely, catch_up="latest")
    shop.put("even", report.prepare("even"), "*/2 * * * *", catch_up="all")
    shop.put("skip", shop.digest.prepare("skip"), minutely, catch_up="all", overlap="skip")
    shop.put("paused", report.prepare("paused"), minutely)
    shop.app.schedules.pause("paused")
    shop.case.advance(minutes=2)
    shop.put("young", shop.digest.prepare("young"), minutely, catch_up="all")
    shop.case.advance(minutes=2)

    dispatcher = dispatch.Dispatcher(Resolver(shop.app, shop.db), [shop.digest, report], lambda call: call._request)
    position = None
    while position := shop.db.run(dispatcher.dispatch, position).position:
        pass

    minutes = {"all": [1, 2, 3, 4], "queue": [1, 2, 3, 4], "latest": [4], "even": [2, 4], "skip": [1], "young": [3, 4]}
    jobs, rows = shop.rows(), schedulers.rows(shop.db)
    for name, expected in (minutes | {"paused": []}).items():
        own = [job for job in jobs if f'"{name}"' in job.payload]
        assert [job.run_at for job in own] == [START + timedelta(minutes=n) for n in expected], name
        assert rows[name].job_ids == [job.id for job in reversed(own)], name
        assert rows[name].last_run_at == (own[-1].run_at if own else None), name
        assert {job.queue for job in own} <= {"other" if name == "queue" else "default"}, name
    with shop.engine.connect() as conn:
        highest = {row.id: row.max_job_id for row in conn.execute(schema.schedule.select())}
    assert all(highest[rows[name].id] >= rows[name].last_id for name in minutes)
    assert {name: rows[name].next_at for name in minutes} == {
        name: START + timedelta(minutes=6 if name == "even" else 5) for name in minutes
    }


@pytest.mark.sql
def test_a_schedule_ahead_of_the_clock_is_reported_and_repeats_no_run(shop: Shop) -> None:  # contract: T6, O8
    app = shop.app

    def put(name: str, **options: Any) -> None:
        shop.put(name, shop.digest.prepare(name), "0 * * * *", **options)

    def ahead() -> list[int | None]:
        return [each.count for each in app.status().problems if each.kind == "schedule_ahead" and each.needs_attention]

    app.schedule("declared", shop.digest.prepare("declared"), "0 * * * *")
    put("stored")
    put("replaced")
    put("starts later", start_at=START + timedelta(days=9))
    shop.after(0)
    assert len(shop.after(3 * 3600)) == 9
    shop.case._clock._ahead -= timedelta(minutes=1)
    assert ahead() == []

    shop.case._clock._ahead -= timedelta(minutes=119)
    put("stored")
    for name in ("declared", "stored"):
        app.schedules.pause(name)
        app.schedules.resume(name)
    assert (shop.after(3600), ahead()) == ([], [3])

    # The advice: run it by hand, replace it, or wait.
    app.schedules.run("declared")
    app.schedules.delete("replaced")
    put("replaced")
    assert (shop.after(0), ahead()) == ([("declared", 7200)], [2])
    assert (shop.after(3600), ahead()) == ([("replaced", 10800)], [])
    assert shop.after(3600) == [("declared", 14400), ("replaced", 14400), ("stored", 14400)]
