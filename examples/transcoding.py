"""Videos that are transcoded one at a time for each account, held by a lock on the account.

    python examples/transcoding.py

transcodes six videos of two accounts: those of one account run one after the other, the accounts side by side. The rows
are in videos.db, in the folder you are in; DATABASE_URL names another database.

The key of an advisory lock is a text with columns in it. Whoever works on a row holds its key, over all workers of the
database, so nobody can fill the machines with the videos of one account. Another key waits for nothing. On SQLite one
process serves such a queue, and a second one is refused. test_transcoding.py tests the handler and its key.
"""

import os
import time
from datetime import datetime

from sqlalchemy import String, create_engine, select
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from rowlock import AdvisoryLock, App, Context, QueueTable

DATABASE = os.environ.get("DATABASE_URL", "sqlite:///videos.db")
app = App(DATABASE)


class Base(DeclarativeBase): ...


class Video(Base):
    """An uploaded video."""

    __tablename__ = "video"
    id: Mapped[int] = mapped_column(primary_key=True)
    account: Mapped[int]
    title: Mapped[str] = mapped_column(String(200))
    attempt: Mapped[int] = mapped_column(default=1)
    watchable_since: Mapped[datetime | None]


videos = QueueTable(
    Video, id="id", attempt="attempt", processed_at="watchable_since", claim=AdvisoryLock("account-{account}")
)


@app.subscribe(videos, workers=4, timeout=600)
def transcode(video: Video, ctx: Context) -> None:
    """Transcodes one video; `ctx.key` is the key that it holds, "account-7" say."""
    print(f"{ctx.key}: {video.title} begins", flush=True)
    encode(video)
    print(f"{ctx.key}: {video.title} is done", flush=True)


def encode(video: Video) -> None:
    """What takes its time, and all that the machine has."""
    time.sleep(0.4)


def main() -> None:
    engine = create_engine(DATABASE)
    Base.metadata.create_all(engine)
    with Session(engine) as session, session.begin():
        for title in ("Holiday", "Birthday", "Cat"):
            session.add_all([Video(account=1, title=f"{title} 1"), Video(account=2, title=f"{title} 2")])

    unfinished = select(Video.id).where(Video.watchable_since.is_(None)).limit(1)
    with app.worker_thread(), engine.connect() as connection:
        while connection.scalar(unfinished):
            connection.rollback()  # the next look is to see what has changed
            time.sleep(0.1)
    print("All videos can be watched.")


if __name__ == "__main__":
    main()
