"""What a user may write: pyright in strict mode has nothing to say. Not run, only read."""

from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, NoReturn, TypedDict, assert_type

import msgspec
from sqlalchemy import Column, Integer, MetaData, String, Table
from sqlalchemy.engine import Connection
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession, async_scoped_session
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, scoped_session

from rowlock import (
    Ack,
    AdvisoryLock,
    App,
    Backoff,
    BatchEnded,
    Context,
    Cron,
    Dead,
    Drop,
    Enqueued,
    Event,
    Id,
    Job,
    JobGroup,
    JobRecord,
    Lease,
    QueueTable,
    Retry,
    RowLock,
    Snooze,
    State,
)
from rowlock.types import (
    Action,
    AuditEntry,
    AuditPage,
    BatchStatus,
    BulkResult,
    EnqueueOptions,
    Page,
    Progress,
    QueueInfo,
    ScheduleInfo,
    Subscription,
)


class Base(DeclarativeBase):
    pass


class Article(Base):
    __tablename__ = "article"
    id: Mapped[int] = mapped_column(primary_key=True)


@dataclass(frozen=True)
class Publish:
    article: Id[Article]
    channel: str = "web"


class Render(msgspec.Struct):
    page: int


class Notify(TypedDict):
    user: int


jobs = JobGroup(database="default")


@jobs.job(max_attempts=5, timeout=30, name="news.publish", aliases=("publish",), backoff=Backoff(base=1, cap=300))
async def publish(ctx: Context, input: Publish) -> None:
    if ctx.attempt > 1:
        raise Snooze(60)


@jobs.job(max_attempts=3, timeout=timedelta(seconds=30), queue="cleaning", priority=10, lease=60, overrun=5)
def cleanup() -> None: ...


@jobs.job(max_attempts=3, timeout=30)
async def tick(ctx: Context) -> Retry | Drop | None: ...


def from_publish(input: Publish) -> Render:
    return Render(input.article)


@jobs.job(max_attempts=3, timeout=30, accepts=[from_publish])
def render(ctx: Context, input: Render) -> Dead | None: ...


@jobs.job(max_attempts=3, timeout=30)
def notify(input: Notify) -> Ack: ...


@jobs.job(max_attempts=3, timeout=30)
def send_invoice(order: int) -> None: ...


@jobs.job(max_attempts=3, timeout=30)
async def archive(ctx: Context, article: Id[Article]) -> None: ...


@jobs.job(max_attempts=3, timeout=30)
def greet(ctx: Context, names: list[str]) -> None: ...


@jobs.job(max_attempts=1, timeout=1)
def always_dead() -> NoReturn:
    raise Dead("never again")


def takes_render(input: Render, /) -> None: ...
def takes_publish(input: Publish, /) -> None: ...
def takes_order(order: int, /) -> None: ...


remote = jobs.declare("media.remote", signature=takes_render, max_attempts=3, timeout=600)
remote_invoice = jobs.declare("shop.invoice", signature=takes_order, max_attempts=3, timeout=600)
remote_clock = jobs.declare("media.clock", max_attempts=3, timeout=600)
app = App("sqlite:///news.db", include=[jobs, "newsroom.job"])


@app.job(max_attempts=1, timeout=1)
def ping() -> None: ...


pong = app.declare("pong", signature=takes_publish, max_attempts=1, timeout=1)

# The job's type follows the handler's signature.
assert_type(cleanup, Job[[], Callable[[], None]])
assert_type(remote, Job[[Render], None])
assert_type(remote_clock, Job[[], None])
assert_type(remote_invoice, Job[[int], None])
assert_type(ping, Job[[], Callable[[], None]])
assert_type(pong, Job[[Publish], None])


def enqueues(session: Session, scoped: scoped_session[Session], connection: Connection) -> None:
    done = publish.using(session, key="publish:1").enqueue(Publish(1))
    assert_type(done, Enqueued)
    assert_type(done.id, int)
    assert_type(done.created, bool)
    publish.using(scoped, delay=timedelta(hours=1)).enqueue(Publish(1, channel="print"))
    publish.using(connection, delay=3.5, priority=1, queue="other", headers={"a": "b"}).enqueue(Publish(1))
    publish.using(run_at=datetime(2027, 1, 1, tzinfo=UTC), detached=True).enqueue(Publish(1))
    cleanup.enqueue()
    cleanup.using(key="once").enqueue()
    tick.using(session, key="once").enqueue()
    notify.enqueue({"user": 1})
    remote.enqueue(Render(page=1))
    remote_clock.using(delay=1).enqueue()
    remote_invoice.enqueue(7)
    send_invoice.using(session, key="invoice:7").enqueue(7)
    send_invoice.enqueue_many([7, send_invoice.using(key="invoice:8").prepare(8)])
    archive.enqueue(7)
    greet.enqueue(["ann", "ben"])
    with app.bind(session):
        render.enqueue(Render(page=1))


