"""The jobs of the spot checks. They have a queue without a backlog, and the other rules don't judge them."""

import asyncio
import fcntl
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from pathlib import Path
from typing import Any
from uuid import UUID, uuid4

from chaos import tables
from chaos.config import HOUR, HUNG, LEASE, PROMPT, WEEK, Config
from rowlock import App, Backoff, BatchEnded, Context, Dead, Drop, Lease, Published, QueueTable, Retry, Signal, Snooze
from rowlock.errors import JobFailed, SafeError, SignalTimeout, StepFailed
lazy from chaos.workload import from_environment

SECRET = "hunter2"
PRIORITY = 7
BACKOFF = Backoff(base=HOUR, cap=3 * HOUR)
word = Signal[str]("word")
stage = Published[str]("stage")
trail: ContextVar[tuple[str, ...]] = ContextVar("trail", default=())


@dataclass(frozen=True)
class Values:
    text: str
    data: bytes
    amount: Decimal
    at: datetime
    id: UUID
    numbers: dict[str, tuple[int, float | None]]


def _app() -> App:
    return from_environment()


def _job(name: str) -> Any:
    return _app().declared_jobs[f"spot.{name}"]


async def act(ctx: Context, action: str = "return", value: str = "") -> str | Drop | Dead | Retry | Snooze:
    if action == "fail":
        raise ConnectionRefusedError(SECRET)
    if action == "bug":
        raise KeyError(SECRET)
    if action == "safe":
        raise SafeError("a safe text")
    if action == "group":
        raise ExceptionGroup("", [KeyError(), ConnectionError()])
    if action == "group with dead":
        raise ExceptionGroup("", [ConnectionError(), Dead("a reason")])
    if action == "report once" and ctx.attempt == 1:
        ctx.progress(1)
        await asyncio.sleep(1.2)
        return Retry()
    if action == "hold":
        ctx.progress(1, 3, "first")
        ctx.progress(2, 3, "last")
        await asyncio.Event().wait()
    if action == "retry at":
        return Retry(run_at=datetime.fromisoformat(value))
    if action == "too large":
        return "x" * (1 << 21)
    outcomes = {"retry": Retry(delay=HOUR), "snooze": Snooze(HOUR), "dead": Dead("a reason"), "drop": Drop()}
    return outcomes.get(action, value)


def patient(ctx: Context) -> None:
    """Run on a thread until the worker asks it to stop. The second attempt returns at once."""
    while ctx.attempt == 1:
        ctx.raise_if_stopping()
        time.sleep(0.1)


def hangs(ctx: Context, lock: str, once: bool) -> bool:
    """Return whether no other handler with this lock is alive. With `once`, the first attempt never ends."""
    with Path(Config.current().folder, "effects", f"{lock}.lock").open("w") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        while once and ctx.attempt == 1:
            time.sleep(1)
    return True


def declare_hanging(app: App) -> None:
    options = {"max_attempts": 100, "timeout": 1, "overrun": 1, "lease": 20 * LEASE, "keep_result": WEEK}
    app.job(name="spot.hangs", queue=HUNG, lock="{lock}", **options)(hangs)


def supervised() -> App:
    """Return the application of the supervised worker. It has no other job, so schedules still miss their runs."""
    config = Config.current()
    app = App(config.database(), settings={"database": {"default": config.settings}, "runtime": {"mode": "worker"}})
    declare_hanging(app)
    return app


def echo(values: Values) -> Values:
    return values


def traced(ctx: Context) -> list[str]:
    return [*trail.get(), ctx.headers.get("hook", "")]


async def counted(ended: BatchEnded, note: str) -> str:
    return f"{note}: {ended.succeeded} succeeded, {ended.dead} dead, {ended.cancelled} cancelled, {ended.purged} purged"


async def renamed(names: list[str], greeting: str = "hello") -> str:
    return f"{greeting} {' '.join(names)}"


def one_name(name: str) -> Any:
    """The earlier signature of `renamed`."""
    return _job("renamed").prepare([name])


def flow(ctx: Context, kind: str, key: str = "") -> list[str]:
    seen = []
    if kind == "sleep":
        ctx.sleep("rest", HOUR)
    if kind == "sleep until":
        ctx.sleep("rest", datetime.fromisoformat(key))
    if kind == "listen":
        ctx.wait_signal("word", word, timeout=HOUR)
    if kind == "signals":
        seen = [ctx.wait_signal(f"word {number}", word, timeout=HOUR) for number in range(2)]
        try:
            seen.append(ctx.wait_signal("silence", word, timeout=0.5))
        except SignalTimeout:
            seen.append("timeout")
    if kind == "children":
        try:
            ctx.children("parts", [_job("act").prepare(action) for action in ("return", "dead")])
        except StepFailed:
            seen.append("failed")
    if kind == "wait for child":
        try:
            ctx.child("part", _job("act").using(key=key, delay=HOUR).prepare())
        except StepFailed:
            seen.append("failed")
    return seen


