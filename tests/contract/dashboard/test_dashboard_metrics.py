"""The dashboard serves the metrics that come from the database, behind its access rules."""

from collections.abc import Callable
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import Access, App
from rowlock.store.workers import write_alive
from rowlock.worker.process.endpoint import cached_read
from support.visitor import Visitor, by_name
from support.waiting import BOUND

PASSWORD = "a long enough pässword"
http_only = pytest.mark.databases("sqlite", reason="D3: about requests")


@pytest.fixture(autouse=True)
def always_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make each scrape count again, and wait for the result."""
    monkeypatch.setattr(cached_read, "TIMEOUT_S", BOUND)
    monkeypatch.setattr(cached_read, "FRESH_S", 0)


def test_the_backlog_is_there_without_a_worker(app: App, ping: Any) -> None:  # contract: H6
    ping.enqueue()
    eve = Visitor(app.dashboard(authorize=by_name), "eve")
    assert {
        'rowlock_jobs{queue="default",state="due"} 1',
        'rowlock_workers{database="default"} 0',
        'rowlock_database_up{database="default"} 1',
    } <= set(eve.get("/metrics").text.splitlines())
    app.databases["default"].run(write_alive, "host:7", "1.0", {"default": 3})
    assert 'rowlock_workers{database="default"} 1' in eve.get("/metrics").text


@http_only
def test_metrics_need_the_right_to_see_all_schemas(app: App) -> None:  # contract: H6, D3
    assert Visitor(app.dashboard(authorize=by_name), None).get("/metrics", authorization="Bearer x").status_code == 403
    limited = app.dashboard(authorize=lambda _: Access("eve", schemas=["default"]))
    assert Visitor(limited).get("/metrics").status_code == 403


@http_only
def test_a_scraper_sends_the_password_and_cant_guess_it(app_factory: Callable[..., App], database_url: str) -> None:
    # contract: H6, D3
    app = app_factory(settings={"database": {"default": {"url": database_url}}, "web": {"password": PASSWORD}})
    client = Visitor(app.dashboard()).client

    def scrape(password: str) -> int:
        return client.get("/metrics", headers={b"authorization": f"Bearer {password}".encode()}).status_code

    assert (client.get("/metrics").status_code, scrape(PASSWORD)) == (403, 200)
    assert [scrape("guess") for _ in range(11)] == [403] * 10 + [429]


@http_only
def test_an_outage_is_a_metric_and_one_log_line(app: App, engine: sa.Engine, caplog: pytest.LogCaptureFixture) -> None:
    # contract: H6
    eve = Visitor(app.dashboard(authorize=by_name), "eve")
    with engine.begin() as conn:
        conn.exec_driver_sql("ALTER TABLE rowlock_job RENAME TO gone")
    for _ in range(3):
        text = eve.get("/metrics").text
        assert 'rowlock_database_up{database="default"} 0' in text
        assert "rowlock_jobs{" not in text
    assert [(line.levelname, line.exc_info) for line in caplog.records if line.name == "rowlock"] == [("WARNING", None)]
    with engine.begin() as conn:
        conn.exec_driver_sql("ALTER TABLE gone RENAME TO rowlock_job")
    assert 'rowlock_database_up{database="default"} 1' in eve.get("/metrics").text
