"""The pages of jobs and the audit log say what has happened in plain words."""

import re
from collections.abc import Callable, Iterator

import pytest

from rowlock import App, Context, Retry
from rowlock.testing import TestApp
from support.jobtable import JobTable
from support.visitor import EVE, Visitor, by_name


@pytest.fixture
def app() -> App:
    return App("sqlite://", max_attempts=2, timeout=30)


@pytest.fixture
def t(app: App) -> Iterator[TestApp]:
    with TestApp(app, allow_failures=True) as t:
        yield t


@pytest.fixture
def ada(app: App, t: TestApp) -> Visitor:
    return Visitor(app.dashboard(authorize=by_name))


def test_a_command_in_a_jobs_explanation_is_shown_as_code(app: App, ada: Visitor) -> None:  # contract: D1
    @app.job()
    def send() -> None: ...

    page = ada.get(f"/jobs/{send.enqueue().id}").text
    assert "<code>rowlock run</code>" in page
    assert "`" not in page


def test_a_job_that_asked_for_a_retry_has_that_as_its_error(app: App, t: TestApp, ada: Visitor) -> None:  # contract: D1
    @app.job(name="poll")
    def poll() -> None:
        raise Retry("1h")

    poll.enqueue()
    t.drain()
    assert "poll failing asked to run again" in ada.text("/failures")
    assert "retrying asked to run again" in ada.text("/jobs")


def test_a_failed_step_stays_failed_after_its_compensation(app: App, t: TestApp, ada: Visitor) -> None:  # contract: U18
    @app.job()
    def refund() -> None: ...

    @app.job(max_attempts=1)
    def order(ctx: Context) -> None:
        ctx.add_compensation("refund", refund.prepare())
        ctx.step("charge", str)
        ctx.step("ship", int, "no number")

    id = order.enqueue().id
    t.drain()
    t.jobs.cancel(state="dead", ids=[id], by="ann")
    t.drain()
    assert "ship failed" in ada.text(f"/jobs/{id}")
    assert f"ann Started the compensations of job {id} , selected by" in ada.text("/audit")


def test_one_start_under_a_rate_limit_is_singular(app: App, t: TestApp, ada: Visitor) -> None:  # contract: F3
    app.limit("mail", rate=1, every="1h")

    @app.job(limit="mail")
    def send() -> None: ...

    *_, last = (send.enqueue().id for _ in range(2))
    t.drain()
    assert "and 1 has started" in ada.text(f"/jobs/{last}")


def test_a_hidden_reason_has_no_double_brackets(
    app_factory: Callable[..., App], table: JobTable
) -> None:  # contract: D3
    [id] = table.add(state="blocked", error_category="corrupt_payload", error_summary="secret", finished_at=table.now())
    page = Visitor(app_factory().dashboard(authorize=by_name), EVE).text(f"/jobs/{id}")
    assert "can't be decoded" in page
    assert not re.search(r"secret|\(\(", page)