def enqueues_many(session: Session, keys: Sequence[str]) -> list[Enqueued]:
    options: EnqueueOptions = {"key": "a", "delay": 1}
    publish.enqueue_many([Publish(1), publish.using(**options).prepare(Publish(2))])
    publish.enqueue_many(publish.using(key=key).prepare(Publish(n)) for n, key in enumerate(keys))
    publish.enqueue_many(
        [publish.using(run_at=datetime(2027, 1, 1, tzinfo=UTC)).prepare(Publish(1))], connection=session
    )
    cleanup.enqueue_many([None, cleanup.using(key="a").prepare()])
    return render.enqueue_many(Render(page=n) for n in range(1000))


@jobs.job(max_attempts=3, timeout=30)
def tell(ended: BatchEnded) -> None: ...


async def batches(session: Session, ctx: Context) -> None:
    with app.batch(then=tell, connection=session) as batch:
        send_invoice.using(batch=batch).enqueue(7)
        render.enqueue_many([Render(page=1)], batch=batch)
    async with app.batch(then=tell) as batch:
        await send_invoice.using(batch=ctx.batch).aenqueue(7)
    assert_type(app.batches.get(batch.id), BatchStatus)


async def enqueues_async(
    session: AsyncSession, scoped: async_scoped_session[AsyncSession], connection: AsyncConnection
) -> None:
    assert_type(await publish.using(session).aenqueue(Publish(1)), Enqueued)
    await publish.using(scoped).aenqueue(Publish(1))
    await cleanup.using(connection, key="once").aenqueue()
    assert_type(await publish.aenqueue_many([Publish(1)], connection=session), list[Enqueued])
    with app.bind(session):
        await tick.aenqueue()


async def handlers(ctx: Context) -> None:
    """`handler` is the undecorated function, for unit tests."""
    assert_type(await publish.handler(ctx, Publish(1)), None)
    assert_type(cleanup.handler(), None)
    assert_type(render.handler(ctx, Render(page=1)), Dead | None)
    assert_type(await tick.handler(ctx), Retry | Drop | None)


@app.on("settled")
def count(event: Event) -> None: ...


@app.middleware
@contextmanager
def clean(ctx: Context) -> Generator[None]:
    yield


@app.on_failure
def report(exc: BaseException, ctx: Context) -> None: ...


async def cancels(session: Session, asession: AsyncSession) -> None:
    """Cancelling one job returns its state, and cancelling many returns counts."""
    assert_type(app.jobs.cancel(1, by="ann", connection=session), State)
    assert_type(app.jobs.cancel(job="publish", older_than=timedelta(days=1), limit=5, dry_run=True), BulkResult)
    assert_type(await app.jobs.acancel(1, connection=asession), State)
    assert_type(await app.jobs.acancel(state="pending"), BulkResult)


async def runs() -> None:
    app.migrate()
    app.queue("billing", workers=2)
    async with app.worker():
        assert_type(app.jobs.get(1), JobRecord)
        assert_type(app.jobs.list(state="dead", limit=10), Page)
    with app.worker_thread():
        app.stop()


def operates(session: Session) -> None:
    assert_type(app.jobs.replay(42, connection=session), BulkResult)
    assert_type(app.jobs.replay(state="dead", older_than="1d", limit=10, dry_run=True, by="ann"), BulkResult)
    assert_type(app.jobs.purge(state=State.BLOCKED, older_than=timedelta(days=90)), BulkResult)
    assert_type(app.jobs.counts()[0].estimated, bool)
    assert_type(app.queues.pause("billing", connection=session), bool)
    assert_type(app.queues.list()[0], QueueInfo)
    assert_type(app.audit.list(action="purge", limit=5).items[0], AuditEntry)
    assert_type(app.audit.list(action=Action.PAUSE), AuditPage)


async def operates_async(session: AsyncSession) -> None:
    assert_type(await app.jobs.areplay(42, connection=session), BulkResult)
    assert_type(await app.jobs.apurge(key="k", by="ann"), BulkResult)
    assert_type(await app.queues.aresume("billing", connection=session), bool)
    assert_type(app.audit.list(), AuditPage)


@jobs.job(max_attempts=3, timeout=30, keep_result="1h")
def measure(ctx: Context, input: Render) -> list[int]:
    ctx.progress(3, 10, "page 3")
    return [input.page]


@app.job(max_attempts=3, timeout=30, keep_result=timedelta(days=1), transactional=True)
async def summary(order: int) -> Publish | Retry | None: ...