def collect(ctx: Context, key: str) -> list[str | None]:
    calls = [_job("act").using(key=key).prepare("return", "a"), *map(_job("act").prepare, ("dead", "drop"))]
    results = ctx.children("parts", [*calls, _job("renamed").prepare(["b"])], return_exceptions=True)
    return [str(each.state) if isinstance(each, JobFailed) else each for each in results]


def give_up(ctx: Context, child_key: str = "") -> Dead:
    """Die with a saved random value as the reason."""
    value = ctx.step("value", uuid4)
    if child_key:
        with suppress(StepFailed):
            ctx.child("part", _job("act").using(key=child_key).prepare("dead"))
    return Dead(value.hex)


def recover(ctx: Context) -> list[str]:
    """Catch a step's failure. Its function would succeed after the sleep, but must not be called again."""

    def charge() -> None:
        if "refund" not in {step.name for step in _app().steps.get(ctx.id).steps}:
            raise Dead("a reason")

    try:
        ctx.step("charge", charge)
    except StepFailed as error:
        ctx.step("refund", uuid4)
        ctx.sleep("rest", 0.5)
        return [error.step]
    return []


def second_try(ctx: Context) -> int:
    """Return the job's attempt count just after a step was saved, if this attempt has saved it."""
    counts = []

    def fail_once() -> None:
        if ctx.attempt == 1:
            raise Retry
        counts.append(ctx.attempt)

    ctx.step("fail once", fail_once)
    return _app().jobs.get(ctx.id).attempt if counts else 1


def announce(ctx: Context) -> int:
    if ctx.run_number == 1:
        for value in ("first", "last"):
            ctx.publish(value, stage, value)
        ctx.continue_as_new()
    return ctx.run_number


def same_name(ctx: Context) -> None:
    for _ in range(2):
        ctx.step("twice", uuid4)


async def answer_tickets(items: list[str]) -> list[Dead | Retry | None]:
    return [{"dead": Dead("a reason"), "retry": Retry(delay=HOUR)}.get(item) for item in items]


def _mark(name: str) -> Any:
    @contextmanager
    def middleware(ctx: Context) -> Iterator[None]:
        if ctx.job == "spot.traced":
            trail.set((*trail.get(), name))  # never reset, because the next job must not see it anyway
        if "veto" in ctx.headers:
            raise Dead(ctx.arguments["value"])
        yield

    return middleware


def declare(app: App, config: Config) -> None:
    def job(name: str, handler: Any, **options: Any) -> None:
        usual = {"max_attempts": 100, "timeout": 600, "lease": LEASE, "queue": PROMPT, "keep_result": WEEK}
        app.job(name=f"spot.{name}", **usual | {"priority": PRIORITY} | options)(handler)

    app.limit("quota", rate=2, every=HOUR, per="{value}")
    app.limit("lowered", rate=3, every=HOUR, per="{value}")
    job("act", act, backoff=BACKOFF, retry_on=(ConnectionError,))
    job("last", act, max_attempts=1)
    job("once", act, dedupe_for=WEEK)
    job("hourly", act, dedupe_for=HOUR)
    job("erased", act, drop_arguments=True)
    job("quota", act, limit="quota")
    job("lowered", act, limit="lowered")
    job("tick", act)
    declare_hanging(app)
    job("patient", patient, timeout=2, keep_result=None, retry_on=(ConnectionError,))
    job("renamed", renamed, aliases=["spot.old_name"], accepts=[one_name])
    job("give_up", give_up, keep_result=None)
    job("same_name", same_name, keep_result=None)
    for handler in (echo, traced, counted, flow, collect, recover, second_try, announce):
        job(handler.__name__, handler)

    words = {"waiting": "new", "running": "open", "done": "closed", "dead": "failed"}
    columns = {"id": "id", "payload": "item", "attempt": "attempt", "run_at": "run_at", "group": "kind"}
    claim = {"claim": Lease(LEASE), "lease": "locked_until", "token": "token"}
    tickets = QueueTable(tables.tickets, status="state", status_words=words, **columns, **claim)
    app.subscribe(tickets, group="ours", batch_size=2, workers=1, timeout=60)(answer_tickets)

    if config.host != "worker-1":  # that one keeps the path of a program without middleware
        app.middleware(_mark("outer"))
        app.middleware(_mark("inner"))
