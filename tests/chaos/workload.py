"""The application under test. It uses only Rowlock's public interface.

Each job or row carries an `item`, a unique name that its producer chose. Each call of a handler is an *execution*
with a unique id. The handler logs that id, and stores it as its result or its transactional effect.
"""

from __future__ import annotations

import asyncio
import json
import os
import secrets
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

import sqlalchemy as sa
from sqlalchemy.dialects import mysql

from chaos.effects import EffectsLog
from rowlock import AdvisoryLock, App, BatchEnded, Context, Dead, Every, Lease, QueueTable, RowLock

LEASE = 3.0
PLAIN_JOBS = 120
QUEUES = {"default": 64, "transactional": 2, "limited": 8, "processes": 1}
LIMITS = {
    "concurrency": {"concurrency": 3},
    "per_account": {"concurrency": 2, "per": "{account}"},
    "rate": {"rate": 6, "every": 1},
}
SCHEDULES = {
    "schedule.cron": {"period": 60, "catch_up": "all", "overlap": "allow"},
    "schedule.all": {"period": 2, "catch_up": "all", "overlap": "allow"},
    "schedule.latest": {"period": 2, "catch_up": "latest", "overlap": "allow"},
    "schedule.skip": {"period": 2, "catch_up": "all", "overlap": "skip"},
}
QUEUE_TABLES = {
    "chaos_lease": {"form": "lease", "transactional": True},
    "chaos_plain": {"form": "lease", "transactional": False},
    "chaos_row_lock": {"form": "row_lock", "transactional": True},
    "chaos_advisory_lock": {"form": "advisory_lock", "transactional": True},
}

metadata = sa.MetaData()
commits = sa.Table("chaos_commit", metadata, sa.Column("request", sa.String(40), primary_key=True))
"""A row from each of the producers' transactions. If a reply was lost, it shows whether the transaction committed."""
effects = sa.Table(
    "chaos_effect",
    metadata,
    sa.Column("execution", sa.String(40), primary_key=True),
    sa.Column("item", sa.String(40), nullable=False),  # not unique: Rowlock must prevent duplicates, not the table
)
_INSTANT = sa.DateTime(timezone=True).with_variant(mysql.DATETIME(fsp=6), "mysql", "mariadb")
for _name in QUEUE_TABLES:
    sa.Table(
        _name,
        metadata,
        sa.Column("id", sa.Integer, primary_key=True),
        sa.Column("item", sa.String(40), nullable=False),
        sa.Column("account", sa.Integer, nullable=False),
        sa.Column("attempt", sa.Integer),
        sa.Column("locked_until", _INSTANT),
        sa.Column("token", sa.String(64)),
        sa.Column("processed_at", _INSTANT),
        sa.Index(f"{_name}_due", "processed_at", "id"),
        sqlite_autoincrement=True,
    )


@dataclass(frozen=True)
class Config:
    """The configuration of one process."""

    url: str
    folder: str
    settings: dict[str, Any]
    claim_forms: Sequence[str]
    release: int = 0

    @property
    def is_sqlite(self) -> bool:
        return self.url.startswith("sqlite")

    @property
    def queue_tables(self) -> list[str]:
        return [name for name, table in QUEUE_TABLES.items() if table["form"] in self.claim_forms]

    @property
    def transaction_seconds(self) -> float:
        """The longest sleep of a transactional handler. On SQLite, nobody else can write meanwhile."""
        return 0.02 if self.is_sqlite else 0.4

    @property
    def transaction_lease(self) -> float:
        """The lease of transactional handlers. On SQLite, it must be longer than their timeout."""
        return LEASE + 1 if self.is_sqlite else LEASE


# --- handlers ------------------------------------------------------------------------------------------------


@cache
def _log() -> EffectsLog:
    return EffectsLog(Path(_config().folder))


@contextmanager
def _execution(ctx: Context, item: str | None, **fields: Any) -> Iterator[str]:
    """Log the start and the end of a handler, and yield the execution's id."""
    id, worker, returned = secrets.token_hex(8), int(os.environ["CHAOS_WORKER"]), False
    fields |= {"name": ctx.job, "job_id": ctx.id, "attempt": ctx.attempt, "schema": ctx.schema}
    _log().write("start", id=id, worker=worker, item=item, **fields)
    try:
        yield id
        returned = True
    finally:
        _log().write("end", id=id, returned=returned)


def _fail_first_attempt(ctx: Context, fail: bool) -> None:
    if fail and ctx.attempt == 1:
        raise ConnectionError("a planned failure")


def work(ctx: Context, item: str, seconds: float = 0, fail: bool = False, account: int = 0) -> str:
    with _execution(ctx, item) as id:
        time.sleep(seconds)
        _fail_first_attempt(ctx, fail)
        return id


async def awork(ctx: Context, item: str, seconds: float = 0, fail: bool = False, account: int = 0) -> str:
    with _execution(ctx, item) as id:
        await asyncio.sleep(seconds)
        _fail_first_attempt(ctx, fail)
        return id


