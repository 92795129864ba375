"""Counting and paging jobs in a table with a long history (O1)."""

import random
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest

from rowlock import App, State
from rowlock.errors import ArgumentError
from rowlock.store.admin import by_state, counts
from support.jobtable import JobTable

STATES = ("pending", "running", "succeeded", "dead", "blocked", "cancelled")


@pytest.fixture
def app(app_factory: Callable[..., App], table: JobTable) -> App:
    return app_factory()


def history(table: JobTable, number: int, **weights: int) -> list[dict[str, Any]]:
    """Insert a random mix of jobs in every state and in two queues. Return the rows in id order."""
    now, chance = table.now(), random.Random(7)
    base = {
        "job": "a",
        "fingerprint": "f" * 64,
        "payload": "{}",
        "priority": 100,
        "attempt": 0,
        "max_attempts": 5,
        "timeout_ms": 1_000,
        "created_at": now,
        "handed_back": 0,
        "run_at": now - timedelta(minutes=1),
    }
    rows = [
        {
            **base,
            "state": state,
            "queue": chance.choice(("mail", "web", "web", "web")),
            "lease_expires_at": now + timedelta(hours=1) if state == "running" else None,
            "created_at": now - timedelta(seconds=number - n),
        }
        for n, state in enumerate(chance.choices(list(weights), list(weights.values()), k=number))
    ]
    ids = table.add_rows(rows)
    return [{**row, "id": id_} for row, id_ in zip(rows, ids, strict=True)]


@pytest.mark.sql
@pytest.mark.parametrize("near", [20, 5_000])
def test_each_state_is_paginated_in_order(
    app: App, table: JobTable, monkeypatch: pytest.MonkeyPatch, near: int
) -> None:
    # contract: O1
    monkeypatch.setattr(by_state, "NEAR", near)
    rows = history(table, 200, pending=1, running=1, succeeded=20, dead=3, blocked=1, cancelled=1)
    for state in STATES:
        for queue in (None, "mail"):
            wanted = [row["id"] for row in rows if row["state"] == state and queue in {None, row["queue"]}]
            found: list[int] = []
            page = app.jobs.list(state=state, queue=queue, limit=7)
            while True:
                assert [record.state for record in page.items] == [state] * len(page.items)
                found += [record.id for record in page.items]
                if page.next is None:
                    break
                assert len(page.items) == 7
                page = app.jobs.list(state=state, queue=queue, limit=7, after=page.next)
            assert found == wanted[::-1]
            for size in (40, 300):
                after, oldest = 0, []
                while ids := table.db.run(_oldest, State(state), after, size):
                    oldest += ids
                    after = ids[-1]
                assert oldest == [row["id"] for row in rows if row["state"] == state]


def _oldest(conn: Any, db: Any, state: State, after: int, limit: int) -> list[int]:
    return by_state.oldest(conn, db, [state], [], after=after, limit=limit)


def test_few_ended_records_are_counted(app: App, table: JobTable) -> None:  # contract: O1
    history(table, 400, pending=1, running=1, succeeded=20, dead=3, blocked=1, cancelled=4)
    found = app.jobs.counts()
    assert sum(count.count for count in found) == 400
    assert not any(count.estimated for count in found)


