"""Finding jobs in the dashboard: the search box, its time limit, the tabs' counts, and links to lists (D5)."""

import html
import re
from collections.abc import Callable
from datetime import timedelta
from typing import Any
from urllib.parse import urlencode

import pytest
import sqlalchemy as sa

from rowlock import App, BatchEnded, JobGroup
from rowlock.store.admin import scan
from rowlock.store.admin.limits import declare_limits
from rowlock.store.workers import write_alive
from rowlock.testing import TestApp
from support.databases import Database
from support.jobtable import JobTable
from support.tenants import Shop
from support.visitor import EVE, Visitor, by_name

REFRESH = {"hx-request": "true"}


@pytest.fixture
def app(jobs: JobGroup, app_factory: Callable[..., App]) -> App:
    @jobs.job(max_attempts=3, timeout=30, name="shop.invoice")
    def invoice(order: int, note: str = "") -> None: ...

    @jobs.job(max_attempts=3, timeout=30, name="shop.summary")
    def summary(_ended: BatchEnded) -> None: ...

    return app_factory(jobs)


@pytest.fixture
def ada(app: App) -> Visitor:
    return Visitor(app.dashboard(authorize=by_name))


@pytest.fixture
def slow_refresh(monkeypatch: pytest.MonkeyPatch) -> None:
    """A refresh stops after three jobs, and a person's request has all the time."""
    for name in ("FILTER_WINDOW", "STATE_WINDOW", "FILTER_SAMPLE", "SEARCH_WINDOW"):
        monkeypatch.setattr(scan, name, 3)
    monkeypatch.setattr("rowlock.web.pages.jobs.REFRESH_TIMEOUT_S", 0)
    monkeypatch.setattr("rowlock.web.pages.jobs.SEARCH_TIMEOUT_S", 600)


@pytest.fixture
def no_time(slow_refresh: None, monkeypatch: pytest.MonkeyPatch) -> None:
    """Every scan stops after three jobs."""
    monkeypatch.setattr("rowlock.web.pages.jobs.SEARCH_TIMEOUT_S", 0)


def listed(visitor: Visitor, path: str) -> list[int]:
    return sorted(map(int, re.findall(r'id="record-(\d+)"', visitor.get(path).text)))


def link(visitor: Visitor, path: str, text: str) -> str:
    [address] = re.findall(rf'href="([^"]*)"[^>]*>{re.escape(text)}</a>', visitor.get(path).text)
    return html.unescape(address)


def shown_arguments(visitor: Visitor, id: int) -> str:
    cell = re.search(rf'id="record-{id}".*?<td class="mono cut"[^>]*>(.*?)<td', visitor.get("/jobs").text, re.DOTALL)
    assert cell
    return html.unescape(re.sub("<[^>]*>", "", cell[1])).strip()


@pytest.mark.sql
def test_search_finds_the_arguments_as_the_list_shows_them(app: App, ada: Visitor) -> None:  # contract: D5, O1
    @app.job(max_attempts=1, timeout=30)
    def ship(
        to: str, size: float = 0, tags: tuple[str, ...] = (), box: dict[str, int | None] | None = None
    ) -> None: ...

    calls: list[dict[str, Any]] = [
        *({"to": to, "size": size} for to, size in [("acme", 47), ("acme", 470), ("globex", 47), ("acme", 1e-7)]),
        *({"to": to} for to in ["Jörg Müller", "Jörg Maier", "Müller Jörg", "Jörg  Müller", "", "a, b=c", "so…, far"]),
        *({"to": to, "size": 1} for to in ['say "a b"', "C:\\a b\\", "a\nb", "/a b?n=4&m=5", "job 7", "🙂 %_*"]),
        *({"to": "x", "tags": tags} for tags in [("a b", "n=4"), ("a b",), ("n=4", "a b"), ("long tag " * 20,)]),
        *({"to": "x", "box": box} for box in [{"a b": 1, "c": None}, {"a b": 1}]),
        # The list cuts a long value, a long line, and a payload that it doesn't read to its end.
        *({"to": "many words " * 9, "size": size} for size in (2, 3)),
        {"to": "\\" * 80, "size": 4},
        {"to": "y" * 70, "tags": ("z" * 70,), "box": {"cut in this name " * 3: 1}},
        {"to": "see /a?n=4 and " * 200},
    ]
    for id in [ship.enqueue(**call).id for call in calls]:
        search = shown_arguments(ada, id)
        assert listed(ada, f"/jobs?{urlencode({'search': search})}") == [id], search


