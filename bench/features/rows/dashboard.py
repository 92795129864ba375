"""The dashboard. An item is a page, and the size is the number of stored jobs."""

from collections.abc import Callable

from starlette.testclient import TestClient

from bench.features.harness import Run, row
from bench.features.stored import add_jobs, add_waiting_jobs
from rowlock import Access

LOADS = 3


@row(1_000)
def overview(run: Run) -> None:
    _with_jobs(run, "/", "succeeded")


@row(1_000)
def overview_dead(run: Run) -> None:
    _with_jobs(run, "/", "dead")


@row(1_000)
def overview_due_again(run: Run) -> None:
    _with_jobs(run, "/", "due again")


@row(1_000)
def failures_dead(run: Run) -> None:
    _with_jobs(run, "/failures", "dead", shows="shop.Declined")


@row(1_000)
def failures_due_again(run: Run) -> None:
    _with_jobs(run, "/failures", "due again", shows="shop.Declined")


@row(1_000)
def jobs(run: Run) -> None:
    _with_jobs(run, "/jobs", "succeeded", shows="finish")


@row(1_000)
def workflows(run: Run) -> None:
    _load(run, "/workflows", lambda size: add_waiting_jobs(run, size), shows="in a sleep")


def _with_jobs(run: Run, path: str, state: str, shows: str = "") -> None:
    job = run.job()
    _load(run, path, lambda size: add_jobs(run, job, size, state), shows)


def _load(run: Run, path: str, fill: Callable[[int], None], shows: str) -> None:
    for size in run.sizes[1:]:
        fill(size)
        with TestClient(run.app.dashboard(authorize=lambda _request: Access("bench"))) as browser:
            browser.get(path)  # compiles the templates, and caches the status, which has the row `admin.status`
            with run.measure(LOADS):
                for _ in range(LOADS):
                    assert shows in browser.get(path).raise_for_status().text
