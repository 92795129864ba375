"""One declaration of each kind, in a module that no view imports."""

from datetime import date, datetime

import sqlalchemy as sa
from django.tasks import task

from rowlock import Context, Lease, Lifecycle, QueueTable, Signal, Ttl
from rowlock.django import app

NUDGE = Signal[int]("nudge")
metadata = sa.MetaData()
inbox, visits = (
    sa.Table(
        name,
        metadata,
        sa.Column("id", sa.Integer, primary_key=True),
        sa.Column("body", sa.Text),
        sa.Column("at", sa.DateTime),
    )
    for name in ("inbox", "visits")
)


@task(aliases=["old_report"])
def report(user=0):
    return user


@task(schedule="0 3 1 1 *")
def yearly(): ...


@app.job(max_attempts=1, timeout=60, name="remind", queue="reminders")
def remind(ctx: Context, day: date, at: datetime) -> None:
    ctx.sleep("pause", "1h")
    report.enqueue(f"{day} {at:%H}")


@app.subscribe(QueueTable(inbox, id="id", payload="body", lease="at", claim=Lease()))
def receive(body: str) -> None: ...


app.queue("spare")
app.limit("bank", concurrency=1)
app.schedule("declared", report.prepare(), "0 4 1 1 *")
app.lifecycle(visits, Lifecycle("transient", ttl=Ttl("at", "1h")))
