"""What a type checker refuses: an error on each marked line, and on no other (J2, J3). Not run, only read."""

from dataclasses import dataclass

from sqlalchemy import Column, Integer, MetaData, Table
from sqlalchemy.engine import Engine
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from rowlock import AdvisoryLock, App, Context, JobGroup, Lease, QueueTable, Retry, RowLock


@dataclass(frozen=True)
class Publish:
    article: int


@dataclass(frozen=True)
class Other:
    article: int


jobs = JobGroup()
app = App()


@jobs.job(max_attempts=5, timeout=30)
async def publish(ctx: Context, input: Publish) -> None: ...


@jobs.job(max_attempts=5, timeout=30)
def cleanup() -> None: ...


@jobs.job(max_attempts=5, timeout=30)
def send_invoice(order: int) -> None: ...


def takes_publish(input: Publish) -> None: ...


remote = jobs.declare("media.render", signature=takes_publish, max_attempts=3, timeout=600)

# --- declaring ---------------------------------------------------------------------------------------------

jobs.job(max_attempts="5", timeout=30)  # error
jobs.job(max_attempts=5, timeout=None)  # error
jobs.job(max_attempts=5, timeout=30, dedupe=60)  # error
jobs.job(max_attempts=5, timeout=30, backoff=[5])  # error
jobs.job(max_attempts=5, timeout=30, executor="fiber")  # error
jobs.job(max_attempts=5, timeout=30, schedule=5)  # error
jobs.job(max_attempts=5, timeout=30, schedule="* * * * *", catch_up="last")  # error
jobs.job(max_attempts=5, timeout=30, schedule="* * * * *", overlap=True)  # error
jobs.declare("a", max_attempts=5, timeout=30, schedule="* * * * *")  # error
jobs.declare("a", signature=Publish(1), max_attempts=5, timeout=30)  # error
jobs.declare(signature=takes_publish, max_attempts=5, timeout=30)  # error


@app.task  # error
def of_another_library() -> None: ...


jobs.job(max_attempts=5, timeout=30, keep_result=["1h"])  # error
remote.result(1)  # error


# --- calling -----------------------------------------------------------------------------------------------

publish(Publish(1))  # error
cleanup()  # error
remote(Publish(1))  # error
publish.delay(Publish(1))  # error
publish.send(Publish(1))  # error
publish.apply_async(Publish(1))  # error
remote.handler(Publish(1))  # error
publish.handler(Other(1))  # error

# --- enqueueing --------------------------------------------------------------------------------------------

publish.enqueue()  # error
publish.enqueue(Other(1))  # error
publish.enqueue(1)  # error
publish.enqueue(article=1)  # error
publish.enqueue(Publish(1), Publish(2))  # error
publish.using(key=5.5).enqueue(Publish(1))  # error
publish.enqueue(Publish(1), dealy=5)  # error
publish.using(run_at="tomorrow").enqueue(Publish(1))  # error
publish.using(headers={"a": 1}).enqueue(Publish(1))  # error
cleanup.enqueue(Publish(1))  # error
cleanup.enqueue("once")  # error
send_invoice.enqueue()  # error
send_invoice.enqueue("7")  # error
send_invoice.enqueue(ordre=7)  # error
send_invoice.enqueue(7, 8)  # error
send_invoice.enqueue_many(["7"])  # error
publish.enqueue_many([Publish(1), Other(1)])  # error
publish.enqueue_many([(Publish(1), {"dealy": 5})])  # error
publish.enqueue_many(Publish(1))  # error


async def connections(session: Session, async_session: AsyncSession, engine: Engine) -> None:
    publish.enqueue_many([Publish(1)], connection=async_session)  # error
    publish.using(engine).enqueue(Publish(1))  # error
    await publish.aenqueue_many([Publish(1)], connection=session)  # error
    await publish.aenqueue(Other(1))  # error
    publish.aenqueue(Publish(1))  # error
    app.bind(engine)  # error


# --- answers -----------------------------------------------------------------------------------------------

print(publish.enqueue(Publish(1)).identity)  # error

# --- operations --------------------------------------------------------------------------------------------

app.jobs.replay(4.2)  # error
app.jobs.replay(state="dead", older="1d")  # error
app.jobs.purge(queue=1)  # error
app.queues.pause()  # error


async def operates(session: Session) -> None:
    await app.jobs.areplay(42, connection=session)  # error
    app.jobs.areplay(42)  # error
    await app.queues.apause("billing", connection=session)  # error


# --- queue tables ------------------------------------------------------------------------------------------

plain = Table("plain", MetaData(), Column("id", Integer, primary_key=True))
mails = QueueTable(plain, id="id", payload="body")

QueueTable("plain", id="id")  # error
QueueTable(plain, id=5)  # error
QueueTable(plain, id="id", leese="until")  # error
QueueTable(plain, id="id", claim="lease")  # error
QueueTable(plain, id="id", claim=Lease)  # error
QueueTable(plain, id="id", attempt_from=2)  # error
Lease([30])  # error
RowLock(60)  # error
AdvisoryLock()  # error

jobs.subscribe(plain)  # error
jobs.subscribe(mails, worker=4)  # error
jobs.subscribe(mails, workers="4")  # error
jobs.subscribe(mails, batch_size="16")  # error
jobs.subscribe(mails, on_decode_error="delete")  # error
jobs.subscribe(mails, max_attempts=5, dead_letter=5.5)  # error
jobs.subscribe(mails, schedule="* * * * *")  # error


@jobs.subscribe(mails)  # error
def answers_a_number(input: Publish) -> int:
    return input.article


@jobs.subscribe(mails)  # error
async def answers_a_text(input: Publish, ctx: Context) -> str:
    return str(input.article)


@jobs.subscribe(mails)  # error
def answers_many_for_one(input: Publish) -> list[Retry]: ...


@jobs.subscribe(mails)  # error
def takes_two(input: Publish, other: Other) -> None: ...


@jobs.subscribe(mails)  # error
def takes_keywords(*, input: Publish) -> None: ...


@jobs.subscribe(mails, batch_size=16)  # error
def takes_one_of_many(input: Publish) -> None: ...


@jobs.subscribe(mails, batch_size=16)  # error
async def answers_numbers(input: list[Publish]) -> list[int]: ...


@jobs.subscribe(mails, batch_size=16)
def takes_many(input: list[Publish], ctx: Context) -> None: ...


takes_many([Publish(1)])  # error
takes_many.handler([Other(1)])  # error
takes_many.enqueue([Publish(1)])  # error

with app.batch(then=publish.handler) as batch:  # error
    publish.using(batch=batch).enqueue(Publish(1))
    publish.using(batch=batch.id).enqueue(Publish(1))  # error
