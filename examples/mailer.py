"""Letters that go out from a table, each held by a row lock.

    DATABASE_URL=postgresql://localhost/shop python examples/mailer.py

posts three letters, on PostgreSQL, MariaDB or MySQL: SQLite has no row locks. Without SMTP_HOST they are only printed.
In earnest a worker is a process of its own: `rowlock run mailer:app --processes 1`.

A row lock is the form for short work. The transaction that claims a letter stays open until it is sent, and as the
handler is transactional, what it writes commits with it: the letter leaves the table and its entry in `sent` appears at
the same moment, or neither happens. If the worker dies, the letter is free again at once.

What no database can do is to take back what a mail server has accepted. A letter whose worker died in between is posted
again, with the same Message-ID, by which the receiver drops the second one. test_mailer.py tests this without a server.
"""

import os
import smtplib
import sys
import time
from datetime import datetime
from email.message import EmailMessage
from uuid import UUID, uuid4

from sqlalchemy import String, create_engine, select
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from rowlock import App, Context, Dead, QueueTable, RowLock

DATABASE = os.environ.get("DATABASE_URL", "postgresql://localhost/shop")
app = App(DATABASE)


class Base(DeclarativeBase): ...


class Letter(Base):
    """A letter that is to be sent. It is deleted when it is."""

    __tablename__ = "letter"
    id: Mapped[int] = mapped_column(primary_key=True)
    address: Mapped[str] = mapped_column(String(200))
    subject: Mapped[str] = mapped_column(String(200))
    message_id: Mapped[UUID] = mapped_column(default=uuid4)  # not `id`, which a restored database hands out again
    not_before: Mapped[datetime | None]
    attempt: Mapped[int] = mapped_column(default=1)


class Sent(Base):
    """What was sent."""

    __tablename__ = "sent"
    letter: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    address: Mapped[str] = mapped_column(String(200))


letters = QueueTable(Letter, id="id", run_at="not_before", attempt="attempt", claim=RowLock())
undeliverable = Base.metadata.tables["letter"].to_metadata(Base.metadata, name="undeliverable")  # the same columns


@app.subscribe(letters, workers=4, timeout=30, transactional=True, max_attempts=5, dead_letter=undeliverable)
def send(letter: Letter, ctx: Context) -> Dead | None:
    """Posts one letter. What it raises is a failed attempt: the letter waits longer each time, and is tried again."""
    if "@" not in letter.address:
        return Dead("no address")
    message = EmailMessage()
    message["Message-ID"] = f"<{letter.message_id}@shop.example>"
    message["From"], message["To"], message["Subject"] = "shop@shop.example", letter.address, letter.subject
    post(message)
    ctx.session.add(Sent(letter=letter.id, address=letter.address))
    return None


def post(message: EmailMessage) -> None:
    """Returns when the mail server has accepted the letter."""
    if host := os.environ.get("SMTP_HOST"):
        with smtplib.SMTP(host, timeout=10) as server:
            server.send_message(message)
    print(f"To {message['To']}: {message['Subject']}", flush=True)


def main() -> None:
    if "DATABASE_URL" not in os.environ:
        sys.exit(
            "This example needs a server: DATABASE_URL=postgresql://… or mariadb+pymysql://… (see its first lines)"
        )
    engine = create_engine(DATABASE)
    Base.metadata.create_all(engine)
    with Session(engine) as session, session.begin():
        for name in ("ann", "bob", "cleo"):
            session.add(Letter(address=f"{name}@example.org", subject="Welcome"))

    with app.worker_thread(), engine.connect() as connection:
        while connection.scalar(select(Letter.id).limit(1)):
            connection.rollback()  # the next look is to see what has changed
            time.sleep(0.1)
    print("All letters are sent.")


if __name__ == "__main__":
    main()
