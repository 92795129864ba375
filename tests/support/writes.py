"""Every public write, each with a query that tells whether it has committed."""

from collections.abc import Callable
from datetime import timedelta
from functools import cached_property, partial
from typing import Any, NamedTuple

import sqlalchemy as sa

from rowlock import App, Signal
from rowlock.features.schedules.changes import register
from rowlock.store import schema
from rowlock.store.admin import limits

NUDGE = Signal[int]("nudge")
DAILY = timedelta(days=1)


class Row(NamedTuple):
    """A write. `call` takes the sync or async method and the ids by key. `proof` is true after the commit."""

    method: str
    call: Callable[[Any, Any], Any]
    proof: str


def has(table: str, condition: str) -> str:
    return f"EXISTS (SELECT 1 FROM rowlock_{table} t WHERE {condition})"


def job(key: str, condition: str = "state = 'pending'") -> str:
    return has("job", f"t.key = '{key}' AND {condition}")


def schedule(name: str, condition: str = "1 = 1") -> str:
    return has("schedule", f"name = '{name}' AND {condition}")


def rows(work: Any) -> dict[str, Row]:
    def keyed(*keys: str) -> list[Any]:
        return [work.using(key=key).prepare() for key in keys]

    cancelled, due = "state = 'cancelled'", "run_at < (SELECT run_at FROM rowlock_job j WHERE j.key = 'first')"
    return {
        "enqueue": Row("job.enqueue", lambda do, ids: do(key="new"), job("new")),
        "debounce": Row("job.enqueue", lambda do, ids: do(key="late", debounce=600), job("late")),
        "many of a job": Row("job.enqueue_many", lambda do, ids: do(keyed("a", "b")), job("b")),
        "many": Row("app.enqueue_many", lambda do, ids: do(keyed("c", "d")), job("d")),
        "batch": Row("app.batch", lambda do, ids: do(work), has("batch_job", "1 = 1")),
        "signal": Row("job.signal", lambda do, ids: do(NUDGE, 1, key="first"), has("signal", "value = '1'")),
        "operator's signal": Row(
            "steps.signal", lambda do, ids: do(ids["first"], "nudge", "2"), has("signal", "value = '2'")
        ),
        "discard": Row(
            "steps.discard_signal",
            lambda do, ids: do(ids["first"], ids["signal"]),
            "NOT " + has("signal", "value = '3'"),
        ),
        "cancel": Row("jobs.cancel", lambda do, ids: do(ids["cancel"]), job("cancel", cancelled)),
        "cancel by key": Row("jobs.cancel", lambda do, ids: do(job="work", key="move"), job("move", cancelled)),
        "reuse the key": Row("job.enqueue", lambda do, ids: do(key="move", priority=7), job("move", "priority = 7")),
        "cancel in bulk": Row("jobs.cancel", lambda do, ids: do(queue="bulk"), job("bulk", cancelled)),
        "update": Row("jobs.update", lambda do, ids: do(ids["update"], delay="1h"), job("update", due)),
        "update by key": Row(
            "jobs.update", lambda do, ids: do(job="work", key="urge", priority=7), job("urge", "priority = 7")
        ),
        "prioritize": Row("jobs.prioritize", lambda do, ids: do(queue="now", to=8), job("now", "priority = 8")),
        "run now": Row("jobs.run_now", lambda do, ids: do(ids["now"]), job("now", due)),
        "replay": Row("jobs.replay", lambda do, ids: do(ids["replay"]), job("replay")),
        "replay in bulk": Row("jobs.replay", lambda do, ids: do(queue="replays"), job("replays")),
        "purge": Row("jobs.purge", lambda do, ids: do(ids["purge"]), "NOT " + job("purge", "1 = 1")),
        "rerun": Row("jobs.rerun", lambda do, ids: do(ids["rerun"]), job("rerun")),
        "pause a queue": Row("queues.pause", lambda do, ids: do("open"), has("pause", "queue = 'open'")),
        "resume a queue": Row("queues.resume", lambda do, ids: do("shut"), "NOT " + has("pause", "queue = 'shut'")),
        "put": Row("schedules.put", lambda do, ids: do("put", work, DAILY), schedule("put")),
        "delete": Row("schedules.delete", lambda do, ids: do("delete"), "NOT " + schedule("delete")),
        "pause": Row("schedules.pause", lambda do, ids: do("pause"), schedule("pause", "paused_at IS NOT NULL")),
        "resume": Row("schedules.resume", lambda do, ids: do("resume"), schedule("resume", "paused_at IS NULL")),
        "run": Row("schedules.run", lambda do, ids: do("run"), job("run")),
        "accept": Row("schedules.accept", lambda do, ids: do("accept"), has("audit", "action = 'accept'")),
        "forget": Row("schedules.forget", lambda do, ids: do("forget"), "NOT " + schedule("forget")),
        "set": Row("limits.set", lambda do, ids: do("set", concurrency=7), has("limit", "set_concurrency = 7")),
        "reset": Row("limits.reset", lambda do, ids: do("reset"), "NOT " + has("limit", "set_concurrency = 8")),
    }