@pytest.mark.sql
def test_search_finds_a_job_as_its_page_and_the_list_name_it(
    app: App, ada: Visitor, table: JobTable
) -> None:  # contract: D5, O1
    id = app.declared_jobs["shop.invoice"].enqueue(1).id
    table.add(job="shop.jobs.other", payload=f'{{"order":{id}}}')
    for search in f"job {id}", f"Job #{id}", f"shop.invoice {id}", f"invoice job {id},":
        assert listed(ada, f"/jobs?{urlencode({'search': search})}") == [id], search
    assert f"The job with this id: shop.invoice {id}" in ada.text(f"/jobs?search=job+{id}")

    [dead] = table.dead(error_summary='no card for name="Jörg Müller" at this partner, so it was refused')
    [cut] = re.findall(r"no card .*?(?:…|\.\.\.)", ada.text("/jobs"))
    assert listed(ada, f"/jobs?{urlencode({'search': cut})}") == [dead]


def test_an_empty_list_names_its_filter(app: App, ada: Visitor) -> None:  # contract: D5
    with app.batch(then=app.declared_jobs["shop.summary"]) as batch:
        id = app.declared_jobs["shop.invoice"].using(batch=batch).enqueue(1).id
    app.queues.pause("mail", by="ann")
    assert "Zed hasn't changed anything in the last 90 days." in ada.text("/audit?by=Zed")
    assert "There are no older entries." in ada.text("/audit?after=1")
    assert "There are no older batches." in ada.text(f"/batches?after={batch.id}")
    assert "No older job matches." in ada.text(f"/jobs?after={id}")
    assert "No older job matches." in ada.text(f"/jobs?state=due&after={id}")
    assert "There were no attempts of job shop.invoice in" in ada.text("/charts?job=shop.invoice")
    assert "There were no attempts in queue mail in" in ada.text("/charts?queue=mail")
    assert "No schedule matches." in ada.text("/schedules?after=z")


@pytest.mark.sql
def test_search_matches_only_what_the_reader_may_see(app: App, ada: Visitor) -> None:  # contract: D5, D3
    invoice = app.declared_jobs["shop.invoice"]
    id, _ = invoice.enqueue(4750, "Müller").id, invoice.enqueue(4751)
    assert listed(ada, "/jobs?search=Order+4750") == [id]
    assert 'order=4750, note="Müller"' in ada.text("/jobs")
    eve = Visitor(app.dashboard(authorize=by_name), EVE)
    assert "4750" not in eve.text("/jobs?search=invoice")
    assert len(listed(eve, "/jobs?search=invoice")) == 2
    for path in ("/jobs?search={}", "/jobs?search={}&search_payloads=True&state=dead"):
        assert eve.text(path.format(4750)).replace("4750", "9999") == eve.text(path.format(9999))
    assert eve.get("/jobs?lock=a").status_code == 403
    assert eve.get("/jobs?header=a%3Db").status_code == 403
    assert 'name="header"' not in eve.get("/jobs").text


@pytest.mark.sql
@pytest.mark.usefixtures("no_time")
@pytest.mark.rest
def test_a_scan_continues_without_gaps_or_repeats(app: App, table: JobTable) -> None:  # contract: O1
    for n in range(40):
        name = "hit" if n % 11 < 4 else "miss"
        table.add(job=name, lock_name=name, error_class=name, state=("pending", "dead", "succeeded")[n % 3])
    filters: list[Any] = [{"search": "HIT", "state": each} for each in (None, "due", "dead", "succeeded")]
    for filter in (*filters, {"job": "hit"}, {"state": "due", "lock": "hit"}, {"state": "due", "error_class": "hit"}):
        for timeout, limit in ((0, 2), (0, 50), (600, 3)):
            pages = [app.jobs.list(timeout=timeout, limit=limit, **filter)]
            while pages[-1].next:
                pages.append(app.jobs.list(timeout=timeout, limit=limit, after=pages[-1].next, **filter))
            assert [each for page in pages for each in page.items] == app.jobs.list(**filter).items
            assert any(page.searched_to for page in pages) == (timeout == 0)
            assert all(pages[:-1])  # O11: a page that is empty so far doesn't say that no job matches


