"""Filters and text search select the same jobs on every database (O1)."""

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
from celery import Celery

from rowlock import App, BatchEnded, JobGroup
from rowlock.celery import attach
from rowlock.errors import ArgumentError
from rowlock.store.admin.text_search import TextSearch
from rowlock.web.formatting import short_call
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
        "Müller": ["MÜLLER", "üll", "POST mü", "text=müller", 'text="Müller"'],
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


def test_a_cancel_by_argument_leaves_other_customers_alone(app: App) -> None:  # contract: O1
    @app.job(max_attempts=1, timeout=30)
    def remind(customer: int = 4) -> None: ...

    four, *_ = [remind.enqueue(customer).id for customer in (4, 42, 400, 5)]
    remind.enqueue()  # a default isn't stored
    assert app.jobs.cancel(search="customer=4").ids == (four,)


@pytest.mark.sql
def test_a_named_value_matches_only_as_a_whole(app: App, table: JobTable) -> None:  # contract: O1
    whole = [
        *('{"n":4}', '{"n":4,"a":1}', '{"a":[{"N":"4"}]}'),
        *("n=4", "sync:n=4", '{"url":"/a?n=4&b=2"}', "failed (n=4)\n"),
    ]
    others = [
        *('{"n":42}', '{"n":4.5}', '{"n":-4}', '{"n":"42"}', '{"n":"4,2"}', '{"old_n":4}'),
        *("n=42", "n=4.5", "n=4-a", "old_n=4", '{"url":"/a?n=42"}', '{"token":"xYQ=="}'),
    ]
    stored = {table.add(payload=text)[0]: text for text in whole + others}
    expected = {"n=4": whole, "a?n=42": ['{"url":"/a?n=42"}'], "YQ==": ['{"token":"xYQ=="}']}
    for word, texts in expected.items():
        assert [stored[id] for id in ids(app, search=word)] == texts
        assert list(filter(TextSearch((word,), payloads=True).is_in, stored.values())) == texts
    [keyed], _ = table.add(key="n=4"), table.add(key="n=42")
    assert ids(app, search="n=4", search_payloads=False) == [keyed]


@pytest.mark.sql
def test_a_quoted_value_matches_only_as_a_whole(app: App, table: JobTable) -> None:  # contract: O1
    whole = ['{"to":"a b"}', '{"n":1,"to":"A B"}', 'to="a b"', 'failed for to="a b", twice']
    others = ['{"to":"a bc"}', '{"to":"b a"}', '{"to":"a","n":"b"}', '{"old_to":"a b"}', 'old_to="a b"']
    stored = {table.add(payload=text)[0]: text for text in whole + others}
    assert [stored[id] for id in ids(app, search='to="a b",')] == whole


def test_punctuation_doesnt_widen_a_cancel(app: App) -> None:  # contract: O1
    app.declared_jobs["shop.post"].enqueue("a")
    for search in "text=,", "text=, post", "text=…", 'text="…':
        with pytest.raises(ArgumentError, match="has no value"):
            app.jobs.cancel(search=search)
    for search in ",", "…", "…,", "post …", '"…', ", ,", '"' + "\\" * 199:
        assert not app.jobs.cancel(search=search)


@pytest.mark.sql
def test_a_header_matches_exactly(app: App, table: JobTable) -> None:  # contract: O1
    post = app.declared_jobs["shop.post"]
    values = ["4", "42", "4 ", "", "a", "A", "ä", "Ä", "🙂", "%", "_", "*", "a=b", 'a"\\\n']
    stored = {value: [post.using(headers={"customer": value}).enqueue("").id] for value in values}
    stored["4"].append(post.using(headers={"a": "1", "customer": "4", "z": "2"}).enqueue("").id)
    post.using(headers={"Customer": "4", 'a"customer': "4", "note": '{"customer":"4"}'}).enqueue("customer=4")
    table.add(headers="{damaged \\u0000")
    table.add()
    assert {value: ids(app, header=f"customer={value}") for value in values} == stored
    assert list(app.jobs.cancel(header="customer=4").ids) == stored["4"]
    assert "customer" not in str(app.audit.list())
    for wrong in ("", "customer", "=4", "a=\0", "a=\ud800", {"customer": "4"}):
        with pytest.raises(ArgumentError):
            app.jobs.cancel(state="pending", header=wrong)


@pytest.mark.databases("sqlite", reason="O1: Celery's message is the same on every database")
def test_a_celery_task_is_found_by_a_keyword_or_a_hooks_header(app: App) -> None:  # contract: O1
    with Celery("shop", set_as_current=False) as celery:
        attach(celery, app)

        @celery.task(name="shop.remind", shared=False)
        def remind(customer: int) -> None: ...

        remind.delay(customer=4)
        remind.delay(customer=42)
        remind.apply_async([4], headers={"tenant": "a"})
        app.before_enqueue(lambda _job, headers: headers.update(tenant="a"))
        remind.delay(4)
    by_keyword, _, _, with_header = ids(app)
    assert ids(app, search="customer=4") == [by_keyword]
    assert ids(app, header="tenant=a") == [with_header]


@pytest.mark.databases("sqlite", reason="O1: Celery's message is the same on every database")
def test_a_celery_task_is_found_by_the_arguments_that_the_list_shows(app: App) -> None:  # contract: O1
    with Celery("shop", set_as_current=False) as celery:
        attach(celery, app)

        @celery.task(name="shop.remind", shared=False)
        def remind(*args: Any, **kwargs: Any) -> None: ...

        remind.delay("/a?n=4", "Jörg Müller", [1, 2], 7, note="a b")
        remind.delay("/a?n=4", "Jörg Maier", [1, 2], 7, note="a b")
    first, _ = ids(app)
    assert ids(app, search=short_call(app.jobs.payload(first))) == [first]
