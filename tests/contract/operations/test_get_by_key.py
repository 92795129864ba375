"""Finding one job by its name and key (O1)."""

from collections.abc import Callable
from typing import Any
from uuid import uuid4

import pytest

from rowlock import App
from rowlock.errors import ArgumentError, NotFound
from support.jobtable import JobTable

pytestmark = pytest.mark.citus

ENDED = ("succeeded", "dead", "blocked", "cancelled")


@pytest.fixture
def app(app_factory: Callable[..., App], table: JobTable) -> App:
    return app_factory()


def add(table: JobTable, state: str, key: str | None, job: str = "bill") -> int:
    return table.add(job=job, key=key, state=state, finished_at=table.now() if state in ENDED else None)[0]


@pytest.mark.sql
async def test_a_key_finds_its_job_in_every_state(app: App, table: JobTable) -> None:  # contract: O1
    ids = {f"{state}:é": add(table, state, f"{state}:é") for state in ("pending", *ENDED)}
    ids["running"] = table.running(job="bill", key="running")[0].id
    for state in "pending", *ENDED:
        add(table, state, f"{state}:é", job="other")
    for key, id in ids.items():
        assert app.jobs.get(job="bill", key=key) == await app.jobs.aget(job="bill", key=key) == app.jobs.get(id)


def test_the_holder_of_a_key_comes_first_and_then_the_newest_job(app: App, table: JobTable) -> None:  # contract: O1
    first = add(table, "dead", "k")
    for state in "succeeded", "cancelled", "blocked", "succeeded", "dead":
        id = add(table, state, "k")
        assert app.jobs.get(job="bill", key="k").id == id, state
    app.jobs.replay(first)
    assert app.jobs.get(job="bill", key="k").id == first


def test_a_key_is_found_as_it_was_enqueued_and_under_an_alias(app: App, table: JobTable) -> None:  # contract: O1
    @app.job(name="shop.bill", aliases=["bill"], max_attempts=1, timeout=1)
    def bill() -> None: ...

    for key in 7, uuid4():
        id = bill.using(key=key).enqueue().id
        assert app.jobs.get(job=bill.name, key=key).id == app.jobs.get(job="bill", key=str(key)).id == id
    old = add(table, "dead", "old")
    assert app.jobs.get(job=bill.name, key="old").id == old


@pytest.mark.parametrize("state", ["pending", "succeeded", "dead"])
def test_no_other_key_finds_a_job(app: App, table: JobTable, state: str) -> None:  # contract: O1
    id = add(table, state, "secret")
    add(table, state, None)
    for key in "", "%", "SECRET", "secret ", "sécret", "secre", "None", id, "x" * 1_024:
        with pytest.raises(NotFound, match="No job 'bill' has this key"):
            app.jobs.get(job="bill", key=key)
    for name in "", "Bill", "bill ":
        with pytest.raises(NotFound):
            app.jobs.get(job=name, key="secret")


async def test_a_missing_key_finds_nobodys_job(app: App, table: JobTable) -> None:  # contract: O1
    id = add(table, "succeeded", "secret")
    jobs: Any = app.jobs
    incomplete = {}, {"job": "bill"}, {"key": "secret"}, {"id": id, "key": "k"}, {"id": id, "job": "bill", "key": "k"}
    for arguments in {"job": "bill", "key": None}, {"job": None, "key": "secret"}, {"id": None}, *incomplete:
        with pytest.raises(ArgumentError):
            jobs.get(**arguments)
        with pytest.raises(ArgumentError):
            await jobs.aget(**arguments)
    with pytest.raises(ArgumentError, match=r"key=None.*leave it out"):
        jobs.list(job="bill", key=None)
    with pytest.raises(ArgumentError, match=r"key=None.*leave it out"):
        await jobs.alist(job="bill", key=None, timeout=5)
    assert jobs.list(job="bill", key="").items == []