@pytest.mark.rest
@pytest.mark.usefixtures("no_time")
def test_a_search_says_how_far_it_got(ada: Visitor, table: JobTable) -> None:  # contract: D5
    old = table.add(key="order:7", lock_name="ann")
    newer = table.add(3, created_at=table.now() - timedelta(hours=5))
    for path in ("/jobs?search=order", "/jobs?lock=ann"):
        assert f"It searched back to job {newer[0]}, enqueued 5 h ago" in ada.text(path)
        assert re.search(r"Due [01]\+ .* No job matches so far", ada.text(path))
        more = link(ada, path, "Keep searching")
        assert listed(ada, more) == old
        assert "time limit" not in ada.text(more)
    assert link(ada, f"/jobs?search={old[0]}", f"a {old[0]}") == f"/jobs/{old[0]}"


@pytest.mark.usefixtures("no_time")
def test_a_key_is_listed_and_counted_without_a_search(ada: Visitor, table: JobTable) -> None:  # contract: D5
    old = table.add(key="order:7")
    table.add(8)
    assert listed(ada, "/jobs?key=order:7") == old
    assert "Due 1 Retrying" in ada.text("/jobs?key=order:7")
    assert "time limit" not in ada.text("/jobs?key=order:7")


@pytest.mark.usefixtures("slow_refresh")
def test_a_filter_finds_jobs_that_a_refresh_has_no_time_for(
    ada: Visitor, table: JobTable, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: D5
    monkeypatch.setattr("rowlock.web.pages.jobs.PAGE_SIZE", 1)
    ids: list[int] = []
    for _ in range(2):
        ids += table.add(job="rare", queue="mail", lock_name="ann", headers='{"tag":"vip"}')
        table.add(8)
    for query in ("job=rare", "queue=mail", "header=tag%3Dvip", "lock=ann&state=due"):
        path = f"/jobs?{query}"
        assert listed(ada, path) == ids[1:]
        assert listed(ada, link(ada, path, "Older")) == ids[:1]
        assert "Due 2 Retrying Waiting" in ada.text(path)
        assert "hx-get" not in ada.get(path).text
        assert ada.get(path, **REFRESH).status_code == 204
    assert "Cancel 2 jobs?" in ada.text("/change?action=cancel&job=rare")


@pytest.mark.usefixtures("slow_refresh")
def test_a_quick_filter_stays_live_until_its_jobs_are_too_old(ada: Visitor, table: JobTable) -> None:  # contract: D5
    path = "/jobs?lock=ann"
    [id] = table.add(lock_name="ann")
    assert "hx-get" in ada.get(path).text
    assert f'id="record-{id}"' in ada.get(path, **REFRESH).text
    table.add(8)
    assert ada.get(path, **REFRESH).status_code == 204
    assert listed(ada, path) == [id]


@pytest.mark.databases("postgresql", "mariadb", "mysql", reason="V3: SQLite has no schemas")
@pytest.mark.usefixtures("slow_refresh")
@pytest.mark.rest
def test_small_schemas_dont_shorten_the_search_of_a_large_one(
    app_factory: Callable[..., App], database: Database, engine: sa.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: D5, V6
    large, small = names = [f"{database.parsed.database}{each}" for each in "ab"]
    app = app_factory(settings={"database": {"default": {"url": database.url, "schemas": names}}})
    timeouts: list[float] = []

    @app.job(max_attempts=1, timeout=30)
    def charge() -> None: ...

    def timed_scan(*arguments: Any, **options: Any) -> Any:
        timeouts.append(options["timeout_s"])
        return scan.scan_jobs(*arguments, **options)

    monkeypatch.setattr("rowlock.web.pages.jobs.scan_jobs", timed_scan)
    try:
        ids = {
            name: charge.using(schema=name, key="rare", headers={"tag": "vip"}).enqueue().id for name in (large, small)
        }
        app.enqueue_many([charge.using(schema=large).prepare()] * 8)
        ada = Visitor(app.dashboard(authorize=by_name))
        page = ada.text("/jobs?header=tag%3Dvip")
        assert all(f"{id} default.{name} due rare" in page for name, id in ids.items())
        assert timeouts == [0, 0, 0, 600]
        assert "Due 2 Retrying" in ada.text("/jobs?header=tag%3Dvip&state=dead")
        assert ada.get("/jobs?header=tag%3Dvip", **REFRESH).status_code == 204
    finally:
        with engine.begin() as conn:
            for name in names:
                conn.exec_driver_sql(f"DROP SCHEMA {name}" + (" CASCADE" if engine.name == "postgresql" else ""))


@pytest.mark.rest
def test_tab_counts_follow_the_filter(ada: Visitor, table: JobTable) -> None:  # contract: D5
    later = table.now() + timedelta(hours=1)
    for name in ("hit", "miss"):
        table.add(60, job=name, queue=name)
        table.add(2, job=name, queue=name, run_at=later, attempt=1)
        table.add(3, job=name, queue=name, run_at=later)
        table.dead(4, job=name, queue=name)
    for query in ("job=hit", "queue=hit", "search=HIT", "search=hit&state=retrying", "job=hit&since=1d&state=running"):
        assert "Due 60 Retrying 2 Waiting Scheduled 3 Running Succeeded Dead 4 Blocked" in ada.text(f"/jobs?{query}")
    assert "Filters need the whole name" in ada.text("/jobs?job=hi&state=blocked")
    assert "Filters need the whole name" not in ada.text("/jobs?job=hit&state=blocked")


@pytest.mark.rest
def test_batches_and_workers_link_to_their_jobs(
    app: App, ada: Visitor, table: JobTable, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: D1
    with app.batch(then=app.declared_jobs["shop.summary"]) as batch:
        members = [each.id for each in app.declared_jobs["shop.invoice"].enqueue_many(range(5), batch=batch)]
    for id in members[:2]:
        table.change(id, state="dead")
    table.dead()
    assert listed(ada, f"/batches/{batch.id}") == members
    for path in ("/batches", f"/batches/{batch.id}"):
        assert listed(ada, link(ada, path, "2")) == members[:2]
    assert "Due 3 Retrying Waiting Scheduled Running Succeeded Dead 2" in ada.text(link(ada, "/batches", "2"))
    assert "open 3 0 2 0 0" in ada.text("/batches")
    monkeypatch.setattr("rowlock.features.batches.sql.LIST_COUNTED", 2)
    assert "open 1+ 0+ 2+" in ada.text("/batches")
    [held], _ = table.running(claimed_by="web-1:7"), table.running(claimed_by="web-2:7")
    table.db.run(write_alive, "web-1:7", "1.0", {"default": 3})
    assert listed(ada, link(ada, "/workers", "web-1:7")) == [held.id]


@pytest.mark.rest
def test_lists_survive_any_payload(ada: Visitor, table: JobTable) -> None:  # contract: D5
    for payload in ("", "[" * 3_000, '{"a":"\\ud800"}', "7", '{"a":"' + "ü" * 400_000 + 'end"}'):
        [id] = table.add(payload=payload)
    assert len(ada.text("/jobs")) < 2_000
    assert listed(ada, "/jobs?search=ÜEND") == [id]


@pytest.mark.rest
def test_a_limit_shows_its_per_template(app: App, ada: Visitor, table: JobTable) -> None:  # contract: D1
    app.limit("partner", concurrency=2, per="{customer}")
    table.db.run(declare_limits, app._declared_limits.values())
    assert "partner per {customer}" in ada.text("/limits")


def hidden_fields(page: str, form: str) -> dict[str, str]:
    """Return what the form whose tag contains `form` sends besides its visible fields."""
    [body] = re.findall(rf"(?s)<form[^>]*{form}.*?</form>", page)
    return {name: html.unescape(value) for name, value in re.findall(r'"hidden" name="(\w+)" value="([^"]*)"', body)}


@pytest.mark.sql
def test_a_search_keeps_the_current_filters(app: App, ada: Visitor) -> None:  # contract: D5
    invoice = app.declared_jobs["shop.invoice"]
    queue = 'a "<b> & c '
    wanted = invoice.using(queue=queue, delay="1h").enqueue(4750).id
    invoice.using(queue=queue, delay="1h").enqueue(4751)
    due = invoice.using(queue=queue).enqueue(4750).id
    invoice.using(delay="1h").enqueue(4750)
    filters = {"state": "scheduled", "queue": queue}

    page = ada.get(f"/jobs?{urlencode(filters)}&search=4751&after={wanted}").text
    assert hidden_fields(page, 'id="search"') == filters
    assert listed(ada, f"/jobs?search=4750&{urlencode(filters)}") == [wanted]
    assert f"The job with this id: shop.invoice {due}" in ada.text(f"/jobs?search={due}&{urlencode(filters)}")
    assert hidden_fields(ada.get("/jobs?failing=yes").text, 'id="search"') == {"failing": "yes"}
    assert hidden_fields(ada.get("/jobs?since=30").text, 'id="search"') == {"since": "30"}  # and says why it is wrong
    for path in ("/jobs", f"/jobs/{due}", "/charts?job=shop.invoice"):
        assert hidden_fields(ada.get(path).text, 'id="search"') == {}


def test_the_link_to_all_schemas_keeps_the_filters() -> None:  # contract: D5
    with TestApp(app := Shop(["acme", "globex"]).app):
        ada = Visitor(app.dashboard(authorize=by_name))
        [address] = re.findall(
            r'href="([^"]*)">Show all \d schemas', ada.get("/in/default.acme/jobs?state=dead&batch=7&search=a%26b").text
        )
        assert html.unescape(address) == "/jobs?state=dead&search=a%26b"


@pytest.mark.sql
@pytest.mark.parametrize("customer", ["search=order%3D4", "header=customer%3D4"])
def test_one_customers_pending_jobs_are_cancelled_in_one_go(
    app: App, ada: Visitor, table: JobTable, customer: str
) -> None:  # contract: D2, D5
    def enqueue(number: int) -> list[int]:
        invoice = app.declared_jobs["shop.invoice"].using(headers={"customer": str(number)})
        ids = [invoice.using(delay=delay).enqueue(number).id for delay in (0, "1h", "1h", 0)]
        table.change(ids[1], attempt=1)
        table.change(ids[3], state="dead", error_category="failed", finished_at=table.now())
        return ids

    own, others = enqueue(4), enqueue(42)
    assert "Pending 6 Due 2 Retrying 2 Waiting Scheduled 2" in ada.text("/jobs")
    assert "Pending 3 Due 1 Retrying 1 Waiting Scheduled 1" in ada.text(f"/jobs?{customer}")
    [tab] = re.findall(r'id="tab-pending" href="([^"]*)"', ada.get(f"/jobs?{customer}").text)
    assert listed(ada, html.unescape(tab)) == own[:3]

    preview = ada.get(link(ada, html.unescape(tab), "Cancel all that match…")).text
    assert "Cancel 3 jobs?" in preview
    assert "3 jobs cancelled" in ada.text_after(ada.post("/change", **hidden_fields(preview, 'action="/change"')))
    assert table.states(own) == ["cancelled"] * 3 + ["dead"]
    assert table.states(others) == ["pending"] * 3 + ["dead"]


def test_the_pending_tab_is_exact_if_it_lists_all_its_jobs(
    app: App, ada: Visitor, slow_refresh: None, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: D5
    monkeypatch.setattr(scan, "_GROWTH", 10**9)  # there is no time to count a larger sample
    for _ in range(5):
        app.declared_jobs["shop.invoice"].enqueue(4750)
    assert "Pending 5 Due 5 Retrying" in ada.text("/jobs?search=4750&state=pending")
    assert "Pending 3+ Due 3+" in ada.text("/jobs?search=4750&state=dead")
