"""How digests.py is tested: `pytest examples/test_digests.py`. Each test runs on all four databases."""

import digests
import pytest
from digests import request_digest, send_digest

from rowlock import App
from rowlock.testing import TestApp

pytestmark = pytest.mark.usefixtures("every_database")


@pytest.fixture
def rowlock_app() -> App:
    return digests.app


def test_after_60_days_at_most_8_jobs_are_left(rowlock_test: TestApp) -> None:
    for _ in range(60):
        rowlock_test.advance(days=1)
        request_digest(rowlock_test.now.date())
        assert rowlock_test.drain() == 1
        assert len(rowlock_test.enqueued(send_digest)) <= 8
        rowlock_test.sweep()
    assert len(rowlock_test.enqueued(send_digest)) == 7


def test_a_dead_job_is_still_there_after_ten_years(rowlock_test: TestApp, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(text: str) -> None:
        raise ConnectionRefusedError

    monkeypatch.setattr(digests, "deliver", refuse)
    job = request_digest(rowlock_test.now.date())
    rowlock_test.drain()
    assert len(rowlock_test.failures) == 1

    rowlock_test.advance(days=3_653)
    rowlock_test.sweep()
    assert rowlock_test.jobs.get(job.id).state == "dead"


def test_a_key_is_a_duplicate_after_23_hours_and_free_after_the_retention(rowlock_test: TestApp) -> None:
    day = rowlock_test.now.date()
    first = request_digest(day)
    assert rowlock_test.drain() == 1

    rowlock_test.advance(hours=23)
    duplicate = request_digest(day)
    assert (duplicate.id, duplicate.created) == (first.id, False)

    rowlock_test.advance(days=7)
    rowlock_test.sweep()
    rowlock_test.refute_enqueued(send_digest)
    assert request_digest(day).created
