"""How articles.py is tested: `pytest examples/articles`. Each test runs on all four databases."""

from collections.abc import Iterator
from datetime import timedelta

import articles
import pytest
from articles import Article, Base, LoginSession, Publish, clean_up_sessions, publish, request_publication, write
from sqlalchemy import select
from sqlalchemy.orm import Session

from rowlock import App
from rowlock.testing import TestApp

pytestmark = pytest.mark.usefixtures("every_database")


@pytest.fixture
def rowlock_app() -> App:
    return articles.app


@pytest.fixture
def session(rowlock_test: TestApp) -> Iterator[Session]:
    Base.metadata.create_all(rowlock_test.engine())
    with Session(rowlock_test.engine()) as session:
        yield session


def published(session: Session) -> list[str]:
    with Session(session.bind) as own:
        return list(own.scalars(select(Article.title).where(Article.published).order_by(Article.id)))


def test_an_article_is_published_once_now_or_later(rowlock_test: TestApp, session: Session) -> None:
    write(session, "Discarded")
    session.rollback()
    rowlock_test.refute_enqueued(publish)

    write(session, "Now")
    later = write(session, "Later", at=rowlock_test.now + timedelta(minutes=10))
    assert not request_publication(session, later).created
    session.commit()
    assert rowlock_test.drain() == 1
    assert published(session) == ["Now"]

    rowlock_test.advance(minutes=10)
    assert rowlock_test.drain() == 1
    assert published(session) == ["Now", "Later"]


@pytest.mark.usefixtures("session")
def test_a_missing_article_is_tried_five_times(rowlock_test: TestApp) -> None:
    job = publish.enqueue(Publish(404))
    for _ in range(5):
        assert rowlock_test.drain() == 1
        rowlock_test.advance(minutes=1)
    assert len(rowlock_test.failures) == 5
    assert rowlock_test.jobs.get(job.id).state == "dead"


def test_sessions_are_cleaned_up_at_the_start_of_every_hour(rowlock_test: TestApp, session: Session) -> None:
    ends = {hour: rowlock_test.now.replace(hour=hour, minute=45, tzinfo=None) for hour in (9, 10, 11)}
    session.add_all(LoginSession(id=hour, expires_at=end) for hour, end in ends.items())
    session.commit()
    assert rowlock_test.drain() == 0  # it is 9:30, and a new schedule makes up nothing

    rowlock_test.advance(hours=2)
    assert rowlock_test.drain() == 2
    assert [f"{each.record.run_at:%H:%M}" for each in rowlock_test.enqueued(clean_up_sessions)] == ["10:00", "11:00"]
    assert session.scalars(select(LoginSession.id)).all() == [11]