def write(ctx: Context, item: str, seconds: float = 0, fail: bool = False) -> None:
    with _execution(ctx, item) as id:
        ctx.connection.execute(effects.insert(), {"execution": id, "item": item})
        time.sleep(seconds)
        _fail_first_attempt(ctx, fail)


async def awrite(ctx: Context, item: str, seconds: float = 0, fail: bool = False) -> None:
    with _execution(ctx, item) as id:
        await ctx.aconnection.execute(effects.insert(), {"execution": id, "item": item})
        await asyncio.sleep(seconds)
        _fail_first_attempt(ctx, fail)


def reject(ctx: Context, item: str) -> Dead:
    with _execution(ctx, item):
        return Dead("a planned rejection")


def add_child(ctx: Context, item: str, child: str) -> None:
    from_environment().declared_jobs["result.async"].using(batch=ctx.batch).enqueue(child, seconds=0.2)
    write(ctx, item)


def callback(ctx: Context, ended: BatchEnded, item: str) -> None:
    with _execution(ctx, item, counts={"succeeded": ended.succeeded, "dead": ended.dead}) as id:
        ctx.connection.execute(effects.insert(), {"execution": id, "item": item})


async def tick(ctx: Context) -> None:
    with _execution(ctx, None, run_at=ctx.run_at.timestamp()):
        await asyncio.sleep(2.2 if SCHEDULES[ctx.job]["overlap"] == "skip" else 0)


def old_signature(ctx: Context, item: str) -> None:
    work(ctx, item)


def write_row(item: str, ctx: Context) -> None:
    write(ctx, item, seconds=_config().transaction_seconds / 2, fail=ctx.id % 50 == 0)


async def read_row(item: str, ctx: Context) -> None:
    await awork(ctx, item, seconds=0.4, fail=ctx.id % 50 == 0)


# --- declarations --------------------------------------------------------------------------------------------


def create_app(config: Config) -> App:
    settings = {
        "database": {"default": {"url": config.url, **config.settings}},
        "runtime": {"mode": "worker", "shutdown_ms": 500},
        "job": {
            "queues": QUEUES,
            "lease_ms": int(LEASE * 1000),
            "poll_ms": 500,
            "retry_base_ms": 50,
            "retry_max_ms": 500,
        },
    }
    app = App(settings=settings, max_attempts=100, timeout=60)

    def declare(name: str, handler: Any, **options: Any) -> None:
        app.job(name=name, **{"lease": LEASE, **options})(handler)

    for number in range(PLAIN_JOBS):
        declare(f"plain.{number}", awork if number % 3 else work)
    declare("result.thread", work, keep_result="7d")
    declare("result.async", awork, keep_result="7d")
    declare("result.process", work, keep_result="7d", executor="process", queue="processes")
    declare("single_attempt", awork, max_attempts=1)
    declare("rejected", reject)
    declare("keyed", awork)
    declare("debounced", awork)
    declare("lock.thread", work, lock="account:{account}", queue="limited")
    declare("lock.async", awork, lock="account:{account}", queue="limited")
    for name, limit in LIMITS.items():
        app.limit(name, **limit)
        declare(f"limit.{name}", awork, limit=name, queue="limited")
    for name, schedule in SCHEDULES.items():
        when = "* * * * *" if name == "schedule.cron" else Every(schedule["period"])
        declare(name, tick, schedule=when, catch_up=schedule["catch_up"], overlap=schedule["overlap"])

    lease = config.transaction_lease
    timeout = lease - 0.5 if config.is_sqlite else 60
    in_transaction = {"transactional": True, "queue": "transactional", "lease": lease, "timeout": timeout}
    for name, handler in {"thread": write, "async": awrite, "parent": add_child, "callback": callback}.items():
        declare(f"transactional.{name}", handler, **in_transaction)

    forms = {
        "lease": {"claim": Lease(lease), "lease": "locked_until", "token": "token"},
        "row_lock": {"claim": RowLock()},
        "advisory_lock": {"claim": AdvisoryLock("chaos-{account}")},
    }
    roles = {"id": "id", "payload": "item", "attempt": "attempt", "processed_at": "processed_at"}
    for name in config.queue_tables:
        table = QueueTable(metadata.tables[name], **roles, **forms[QUEUE_TABLES[name]["form"]])
        transactional = QUEUE_TABLES[name]["transactional"]
        subscribe = app.subscribe(table, workers=2, timeout=timeout, transactional=transactional)
        subscribe(write_row if transactional else read_row)

    # Each deploy adds a job, and changes the signature of another or rolls that change back.
    declare("changing", work if config.release % 2 else old_signature)
    for release in range(config.release + 1):
        declare_release(app, release)
    return app


def declare_release(app: App, release: int) -> str:
    """Declare the job that a release adds, unless `app` has it. Return its name."""
    name = f"release.{release}"
    if name not in app.declared_jobs:
        app.job(name=name, lease=LEASE)(awork)
    return name


@cache
def _config() -> Config:
    return Config(**json.loads(os.environ["CHAOS_CONFIG"]))


@cache
def from_environment() -> App:
    """Return the application of a worker or a handler process."""
    return create_app(_config())
