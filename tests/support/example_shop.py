"""The names that the docstrings' examples take for granted. `support.examples` runs this file anew for each of them."""

# ruff: noqa: F401 - the examples use these imports

from datetime import datetime
from types import SimpleNamespace

from fastapi import FastAPI, Request
from sqlalchemy import NullPool, create_engine
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from rowlock import (
    Access,
    AdvisoryLock,
    App,
    Archive,
    Backoff,
    Context,
    Cron,
    Dead,
    Every,
    JobGroup,
    Lease,
    Lifecycle,
    Published,
    QueueTable,
    Retention,
    Retry,
    RowLock,
    Signal,
    Snooze,
    Ttl,
)
from rowlock.testing import TestApp
from support.examples import BAD_ID

app = App("sqlite:///shop.db", max_attempts=3, timeout=60)
engine = create_engine("sqlite:///shop.db", poolclass=NullPool)
async_engine = create_async_engine("sqlite+aiosqlite:///shop.db", poolclass=NullPool)


class Base(DeclarativeBase): ...


class Order(Base):
    __tablename__ = "customer_order"
    id: Mapped[int] = mapped_column(primary_key=True)


class MailColumns:
    id: Mapped[int] = mapped_column(primary_key=True)
    account: Mapped[int]
    body: Mapped[str]
    status: Mapped[str | None]
    created_at: Mapped[datetime | None]
    not_before: Mapped[datetime | None]
    locked_until: Mapped[datetime | None]
    sent_at: Mapped[datetime | None]


class Mail(MailColumns, Base):
    __tablename__ = "mail"


class OldMail(MailColumns, Base):
    __tablename__ = "old_mail"


# --- the shop's own functions -----------------------------------------------------------------------------------


def send_mail(text: str) -> None: ...
def transcode(video: int) -> None: ...
def import_page(page: int) -> None: ...
def download_prices() -> None: ...
def ship(order: int, payment: str) -> None: ...


def charge(order: int) -> str:
    return f"payment-{order}"


def is_paid(order: int) -> bool:
    return order != BAD_ID


def has_address(order: int) -> bool:
    return order != BAD_ID


def post_receipt(order: int) -> SimpleNamespace:
    return SimpleNamespace(status_code=503 if order == BAD_ID else 200, raise_for_status=lambda: None)


def current_user(request: Request) -> SimpleNamespace:
    return SimpleNamespace(name="ann", is_staff=True)


# --- its jobs ---------------------------------------------------------------------------------------------------


@app.job
def send_invoice(order: int) -> None: ...


@app.job
def remind(order: int) -> None: ...


@app.job
def refund(order: int) -> None: ...


@app.job
def report(region: str, pdf: bool = False) -> None: ...


@app.job
def digest(user: int) -> None: ...


@app.job
def thumbnail(image: int) -> None: ...


@app.job
def publish_album(album: int) -> None: ...


@app.job(keep_result="1h")
def add(a: int, b: int) -> int:
    return a + b


@app.job(keep_result="1h")
def create_label(parcel: int) -> str:
    return f"label-{parcel}"


@app.job
def fulfil(ctx: Context, order: int) -> None:
    ctx.wait_signal("review", Signal[bool]("approval"), timeout="3d")


@app.job
def checkout(ctx: Context, order: int) -> None:
    ctx.publish("paid", Published[str]("status"), "paid")


app.migrate()
Base.metadata.create_all(engine)
