"""The dashboard of an application with several databases."""

import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from rowlock import App
from rowlock.testing import TestApp
from rowlock.web import status_cache
from support.visitor import Visitor, by_name
from support.waiting import wait_until

pytestmark = pytest.mark.rest
Create = Callable[..., App]


@pytest.fixture(autouse=True)
def wait_for_each_diagnosis(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(status_cache, "WAIT_S", 600)
    monkeypatch.setattr(status_cache, "REFRESH_AFTER_S", 600)


@pytest.fixture
def create(app_factory: Create, database_url: str, tmp_path: Path) -> Create:
    """Return a factory of applications with a job in the database "west", and the named databases besides."""

    def create(*names: str) -> App:
        urls = {name: f"sqlite:///{tmp_path}/{name}.db" for name in names} | {"west": database_url}
        app = app_factory(settings={"database": {name: {"url": url} for name, url in urls.items()}})

        @app.job(name="send", database="west", max_attempts=1, timeout=30)
        def send() -> None: ...

        return app

    return create


def test_the_overview_reports_problems_in_other_databases(create: Create, monkeypatch: pytest.MonkeyPatch) -> None:
    # contract: D1
    app = create("default")
    id = app.declared_jobs["send"].using(queue="typo").enqueue().id
    ada = Visitor(app.dashboard(authorize=by_name))
    assert "Database west has" in ada.text("/")
    assert "All is" not in ada.text("/")
    assert "Database west has" not in ada.text("/in/west/")

    app.jobs.cancel(id, database="west")
    assert "unserved queue" in ada.text("/")  # cached
    later = status_cache.monotonic() + 3_600
    monkeypatch.setattr(status_cache, "monotonic", lambda: later)
    assert "All is quiet" in ada.text("/")


def test_a_slow_database_neither_blocks_the_overview_nor_counts_as_healthy(
    create: Create, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: D1
    responds, status, calls = threading.Event(), status_cache.status, list[object]()

    def slow_status(*args: Any) -> Any:
        calls.append(args)
        responds.wait()
        return status(*args)

    monkeypatch.setattr(status_cache, "status", slow_status)
    monkeypatch.setattr(status_cache, "WAIT_S", 0)
    ada = Visitor(create("default").dashboard(authorize=by_name))
    try:
        assert all("Checking the other databases" in ada.text("/") for _ in range(2))
    finally:
        responds.set()
    wait_until(lambda: "All is quiet" in ada.text("/"))
    assert len(calls) == 1


def test_the_dashboard_opens_without_a_default_database(create: Create) -> None:  # contract: D1
    ada = Visitor(create("east").dashboard(authorize=by_name))
    for path in ("/", "/jobs", "/queues", "/audit"):
        assert 'aria-current="true">east<' in ada.get(path).text


def test_a_shared_audit_log_links_to_the_database_of_each_job(create: Create) -> None:  # contract: D1, O6
    app = create("default", "telemetry")
    id = app.declared_jobs["send"].enqueue().id
    app.jobs.cancel(id, database="west")
    assert f'"/in/west/jobs/{id}"' in Visitor(app.dashboard(authorize=by_name)).get("/audit").text


def test_a_late_schedule_in_another_database_links_to_its_page(create: Create) -> None:  # contract: D1
    app = create("default")
    with TestApp(app) as t:
        app.schedules.put("digest", app.declared_jobs["send"].prepare(), "0 8 * * *")
        t.advance("2d")
        page = Visitor(app.dashboard(authorize=by_name)).get("/in/west/schedules").text
    assert """href="/in/west/schedule?name=digest">Schedule &#39;digest&#39; is""" in page
