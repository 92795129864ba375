"""Filters and text search select the same jobs on every database (O1)."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest

from rowlock import App, BatchEnded, JobGroup
from rowlock.errors import ArgumentError
from support.jobtable import JobTable


@pytest.fixture
def app(jobs: JobGroup, app_factory: Callable[..., App]) -> App:
    @jobs.job(max_attempts=3, timeout=30, name="shop.post")
    def post(text: str) -> None: ...

    @jobs.job(max_attempts=3, timeout=30, name="shop.summary")
    def summary(_ended: BatchEnded) -> None: ...

    return app_factory(jobs)


def ids(app: App, **filter: Any) -> list[int]:
    return sorted(each.id for each in app.jobs.list(**filter).items)


@pytest.mark.sql
def test_pending_jobs_are_due_retrying_or_scheduled(app: App, table: JobTable) -> None:  # contract: O1
    later = table.now() + timedelta(hours=1)
    due = table.add(2) + table.add(attempt=1)
    retrying, scheduled = table.add(2, attempt=1, run_at=later), table.add(run_at=later)
    table.dead(run_at=later)
    assert [ids(app, state=each) for each in ("due", "retrying", "scheduled")] == [due, retrying, scheduled]
    [count] = [each for each in app.jobs.counts() if each.state == "pending"]
    assert (count.due, count.retrying, count.scheduled) == (3, 2, 1)
    assert list(app.jobs.cancel(state="retrying").ids) == retrying
    assert app.audit.list().items[0].detail == {"state": "retrying"}


def test_search_ignores_case_and_has_no_wildcards(app: App) -> None:  # contract: O1
    searches = {
        "Müller": ["MÜLLER", "üll", "POST mü", "text=mü", 'text="Müller"'],
        "Muller": ["muller"],
        "ΟΔΥΣΣΕΥΣ": ["οδυσσευς"],
        "λόγος": ["ΛΌΓΟΣ"],
        "İzmir": ["izmir", "İZMİR"],
        "STRAẞE": ["straße"],
        "ქართული": ["ქართული", "ქართული".upper()],
        "東京🙂": ["京", "🙂"],
        "🙃": ["🙃"],
        "50%s": ["%", "%s"],
        "a_b": ["_", "a_b"],
        "a.b": ["a.b"],
        "[x]*?^$(|-": ["[X]", "*", "?", "^", "$(|-", "]"],
        'C:\\tmp "it\'s"': ["c:\\tmp", "\\", '"it\'s"'],
    }
    stored = {text: app.declared_jobs["shop.post"].enqueue(text).id for text in searches}
    for text, each in searches.items():
        assert {search: ids(app, search=search) for search in each} == {search: [stored[text]] for search in each}
    assert ids(app, search="müller muller") == []
    assert ids(app, search="".join(map(chr, range(0x430, 0x430 + 200)))) == []
    assert ids(app, search="9" * 200) == []


@pytest.mark.sql
def test_search_reads_only_permitted_columns(app: App, table: JobTable) -> None:  # contract: O1, D3
    public = [table.add(**{name: "a.Needle:x"})[0] for name in ("job", "key", "error_class")]
    private = [table.add(**{name: '"needle"'})[0] for name in ("payload", "error_summary", "lock_name")]
    assert ids(app, search="needle") == public + private
    assert ids(app, search="needle", search_payloads=False) == public
    assert ids(app, search=f"#{private[0]}") == ids(app, search=str(private[0]), search_payloads=False) == private[:1]
    assert app.jobs.cancel(search="needle", lock='"needle"').ids == (private[2],)
    assert "needle" not in str(app.audit.list())
    for wrong in ({"search": " "}, {"search": "x" * 201}, {"search": 7}, {"search_payloads": False}, {"batch": "1"}):
        with pytest.raises(ArgumentError):
            app.jobs.cancel(**wrong)


@pytest.mark.sql
def test_filters_for_worker_age_and_batch(app: App, table: JobTable) -> None:  # contract: O1
    old = table.add(claimed_by="web-1:7", created_at=table.now() - timedelta(days=2))
    post = app.declared_jobs["shop.post"]
    with app.batch(then=app.declared_jobs["shop.summary"]) as batch:
        first, other, last = (post.using(batch=each).enqueue("a").id for each in (batch, None, batch))
    assert ids(app, worker="web-1:7") == old
    assert ids(app, since="1d") == [first, other, last]
    assert ids(app, batch=batch.id) == ids(app, batch=batch.id, state="due") == [first, last]
    assert ids(app, batch=batch.id + 1) == []
    assert app.jobs.cancel(batch=batch.id).ids == (first, last)
