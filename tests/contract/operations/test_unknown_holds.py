"""A job with the `hold` of a newer Rowlock is left alone, unless somebody cancels it (S1)."""

from datetime import timedelta
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

from rowlock import App, State
from rowlock.errors import InvalidState
from rowlock.features.steps.waking import make_due
from rowlock.store.jobs.expiry import cancel_expired
from rowlock.store.jobs.known_jobs import block_unknown
from rowlock.types import Reason
from support.jobtable import JobTable
from support.visitor import Visitor, by_name

pytestmark = [pytest.mark.sql, pytest.mark.rest]

HELD = {"hold": "approval", "wait_key": "held"}
HOUR = timedelta(hours=1)


def held_jobs(table: JobTable) -> list[int]:
    """Add jobs on hold that would otherwise be claimed, blocked, woken, expired, exhausted or invalid."""
    now = table.now()
    kinds: list[dict[str, Any]] = [
        {},
        {"run_at": None},
        {"run_at": now + HOUR},
        {"expires_at": now - HOUR},
        {"attempt": 5},
        {"max_attempts": 0},
        {"lock_name": "a"},
        {"compensation": "outstanding"},
    ]
    return [id for kind in kinds for id in table.add(**HELD, **kind)]


def test_a_worker_leaves_it_alone(table: JobTable) -> None:  # contract: S1
    ids = held_jobs(table)
    before = table.rows(ids)
    [expired], [exhausted] = table.add(expires_at=table.now() - HOUR), table.add(attempt=5)
    page = table.db.run(cancel_expired)
    assert ([each.id for each in page.cancelled], page.locked) == ([expired], 0)
    assert [each.id for each in table.fail_exhausted(limit=1)] == [exhausted]
    assert (table.claim(10), table.peek().due) == ([], False)
    [unknown] = table.add()
    assert [each.id for each in table.db.run(block_unknown, (), 0)] == [unknown]
    table.db.run(make_due, table.rows(ids))
    assert table.rows(ids) == before


def test_a_claim_skips_a_job_that_was_held_after_it_was_chosen(table: JobTable) -> None:  # contract: S1
    ids, scope = table.add(2), table.scope()
    [first] = table.claim()  # stores the worker's versions
    ids = [id for id in [*ids, *table.add()] if id != first.id]
    table.change(ids[0], **HELD)
    chosen: Any = [SimpleNamespace(id=id, job="a", fingerprint=first.fingerprint) for id in ids]

    def take(conn: Any, db: Any) -> list[int]:
        with db.transaction(conn):
            return [each.id for each in db.dialect.take(conn, db, scope, chosen, 2)]

    assert table.db.run(take) == ids[1:]


def test_an_operator_can_only_cancel_it(app: App, table: JobTable) -> None:  # contract: S1
    ids, visitor = held_jobs(table), Visitor(app.dashboard(authorize=by_name))
    before = table.rows(ids)
    for id in ids:
        assert app.jobs.explain(id).reason is Reason.UNKNOWN_HOLD
        assert "approval" in visitor.text(f"/jobs/{id}")
        for change in (app.jobs.run_now, app.jobs.replay, app.jobs.purge, partial(app.jobs.update, priority=1)):
            with pytest.raises(InvalidState):
                change(id)
    assert app.jobs.run_now(queue="default").count == app.jobs.prioritize(queue="default", to=1).count == 0
    assert len(app.jobs.list().items) == len(ids)
    app.status()
    for page in ("/", "/jobs", "/jobs?state=waiting", "/jobs?state=due", "/queues"):
        visitor.text(page)
    assert table.rows(ids) == before
    assert [app.jobs.cancel(id) for id in ids] == [*[State.CANCELLED] * (len(ids) - 1), State.PENDING]
    assert [row.hold for row in table.rows(ids)] == [*[None] * (len(ids) - 1), "compensation"]


@pytest.mark.parametrize("state", ["pending", "dead"])
def test_an_unknown_phase_of_compensation_refuses_every_change(app: App, table: JobTable, state: str) -> None:
    [id] = table.add(state=state, compensation="paused")
    before, visitor = table.rows(), Visitor(app.dashboard(authorize=by_name))
    visitor.text(f"/jobs/{id}")
    app.jobs.explain(id)
    for change in (app.jobs.run_now, app.jobs.replay, app.jobs.purge, app.jobs.cancel):
        with pytest.raises(InvalidState):
            change(id)
    assert table.rows() == before


def test_it_keeps_its_key_and_its_arguments(app: App, ping: Any, table: JobTable) -> None:  # contract: S1
    id = ping.using(key="k").enqueue().id
    table.change(id, **HELD)
    before = table.rows()
    assert ping.using(key="k").enqueue().id == id
    ping.using(key="k", debounce="1ms").enqueue()
    assert app.run_burst()
    assert table.rows() == before
    assert app.jobs.explain(id).facts["successor"]
