"""How reports.py is tested: `pytest examples/test_reports.py`. Each test runs on all four databases."""

from datetime import timedelta
from typing import Any

import pytest
import reports
from reports import Report, render, report_job

from rowlock import App
from rowlock.testing import TestApp

pytestmark = pytest.mark.usefixtures("every_database")
MINUTE = timedelta(minutes=1)


@pytest.fixture
def rowlock_app() -> App:
    """What the fixture `rowlock_test` tests. A project says it once, in pytest's settings: `rowlock_app = "…"`."""
    return reports.app


@pytest.fixture
def case(rowlock_test: TestApp) -> TestApp:
    """A test case in which a report of five pages is ordered."""
    rowlock_test.drain()  # runs the start hook, which creates the table
    with rowlock_test.engine().begin() as connection:
        render.insert(Report("Sales", pages=5), connection=connection)
    return rowlock_test


def rows(case: TestApp) -> list[Any]:
    with case.engine().connect() as connection:
        return list(connection.execute(report_job.select()))


def test_a_report_renders_for_five_minutes_under_a_lease_of_one(case: TestApp, monkeypatch: pytest.MonkeyPatch) -> None:
    began, lease_ends = case.now.replace(tzinfo=None), []

    def take_a_minute(report: Report, page: int) -> None:
        [row] = rows(case)
        lease_ends.append(row.locked_until - began)
        case.advance(MINUTE)  # renews the lease on the way, as a worker does

    monkeypatch.setattr(reports, "render_page", take_a_minute)
    assert case.drain() == 1
    assert lease_ends == [page * MINUTE for page in (1, 2, 3, 4, 5)]
    assert rows(case) == []


def test_a_report_that_fails_is_rendered_again(
    case: TestApp, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    pages = []

    def at_first_without_paper(report: Report, page: int) -> None:
        pages.append(page)
        if len(pages) == 1:
            raise OSError("no paper")

    monkeypatch.setattr(reports, "render_page", at_first_without_paper)
    assert case.drain() == 1
    assert [str(failure.exception) for failure in case.failures] == ["no paper"]
    assert len(rows(case)) == 1

    case.advance(MINUTE)
    assert case.drain() == 1
    assert pages == [1, 1, 2, 3, 4, 5]
    assert "Sales: page 5 of 5 (attempt 2)" in capsys.readouterr().out
    assert rows(case) == []
