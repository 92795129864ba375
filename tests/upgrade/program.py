"""The application of the stored databases. Add to it, but keep the names and signatures that they refer to."""

from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal

from rowlock import App, Backoff, BatchEnded, Context, Cron, Signal
from rowlock.testing import TestApp

STORED_AT = datetime(2026, 1, 1, 12, tzinfo=UTC)

app = App("sqlite:///shop.db", max_attempts=3, timeout=30)
app.limit("partner", concurrency=1, rate=10, every="1m")
approval = Signal[bool]("approval")
effects: list[str] = []


@dataclass(frozen=True)
class Invoice:
    order: int
    due: date
    note: str


@app.job(name="note", keep_result="7d")
def note(text: str) -> str:
    effects.append(text)
    return text


@app.job(name="invoice", queue="billing", lock="order:{order}", limit="partner")
def invoice(input: Invoice) -> None:
    effects.append(f"invoice {input.order} {input.due} {input.note}")


@app.job(name="flaky", backoff=Backoff(base=60, cap=60))
def flaky(ctx: Context, name: str) -> None:
    if ctx.attempt == 1:
        raise ConnectionError
    effects.append(f"{name}, attempt {ctx.attempt}")


@app.job(name="doomed", max_attempts=1)
def doomed() -> None:
    raise ValueError


@app.job(name="summary")
def summary(batch: BatchEnded) -> None:
    effects.append(f"batch of {batch.succeeded}")


def charge(order: str) -> str:
    effects.append(f"charge {order}")
    return f"receipt {order}"


@app.job(name="fulfil")
def fulfil(ctx: Context, waits_for: str) -> None:
    receipt = ctx.step("charge", charge, waits_for)
    if waits_for == "time":
        ctx.sleep("cool off", "1h")
    elif waits_for == "child":
        ctx.child("label", note.using(delay="1h").prepare("child"))
    else:
        assert ctx.wait_signal("approval", approval, timeout="3d")
    effects.append(f"shipped with {receipt}")


def pay(invoice: int) -> Decimal:
    effects.append(f"pay {invoice}")
    return Decimal("1.50")


@app.job(name="pay_all")
def pay_all(ctx: Context) -> None:
    """Leave digests, a result's type and the note of an enqueue, which the migration `step_checks` has added."""
    total = sum(ctx.step(f"pay:{n}", pay, invoice) for n, invoice in enumerate([41, 42]))
    note.enqueue("receipt")
    ctx.sleep("settle", "1h")
    effects.append(f"paid {total}")


@app.job(name="book")
def book(ctx: Context) -> None:
    ctx.add_compensation("refund", note.prepare("refund"))
    ctx.sleep("travel", "1d")


@app.job(name="nightly", schedule=Cron("0 3 * * *", timezone="Europe/Berlin"))
def nightly(ctx: Context) -> None:
    effects.append(f"nightly {ctx.run_at:%d %H:%M}")


def leave_work(t: TestApp) -> None:
    """Leave work that waits in each way."""
    note.using(key="finished").enqueue("finished")
    doomed.enqueue()
    flaky.enqueue("retried")
    for waits_for in ("time", "child", "signal", "sent signal"):
        fulfil.using(key=waits_for).enqueue(waits_for)
    with app.batch(then=summary) as batch:
        note.using(batch=batch).enqueue("early member")
        note.using(batch=batch, delay="1h").enqueue("late member")
    app.schedules.put("report", note.prepare("report"), Cron("0 8 * * *"))
    saga = book.enqueue()
    pay_all.enqueue()
    t.drain()
    t.jobs.cancel(saga.id)
    fulfil.using(key="sent signal").signal(approval, True)
    note.using(key="due").enqueue("due")
    note.using(delay="1h").enqueue("delayed")
    note.using(expires="1m").enqueue("expired")
    for version in (1, 2):
        note.using(key="edit", debounce="5m").enqueue(f"edit {version}")
    invoice.enqueue(Invoice(7, date(2026, 2, 1), "50% 'off' \\ für 🙂"))
