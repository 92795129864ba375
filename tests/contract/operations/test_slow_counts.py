"""A slow count isn't an outage, and a hang is still reported. The time between scrapes is simulated."""

import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from rowlock import App
from rowlock.store import workers
from rowlock.worker.process.endpoint import backlog, cached_read
from rowlock.worker.process.endpoint.exposition import text
from rowlock.worker.process.endpoint.reporter import Reporter
from support.metrics import counted
from support.waiting import BOUND, wait_until

any_database = pytest.mark.databases("sqlite", reason="H6: about threads and time")


class Scraper:
    """A Prometheus whose scrapes wait for every read that isn't held."""

    def __init__(self, app: App, monkeypatch: pytest.MonkeyPatch) -> None:
        self.held: list[threading.Thread] = []
        self._backlog = backlog.Backlog(app)
        self._monkeypatch = monkeypatch
        self._released = threading.Event()
        self._skipped_s = 0.0
        monkeypatch.setattr(cached_read, "TIMEOUT_S", 0)
        for module in (backlog, cached_read):
            monkeypatch.setattr(module, "monotonic", lambda: time.monotonic() + self._skipped_s)

    def hold(self, module: Any, name: str) -> None:
        """Make each call of a function wait for the next `release`."""
        function = getattr(module, name)

        def held(*args: Any) -> Any:
            released = self._released
            self.held.append(threading.current_thread())
            released.wait(BOUND)
            return function(*args)

        self._monkeypatch.setattr(module, name, held)

    def release(self) -> None:
        self._released.set()
        while self.held:
            self.held.pop().join(BOUND)
        self._released = threading.Event()

    def scrape(self, after_s: float = 0) -> list[float]:
        """Return whether the database is up, whether it is counted, and the number of jobs."""
        self._skipped_s += after_s
        for _ in ("check", "count"):
            self._backlog.read()
            wait_until(lambda: all(t in self.held for t in threading.enumerate() if t.name == "rowlock-backlog"))
        values = {each.name: each.value() for each in self._backlog.read()}
        return [values[f"rowlock_{name}"] for name in ("database_up", "database_counted", "jobs")]


@pytest.fixture
def scraper(app: App, ping: Any, monkeypatch: pytest.MonkeyPatch) -> Iterator[Scraper]:
    ping.enqueue()
    made = Scraper(app, monkeypatch)
    yield made
    made.release()


@any_database
@pytest.mark.parametrize("interval_s", [60, 600])
def test_the_next_scrape_gets_a_slow_count(scraper: Scraper, ping: Any, interval_s: int) -> None:  # contract: H6
    scraper.hold(backlog, "count_jobs")
    assert scraper.scrape() == [1, 0, 0]
    scraper.release()
    ping.enqueue()
    assert scraper.scrape(interval_s) == [1, 1, 1]
    assert scraper.scrape(120) == [1, 1, 1]
    assert len(scraper.held) == 1
    scraper.release()
    assert scraper.scrape(interval_s) == [1, 1, 2]


@any_database
def test_a_hung_count_is_reported_and_started_again(scraper: Scraper) -> None:  # contract: H6
    scraper.scrape()
    scraper.hold(backlog, "count_jobs")
    assert scraper.scrape(60) == [1, 1, 1]
    assert scraper.scrape(300) == scraper.scrape(60) == [1, 0, 0]
    assert len(scraper.held) == 2


@any_database
def test_a_count_that_times_out_is_no_outage(scraper: Scraper, monkeypatch: pytest.MonkeyPatch) -> None:  # contract: H6
    def time_out(*_: Any) -> None:
        raise TimeoutError

    scraper.scrape()
    monkeypatch.setattr(backlog, "count_jobs", time_out)
    assert scraper.scrape(60) == [1, 0, 0]


@any_database
def test_a_database_that_hangs_is_down_until_it_answers(scraper: Scraper) -> None:  # contract: H6
    scraper.scrape()
    scraper.hold(backlog, "count_jobs")
    scraper.hold(workers, "list_")
    assert scraper.scrape(60) == [1, 1, 1]
    assert scraper.scrape(15) == scraper.scrape(60) == [0, 0, 0]
    scraper.release()
    assert scraper.scrape() == [1, 1, 1]


@pytest.mark.sql
@pytest.mark.databases("postgresql", reason="V3: SQLite has no schemas")
def test_a_worker_counts_its_schemas_and_reports_those_without_a_worker(
    app_factory: Callable[..., App], database_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: H6, V4
    monkeypatch.setattr(cached_read, "TIMEOUT_S", BOUND)
    database = {"url": database_url, "schemas": ["a", "b"]}
    app = app_factory(settings={"database": {"default": database}, "runtime": {"schemas": ["a"]}})

    @app.job(name="note", max_attempts=1, timeout=30)
    def note() -> None: ...

    for schema in "abb":
        note.using(schema=schema).enqueue()
    db = app.databases["default"]
    db.run(workers.write_alive, "alive", "1", {}, tenants=["a"])
    db.run(workers.write_alive, "killed", "1", {}, tenants=["a", "b"], hangs=True)
    db.run(workers.write_alive, "stopped", "1", {}, tenants=["b"])
    db.run(workers.write_end, ["stopped"])

    lines = text(Reporter(app, app.health, dict).report().metrics).splitlines()

    assert 'rowlock_jobs{queue="default",state="due"} 1' in lines
    assert 'rowlock_schema_workers{database="default.a"} 1' in lines
    assert [line for line in lines if "default.b" in line] == ['rowlock_schema_workers{database="default.b"} 0']
    assert [each.value() for each in counted(app) if each.name == "rowlock_jobs"] == [3]  # as in the dashboard