def test_many_ended_records_are_estimated_and_say_so(
    app: App, table: JobTable, monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: O1
    monkeypatch.setattr(counts, "EXACT", 100)
    monkeypatch.setattr(counts, "RUNS", 100)
    monkeypatch.setattr(counts, "RUN", 5)
    rows = history(table, 3_000, pending=1, succeeded=20, dead=2, blocked=1, cancelled=5)
    exact = {
        (queue, state): sum(row["queue"] == queue and row["state"] == state for row in rows)
        for queue in ("mail", "web")
        for state in STATES
    }
    found = {(count.queue, count.state): count for count in app.jobs.counts()}
    for (queue, state), count in exact.items():
        if state in {"succeeded", "cancelled"}:
            assert found[queue, State(state)].estimated
            assert count * 0.7 < found[queue, State(state)].count < count * 1.3
        elif count:
            assert (found[queue, State(state)].count, found[queue, State(state)].estimated) == (count, False)
    assert app.jobs.counts() == tuple(sorted(found.values(), key=lambda count: (count.queue, count.state)))


@pytest.mark.sql
def test_jobs_with_sparse_ids_are_estimated_too(app: App, table: JobTable, monkeypatch: pytest.MonkeyPatch) -> None:
    # contract: O1
    monkeypatch.setattr(counts, "EXACT", 100)
    ids = table.add(50, state="succeeded", queue="a", created_at=table.now() - timedelta(days=1))
    far = max(ids) + 10_000_000
    now = table.now()
    row = {
        "job": "a",
        "fingerprint": "f" * 64,
        "payload": "{}",
        "priority": 100,
        "attempt": 0,
        "max_attempts": 5,
        "timeout_ms": 1_000,
        "created_at": now,
        "handed_back": 0,
        "run_at": now,
        "state": "succeeded",
        "queue": "b",
    }
    table.add_rows([{**row, "id": far + n} for n in range(60)])
    found = app.jobs.counts()
    assert all(count.estimated for count in found)
    assert sum(count.count for count in found) >= 100
    assert {count.queue for count in found} == {"a", "b"}


def test_counts_filter_by_state_and_give_the_oldest_wait(app: App, table: JobTable) -> None:  # contract: O1
    now = table.now()
    table.add(run_at=now - timedelta(minutes=9))
    table.add(run_at=now - timedelta(minutes=5))
    table.add(queue="later", run_at=now + timedelta(minutes=5))
    table.dead()
    found = app.jobs.counts(states=(State.PENDING, State.RUNNING))
    assert [(count.queue, count.count, count.scheduled, count.oldest) for count in found] == [
        ("default", 2, 0, now - timedelta(minutes=9)),
        ("later", 1, 1, None),
    ]


def test_failures_are_grouped_by_job_and_error(app: App, table: JobTable) -> None:  # contract: D1
    now = table.now()
    table.dead(2, job="mail", error_class="Refused", finished_at=now - timedelta(hours=2))
    [latest] = table.dead(job="mail", error_class="Refused", error_summary="503", finished_at=now - timedelta(hours=1))
    table.dead(job="mail", error_class="Bounced")
    table.dead(job="film", error_class="Refused", finished_at=now - timedelta(hours=3))
    table.dead(job="film", state="blocked", error_category="unknown_job", finished_at=now - timedelta(hours=4))
    table.add(job="mail", error_class="Refused")
    found = app.jobs.failures()
    assert [(each.job, each.state, each.category, each.error_class, each.count) for each in found] == [
        ("mail", "dead", "failed", "Bounced", 1),
        ("mail", "dead", "failed", "Refused", 3),
        ("film", "dead", "failed", "Refused", 1),
        ("film", "blocked", "unknown_job", None, 1),
    ]
    refused = found[1]
    assert (refused.first, refused.last) == (now - timedelta(hours=2), now - timedelta(hours=1))
    assert (refused.latest.id, refused.latest.error_summary) == (latest, "503")


def test_states_are_counted_by_name_and_anything_else_is_refused(app: App, table: JobTable) -> None:
    # contract: O11
    table.add(run_at=table.now() + timedelta(hours=1))

    def of_queues(states: Any) -> list[counts.Count]:
        return [each for queue in app.queues.list(states=states) for each in queue.counts]

    for count in (app.jobs.counts, of_queues):
        for states in (["pending"], ["pending", State.PENDING], map(State, ["pending", "dead"])):
            assert [(each.count, each.due) for each in count(states=states)] == [(1, 0)]
        for states in ("dead", "", State.DEAD, None, ["failed"], ["scheduled"], ["dead", "it's"], [["dead"]]):
            with pytest.raises(ArgumentError, match="states"):
                count(states=states)