async def results(done: Enqueued) -> None:
    """What a handler returns comes back with its type, without the outcomes."""
    assert_type(measure.result(done.id), list[int])
    assert_type(await measure.await_result(done.id, timeout=60), list[int])
    assert_type(summary.result(done.id), Publish | None)
    assert_type(await summary.await_result(done.id, timeout=timedelta(minutes=1)), Publish | None)
    assert_type(await tick.await_result(done.id, timeout=1), None)
    assert_type(render.result(done.id), None)
    assert_type(app.jobs.get(done.id).progress, Progress | None)


@jobs.job(max_attempts=3, timeout=30, schedule="0 * * * *", catch_up="latest", overlap="skip")
def hourly() -> None: ...


@jobs.job(
    max_attempts=3, timeout=30, schedule=Cron("30 4 * * 1-5", timezone="Europe/Berlin"), catch_up_max=timedelta(days=1)
)
async def nightly(ctx: Context) -> None:
    assert_type(ctx.run_at, datetime)


async def schedules(app: App, connection: Connection) -> None:
    assert_type(Cron("* * * * *").next(datetime.now(UTC)), datetime)
    assert_type(Cron("* * * * *").next(datetime.now(UTC), n=3), list[datetime])
    assert_type(Cron("* * * * *").previous(datetime.now(UTC)), datetime)
    assert_type(app.schedules.list(), list[ScheduleInfo])
    assert_type(await app.schedules.alist(), list[ScheduleInfo])
    assert_type(app.schedules.accept("news.hourly", by="ann", connection=connection), bool)
    app.schedules.forget("news.gone")


class MailJob(Base):
    __tablename__ = "mail_job"
    id: Mapped[int] = mapped_column(primary_key=True)
    kind: Mapped[str]
    body: Mapped[str]
    not_before: Mapped[datetime | None]
    locked_until: Mapped[datetime | None]


plain = Table("plain_job", MetaData(), Column("id", Integer, primary_key=True), Column("account", String))
mails = QueueTable(
    MailJob, id=MailJob.id, group=MailJob.kind, payload=MailJob.body, lease="locked_until", claim=Lease(seconds=60)
)
mail_rows = QueueTable(MailJob, id="id", lease=MailJob.locked_until, attempt_from=0, claim=Lease(timedelta(minutes=1)))
accounts = QueueTable(plain, id=plain.c.id, claim=AdvisoryLock("accounts-{account}"))
rows = QueueTable(plain, id="id", claim=RowLock())


@jobs.subscribe(mails, group="welcome", workers=4, max_attempts=5, dead_letter="failed", timeout=30, poll=1)
async def welcome(input: Publish, ctx: Context) -> Retry | None: ...


@jobs.subscribe(mails, group="notes", backoff=Backoff(1, 60), on_decode_error="retry", transactional=True, fifo=True)
def notes(ctx: Context, input: Notify) -> None: ...


@jobs.subscribe(
    mails, group="texts", max_attempts=5, dead_letter=MailJob, database="other", overrun=timedelta(seconds=5)
)
def texts(input: str) -> Ack | Drop: ...


@jobs.subscribe(mails, group="many", batch_size=16)
async def many(messages: list[Render], ctx: Context) -> list[Ack | Retry | Drop]: ...


@jobs.subscribe(mails, group="more", batch_size=16)
def more(ctx: Context, messages: list[bytes]) -> list[Retry | None] | Dead | None: ...


@jobs.subscribe(mails, group="quiet", batch_size=16)
def quiet(messages: list[Render]) -> None: ...


@jobs.subscribe(mail_rows)
async def mail_row(row: MailJob) -> None: ...


@jobs.subscribe(rows, max_attempts=1, dead_letter=plain)
def any_row(row: Mapping[str, Any], ctx: Context) -> None: ...


@jobs.subscribe(accounts, batch_size=5)
async def some_rows(rows: list[dict[str, Any]]) -> Snooze | None: ...


@app.subscribe(accounts)
def bell(ctx: Context) -> None: ...


@app.subscribe(accounts, database="other")
async def alarm() -> NoReturn:
    raise Retry(5)


async def subscriptions(ctx: Context, listed: JobGroup) -> None:
    """Subscribed handlers keep their types and their parameters' names."""
    assert_type(await welcome.handler(input=Publish(1), ctx=ctx), Retry | None)
    assert_type(await many.handler([Render(page=1)], ctx), list[Ack | Retry | Drop])
    assert_type(quiet.handler(messages=[]), None)
    assert_type(any_row.handler({"id": 1}, ctx), None)
    assert_type(welcome.name, str)
    assert_type(welcome.table.name, str)
    assert_type(listed.subscriptions, list[Subscription[Any]])