class Writes:
    """The writes of one application, and the rows that they change."""

    def __init__(self, app: App) -> None:
        self.app, self.work = app, self._declare(app, accept=DAILY)
        self.rows = rows(self.work)
        self.ids: dict[str, int] = {}
        self._earlier = App("sqlite:///unused.db")
        self._declare(self._earlier, accept=2 * DAILY, forget=DAILY)
        for name in ("set", "reset"):
            app.limit(name, concurrency=1)

    @staticmethod
    def _declare(app: App, **schedules: timedelta) -> Any:
        @app.job(name="work", queue="unserved", max_attempts=1, timeout=30)
        def work() -> None: ...

        for name, when in schedules.items():
            app.schedule(name, work, when)
        return work

    def owners(self) -> dict[str, Any]:
        """Return the application, a job, and each of Rowlock's objects that is a property of the application."""
        names = [name for name, each in vars(App).items() if isinstance(each, property | cached_property)]
        parts = {name: getattr(self.app, name) for name in names if not name.startswith("_")}
        return {"app": self.app, "job": self.work} | {
            name: each for name, each in parts.items() if hasattr(each, "_app")
        }

    def prepare(self) -> None:
        """Commit the rows that the writes need, and delete all others."""
        app, db = self.app, self.app.databases["default"]
        for table in ("signal", "batch_job", "batch", "debounce", "pause", "limit", "schedule", "audit", "job"):
            self._execute(f"DELETE FROM rowlock_{table}")
        keys = ["first", "cancel", "move", "bulk", "update", "urge", "now", "replay", "replays", "purge", "rerun"]
        calls = [self.work.using(key=key, queue=key, delay="1d" if key == "first" else "2d").prepare() for key in keys]
        self.ids = {key: each.id for key, each in zip(keys, app.enqueue_many(calls), strict=True)}
        end = "UPDATE rowlock_job SET finished_at = created_at, attempt = 1, state ="
        self._execute(f"{end} 'dead', error_category = 'exception' WHERE queue IN ('replay', 'replays', 'purge')")
        self._execute(f"{end} 'succeeded' WHERE queue = 'rerun'")
        self.work.using(key="first").signal(NUDGE, 3)
        self.ids["signal"] = db.run(lambda conn, _: conn.scalar(sa.select(schema.signal.c.id)))
        app.queues.pause("shut")
        db.run(limits.declare_limits, app._declared_limits.values())
        app.limits.set("reset", concurrency=8)
        db.run(register, self._earlier._schedules.in_database("default"))
        for name in ("delete", "pause", "resume", "run"):
            app.schedules.put(name, self.work.using(key=name), DAILY)
        app.schedules.pause("resume")
        assert self.committed() == set()

    def _execute(self, statement: str) -> None:
        self.app.databases["default"].run(lambda conn, _: conn.exec_driver_sql(statement).close())

    def committed(self) -> set[str]:
        """Return the writes that another connection can see."""
        proofs = "SELECT " + ", ".join(row.proof for row in self.rows.values())
        found = self.app.databases["default"].run(lambda conn, _: conn.exec_driver_sql(proofs).one())
        return {name for name, is_done in zip(self.rows, found, strict=True) if is_done}

    def names(self, *, is_async: bool) -> list[str]:
        """Return the writes that have this form."""
        return [name for name, row in self.rows.items() if not (is_async and row.method.startswith("steps."))]

    def call(self, name: str, *, is_async: bool = False, **how: Any) -> Any:
        """Make one write, or return its coroutine. `how` has `connection`, `detached` or nothing."""
        row = self.rows[name]
        owner, _, method = row.method.partition(".")
        method = "a" * is_async + method
        if row.method == "app.batch":
            return row.call(partial(self._abatch if is_async else self._batch, **how), self.ids)
        if row.method in ("job.enqueue", "job.signal"):
            return row.call(lambda *args, **using: getattr(self.work.using(**how, **using), method)(*args), self.ids)
        return row.call(partial(getattr(self.owners()[owner], method), **how), self.ids)

    def _batch(self, then: Any, **how: Any) -> None:
        with self.app.batch(then, **how) as batch:
            self.work.using(batch=batch).enqueue()

    async def _abatch(self, then: Any, **how: Any) -> None:
        async with self.app.batch(then, **how) as batch:
            await self.work.using(batch=batch).aenqueue()
