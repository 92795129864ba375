"""The dashboard over HTTP: what its pages show, who may do what, and what that does to the records (D, Z3)."""

import json
import re
import threading
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import Any
from urllib.parse import urlencode

import pytest
from starlette.exceptions import HTTPException

from rowlock import Access, App, Backoff, BatchEnded, Context, JobGroup
from rowlock.errors import DeclarationError
from rowlock.model.jobs.limits import read_limit
from rowlock.store import schema
from rowlock.store.admin import failures
from rowlock.store.admin.limits import declare_limits
from rowlock.store.history import Counters, add_counters
from rowlock.store.workers import write_alive
from rowlock.web.authentication import TokenGuard
from rowlock.web.dashboard import dashboard
from support.crawler import targets_in
from support.jobtable import JobTable
from support.visitor import ADA, EVE, Visitor, by_name
from support.waiting import wait_until

PAGES = (
    "/",
    "/jobs",
    "/failures",
    "/workflows",
    "/charts",
    "/batches",
    "/queues",
    "/schedules",
    "/limits",
    "/workers",
    "/audit",
)
HOSTILE = "<script>alert(1)</script>\"'><img src=x onerror=alert(1)>{{ 7*7 }}"
PASSWORD = "a long enough password"


@pytest.fixture
def shop(jobs: JobGroup, app_factory: Callable[..., App]) -> App:
    @jobs.job(max_attempts=3, timeout=30, name="post")
    def post(letter: str) -> None: ...

    @jobs.job(max_attempts=1, timeout=30, name="nightly", schedule="30 2 * * *")
    def nightly() -> None: ...

    return app_factory(jobs)


@pytest.fixture
def ada(shop: App) -> Visitor:
    return Visitor(shop.dashboard(authorize=by_name), ADA)


@pytest.fixture
def eve(shop: App) -> Visitor:
    return Visitor(shop.dashboard(authorize=by_name), EVE)


def nothing() -> None: ...


def letters(shop: App, table: JobTable, number: int = 1, **columns: Any) -> list[int]:
    """Dead records of a job that the shop knows."""
    fingerprint = shop.declared_jobs["post"]._definition.parameters.fingerprint
    error = {"error_class": "mail.Refused", "job": "post", "fingerprint": fingerprint, "payload": '"hello"'}
    return table.dead(number, **{**error, "attempt": 3, "max_attempts": 3, **columns})


# --- reading -------------------------------------------------------------------------------------------------


def test_every_page_opens_without_a_record(ada: Visitor) -> None:  # contract: D1
    said = {path: ada.text(path) for path in PAGES}
    assert "Nothing needs you yet" in said["/"]
    assert "There are no jobs yet" in said["/jobs"]
    assert "No job is failing, dead or blocked" in said["/failures"]
    assert "At 02:30 (UTC)" in said["/schedules"]


def test_the_overview_shows_what_needs_attention(shop: App, ada: Visitor, table: JobTable) -> None:  # contract: D1
    letters(shop, table, 2)
    table.add(3, run_at=table.now() - timedelta(minutes=5))
    table.add(4, run_at=table.now() + timedelta(hours=1))
    table.running()
    table.db.run(write_alive, "host:7", "1.0", {"default": 3})
    said = ada.text("/")
    assert "2 jobs are dead: post (Refused)" in said
    assert "Due 3 the oldest for 5 min" in said
    assert "Running 1" in said
    assert "Failing 0 and 4 scheduled" in said
    assert re.search(r"post dead Refused .* 2 Look Replay all…", said)


def test_the_overview_has_a_history(jobs: JobGroup, shop: App, ada: Visitor) -> None:  # contract: D1
    @jobs.job(max_attempts=2, timeout=30, name="divide", backoff=Backoff(0.01, 0.01))
    def divide(by: int) -> None:
        _ = 1 / by

    shop.include(jobs)
    divide.enqueue_many([1, 2, 0])
    assert "The last 24 hours" not in ada.text("/")
    for _ in range(2):  # each worker writes for itself
        with shop.worker_thread():
            wait_until(lambda: not shop.jobs.list(state="pending").items + shop.jobs.list(state="running").items)
        divide.enqueue(3)
    assert "The last 24 hours 3 attempts succeeded, 2 failed" in ada.text("/")


@pytest.mark.sql
def test_records_by_state_filter_and_page(shop: App, ada: Visitor, table: JobTable) -> None:  # contract: D1, O1
    letters(shop, table, 55, key=None)
    [id] = table.add(key="order:7", queue="billing")
    table.add(queue="billing")
    assert "Due 2 Retrying Waiting Scheduled Running Succeeded Dead 55" in ada.text("/jobs")
    assert f"a {id} due order:7" in ada.text("/jobs?state=pending&key=order:7&queue=billing")
    assert "No job matches" in ada.text("/jobs?key=order:8")
    assert "No job is running" in ada.text("/jobs?state=running")
    first = ada.get("/jobs?state=dead&error_class=mail.Refused").text
    [older] = re.findall(r'href="([^"]*after=[^"]*)" rel="next"', first)
    second = ada.get(older.replace("&amp;", "&")).text
    assert (first.count('<tr id="record-'), second.count('<tr id="record-')) == (50, 5)


def test_one_record_with_its_attempts(ada: Visitor, jobs: JobGroup, shop: App) -> None:  # contract: D1, S8
    @jobs.job(max_attempts=1, timeout=30, name="broken", keep_result="1h")
    def broken(_order: int) -> int:
        raise KeyError("hush")

    shop.include(jobs)
    id = broken.enqueue(4711).id
    assert "It hasn't been tried yet" in ada.text(f"/jobs/{id}")
    with shop.worker_thread():
        wait_until(lambda: shop.jobs.get(id).state == "dead")
    said = ada.text(f"/jobs/{id}")
    assert "It failed, and won't run again by itself." in said
    assert re.search(r"1 KeyError .*test_dashboard.py:\d+ broken", said)
    assert "hush" not in said
    assert 'App(errors="full") keeps it next time' in said
    assert "4711" not in said
    assert "4711" in ada.text(f"/jobs/{id}?show=arguments")


def test_viewing_arguments_is_audited(shop: App, ada: Visitor, eve: Visitor, table: JobTable) -> None:
    # contract: D3, O6
    [id] = letters(shop, table)
    ada.get(f"/jobs/{id}")
    for visitor in (ada, eve):
        visitor.get(f"/jobs/{id}?show=arguments")
    assert [(each.action, each.by, each.detail) for each in shop.audit.list().items] == [("view", ADA, {"id": id})]


def test_lone_surrogates_are_shown_escaped(shop: App, ada: Visitor, table: JobTable) -> None:  # contract: D3
    [id] = letters(shop, table, payload=r'{"letter":"\ud800"}', headers=r'{"a":"\ud801"}')
    assert r"\ud800" in ada.text(f"/jobs/{id}?show=arguments")  # such headers are unreadable, and so left out


def test_a_record_says_why_it_does_not_run(ada: Visitor, shop: App, table: JobTable) -> None:  # contract: D1, H4
    id = shop.declared_jobs["post"].enqueue("a").id
    assert "It is due, but no worker has declared job 'post' in the last 30 days" in ada.text(f"/jobs/{id}")
    shop.queues.pause("default")
    said = ada.text(f"/jobs/{id}")
    assert "its queue 'default' has been paused" in said
    assert "rowlock queues" not in said  # there is a button
    [held] = table.running(claimed_by="web-1:7", max_attempts=3)
    assert "Worker web-1:7 is running it, attempt 1 of 3. " in ada.text(f"/jobs/{held.id}")


def test_a_batch_says_what_it_waits_for(ada: Visitor, jobs: JobGroup, shop: App) -> None:  # contract: D1, P3
    @jobs.job(max_attempts=1, timeout=30, name="summary")
    def summary(_ended: BatchEnded) -> None: ...

    shop.include(jobs)
    with shop.batch(then=summary) as batch:
        first, second = (each.id for each in shop.declared_jobs["post"].enqueue_many(["a", "b"], batch=batch))
    assert f"{batch.id} then summary open" in ada.text("/batches")
    said = ada.get(f"/batches/{batch.id}").text
    assert "2 jobs haven't ended yet." in said
    assert f'href="/jobs/{second}"' in said
    assert f"Batch {batch.id} " in ada.text(f"/jobs/{first}")
    for id in (first, second):
        ada.post("/change", action="cancel", id=id)
    with shop.worker_thread():
        wait_until(lambda: shop.batches.get(batch.id).ended_at)
    assert "All of its jobs have ended, and summary was enqueued." in ada.text(f"/batches/{batch.id}")
    assert re.search(rf"{batch.id} then summary ended .* 0 0 2 0 ", ada.text("/batches"))


def test_what_is_missing_or_wrong_is_reported_in_a_sentence(ada: Visitor) -> None:  # contract: Z1
    for path, status, says in (
        ("/jobs/7", 404, "No job has the id 7"),
        ("/jobs?state=late", 400, "State is &#39;late&#39;. Use one of"),
        ("/jobs?after=x", 400, "isn&#39;t a whole number"),
        ("/change?action=burn", 400, "There is no such action"),
        ("/nowhere", 404, "Not Found"),
    ):
        response = ada.get(path)
        assert (response.status_code, says in response.text) == (status, True), response.text


def test_a_page_that_refreshes_itself_keeps_what_it_has_after_an_error(ada: Visitor) -> None:  # contract: D1
    assert ada.get("/jobs/7", **{"hx-request": "true"}).status_code == 204


@pytest.mark.sql
def test_hostile_strings_are_escaped(ada: Visitor, shop: App, table: JobTable) -> None:  # contract: Z3, D3
    payload = f'"{HOSTILE}"'
    texts = {"job": HOSTILE, "key": HOSTILE, "queue": HOSTILE, "error_class": HOSTILE, "error_summary": HOSTILE}
    [dead] = table.dead(payload=payload, headers=json.dumps({HOSTILE: HOSTILE}), **texts)
    with table.db.engine().connect() as conn:
        now = table.now()
        row = {"job_id": dead, "attempt": 1, "worker": HOSTILE, "ended_at": now, "outcome": "failed"}
        conn.execute(schema.attempt.insert().values(**row, error_location=HOSTILE, error_text=f"{HOSTILE}\n{HOSTILE}"))
        conn.execute(schema.batch.insert().values(job=HOSTILE, request="{}", created_at=now))
        conn.execute(schema.limit.insert().values(name=HOSTILE, concurrency=1))
        conn.execute(schema.job.update().values(claimed_at=now))  # only a job that has run has steps
        wait = {"job_id": dead, "name": HOSTILE, "number": 1, "kind": "sleep", "status": "waiting", "value": "null"}
        conn.execute(schema.step.insert().values(**wait, started_at=now, saved_at=now))
    table.db.run(write_alive, HOSTILE, HOSTILE[:60], {HOSTILE: 1})
    shop.queues.pause(HOSTILE[:100], by=HOSTILE)
    table.db.run(add_counters, {(HOSTILE, HOSTILE): Counters(1)})
    for path in (*PAGES, f"/jobs/{dead}", f"/jobs/{dead}?show=arguments", f"/change?action=replay&job={HOSTILE}"):
        text = ada.get(path).text
        assert "<script>alert" not in text, path
        assert "<img" not in text, path
        assert "{{ 7*7 }}" in text or path == "/schedules", path


def test_headers_forbid_foreign_scripts_and_framing(ada: Visitor) -> None:  # contract: Z3, D4
    for path in (*PAGES, "/nowhere", "/static/dashboard.css"):
        headers = ada.get(path).headers
        assert "default-src 'none'; script-src 'self'; style-src 'self'" in headers["content-security-policy"]
        assert "frame-ancestors 'none'" in headers["content-security-policy"]
        assert headers["x-frame-options"] == "DENY"
    for path in PAGES:  # nothing from another host, and nothing that the policy would refuse
        text = ada.get(path).text
        assert re.findall(r"""(?:src|href|action)=["']?(?:https?:)?//""", text) == []
        assert re.findall(r"<style|\sstyle=|<script>|\son\w+=", text) == []


# --- who may do what -----------------------------------------------------------------------------------------


def test_unauthorized_users_see_nothing(shop: App, table: JobTable) -> None:  # contract: D3
    stranger = Visitor(shop.dashboard(authorize=by_name), None)
    [dead] = letters(shop, table)
    for path in (*PAGES, f"/jobs/{dead}"):
        response = stranger.get(path)
        assert response.status_code == 403
        assert "post" not in response.text
    assert stranger.post("/change", action="purge", id=dead).status_code == 403
    assert table.states() == ["dead"]


@pytest.mark.databases("sqlite", reason="D3: about requests, not jobs")
def test_an_app_can_redirect_to_its_own_login(shop: App) -> None:  # contract: D3
    async def authorize(_request: Any) -> None:
        raise HTTPException(303, headers={"location": "/own/login"})

    refused = Visitor(shop.dashboard(authorize=authorize)).get("/")
    assert (refused.status_code, refused.headers["location"]) == (303, "/own/login")


def test_readers_change_nothing_and_see_no_input(shop: App, eve: Visitor, table: JobTable) -> None:  # contract: D3
    [dead] = letters(shop, table)
    page = eve.get(f"/jobs/{dead}").text
    assert 'method="post"' not in page
    assert "hidden from you" in page
    refused = [
        eve.get(f"/jobs/{dead}?show=arguments"),
        eve.get("/change?action=replay&state=dead"),
        eve.post("/change", action="replay", id=dead),
        eve.get("/change?action=prioritize&state=pending"),
        eve.post("/change", action="prioritize", id=dead, to=0),
        eve.post("/queues", action="pause", name="default"),
        eve.post("/schedules", action="run", name="nightly"),
    ]
    assert [response.status_code for response in refused] == [403] * 7
    assert "hello" not in refused[0].text
    assert table.states() == ["dead"]
    assert shop.audit.list().items == []


def test_cross_site_forms_are_refused(shop: App, ada: Visitor, table: JobTable) -> None:  # contract: Z3
    [dead] = letters(shop, table)
    form = {"action": "replay", "id": dead}
    refused = [
        ada.post("/change", **form, token=""),
        ada.post("/change", **form, token="guessed"),
        ada.post("/change", **form, headers={"sec-fetch-site": "cross-site"}),
        ada.post("/change", **form, headers={"sec-fetch-site": "same-site"}),
        ada.post("/change", **form, headers={"origin": "https://evil.example"}),
        ada.post("/change", **form, headers={"origin": "null"}),
        ada.post("/change", **form, headers={"origin": "http://["}),
    ]
    ada.client.cookies.clear()
    refused.append(ada.client.post("/change", data={**form, "token": ""}))
    assert [response.status_code for response in refused] == [403] * 8
    assert "forward the Host header" in refused[4].text
    assert ada.get(f"/change?action=replay&id={dead}").status_code == 200  # a look
    assert table.states() == ["dead"]
    assert ada.post("/change", **form, headers={"origin": "http://testserver"}).status_code == 303
    assert table.states() == ["pending"]


def test_the_dashboard_is_closed_until_access_is_configured(shop: App) -> None:  # contract: D3
    with pytest.raises(DeclarationError, match="The dashboard needs access rules"):
        shop.dashboard()


def test_without_a_password_it_needs_the_token(shop: App, table: JobTable) -> None:  # contract: D3
    [dead] = letters(shop, table)
    guard = TokenGuard()
    visitor = Visitor(dashboard(shop, guard), None)
    for path in (*PAGES, "/?token=", "/?token=é", f"/?token={TokenGuard().token}"):
        assert visitor.get(path, host="127.0.0.1:8001").status_code == 403  # a plain proxy sends this Host
    assert visitor.post("/change", action="purge", id=dead).status_code == 403
    assert guard.path not in visitor.get("/").text
    assert visitor.get(f"/?token={guard.token}").headers["location"] == f"{guard.path}/"
    # Another server on this host gets the cookie only if it knows the path.
    assert guard.token not in visitor.get("/").request.headers["cookie"]
    assert visitor.post(f"{guard.path}/change", action="purge", id=dead).status_code == 303


@pytest.mark.parametrize("right", ["act", "payloads"])
@pytest.mark.parametrize("value", [lambda: False, "false", 1, None])
def test_only_booleans_are_rights(right: str, value: Any) -> None:  # contract: D3
    with pytest.raises(TypeError, match=f"`{right}` must be True or False"):
        Access("eve", **{right: value})


@pytest.mark.sql
def test_a_form_that_enqueues_works_once(shop: App, ada: Visitor, table: JobTable) -> None:  # contract: D2
    [id] = letters(shop, table)
    table.change(id, state="succeeded")
    other_process = Visitor(shop.dashboard(authorize=by_name))
    for page, action in ((f"/change?action=rerun&id={id}", "rerun"), ("/schedules", "run")) * 2:
        before = len(shop.jobs.list().items)
        [form] = (each for each in targets_in("/", ada.get(page).text) if ("action", action) in each.fields)
        assert form.send(ada.client).status_code == 303
        assert other_process.post(form.path, **dict(form.fields)).status_code == 409
        assert len(shop.jobs.list().items) == before + 1


@pytest.mark.databases("sqlite", reason="D3: about requests")
def test_an_invalid_authorization_result_denies_access(shop: App) -> None:  # contract: D3
    for answer in (False, True, "ann", 0, object()):
        visitor = Visitor(shop.dashboard(authorize=lambda _, answer=answer: answer))
        assert visitor.get("/jobs").status_code == 403
        assert visitor.post("/queues", action="pause", name="default").status_code == 403


@pytest.mark.rest
def test_readers_see_nothing_that_can_contain_arguments(app_factory: Callable[..., App]) -> None:  # contract: D3
    app, marker, release = app_factory(errors="full"), "ann-4111", threading.Event()
    app.queue("default", workers=4)
    app.limit("cards", concurrency=1, per="{card}")

    @app.job(max_attempts=1, timeout=30, name="dies")
    def dies(card: str) -> None:
        int(card)

    @app.job(max_attempts=2, timeout=30, name="retries", backoff=Backoff(200, 200))
    def retries(card: str) -> None:
        int(card)

    def hold(card: str, ctx: Context) -> None:
        ctx.progress(1, 2, note=card)
        release.wait(30)

    with_lock = app.job(max_attempts=1, timeout=30, name="with_lock", lock="card:{card}")(hold)
    with_limit = app.job(max_attempts=1, timeout=30, name="with_limit", limit="cards")(hold)
    jobs = (dies, retries, with_lock, with_limit, with_lock, with_limit)
    ids = [job.using(headers={"card": marker}).enqueue(marker).id for job in jobs]
    ada, eve = (Visitor(app.dashboard(authorize=by_name), name) for name in (ADA, EVE))
    reasons = ["dead", "not_due", "running", "running", "locked", "limited"]
    with app.worker_thread():
        try:
            # `explain` can lock a due job for a moment, and a claim would then take the next one.
            wait_until(lambda: all(app.jobs.get(id).state == "running" for id in ids[2:4]))
            wait_until(
                lambda: [app.jobs.explain(id).reason for id in ids] == reasons,
                what=lambda: str([app.jobs.explain(id) for id in ids]),
            )
            wait_until(lambda: app.jobs.get(ids[2]).progress)
            paths = ["/", "/failures", *(f"/jobs/{id}" for id in ids)]
            assert [path for path in paths if marker not in ada.text(path)] == []
            for path in {*paths, *PAGES}:
                response = eve.get(path)
                assert (response.status_code, marker in response.text) == (200, False), path
        finally:
            release.set()


def locked(app_factory: Callable[..., App], database_url: str, password: str = PASSWORD) -> Visitor:
    settings = {"database": {"default": {"url": database_url}}, "web": {"password": password}}
    return Visitor(app_factory(settings=settings).dashboard(), None)


@pytest.mark.databases("sqlite", reason="D3: about cookies, not jobs")
def test_a_password_grants_access(app_factory: Callable[..., App], database_url: str) -> None:  # contract: D3, O6
    visitor = locked(app_factory, database_url)
    refused = visitor.get("/jobs?state=dead")
    assert (refused.status_code, refused.headers["location"]) == (303, "/login?then=%2Fjobs%3Fstate%3Ddead")
    login = refused.headers["location"]
    assert visitor.get("/jobs", **{"hx-request": "true"}).headers["hx-refresh"] == "true"
    assert visitor.post(login, name="ann", password="a wrong password").status_code == 403
    assert visitor.post(login, name=" ", password=PASSWORD).status_code == 400
    assert visitor.post(login, name="ann", password=PASSWORD, token="").status_code == 403
    assert visitor.get("/").status_code == 303
    assert "Jobs" in visitor.text_after(visitor.post(login, name="ann", password=PASSWORD))
    visitor.post("/queues", action="pause", name="default")
    assert "ann Paused queue 'default'." in visitor.text("/audit")

    cookie = visitor.client.cookies["rowlock_login"]
    assert PASSWORD not in cookie
    other = locked(app_factory, database_url, "another long password")
    for forged in (cookie[:-1] + "x", "9999999999.YWRh.", "."):
        visitor.client.cookies.clear()
        assert visitor.get("/", cookie=f"rowlock_login={forged}").status_code == 303
    assert other.get("/", cookie=f"rowlock_login={cookie}").status_code == 303
    assert visitor.get("/", cookie=f"rowlock_login={cookie}").status_code == 200


@pytest.mark.databases("sqlite", reason="D3: about cookies, not jobs")
def test_a_login_leads_to_no_other_host_and_cannot_be_guessed(
    app_factory: Callable[..., App], database_url: str
) -> None:  # contract: D3
    visitor = locked(app_factory, database_url)
    for then in ("//evil.example", "/\\evil.example", "https://evil.example"):
        response = visitor.post(f"/login?then={then}", name="ann", password=PASSWORD)
        assert re.match(r"/(?![/\\])", response.headers["location"])
    visitor.client.cookies.clear()
    codes = [visitor.post("/login", name="ann", password=f"guess {n}").status_code for n in range(11)]
    assert codes == [403] * 10 + [429]
    assert visitor.post("/login", name="ann", password=PASSWORD).status_code == 429


# --- changing ------------------------------------------------------------------------------------------------


def test_a_record_is_replayed_deleted_and_cancelled(shop: App, ada: Visitor, table: JobTable) -> None:
    # contract: D2, O2, O4, O6
    first, second = letters(shop, table, 2)
    assert "1 job replayed." in ada.text_after(ada.post("/change", action="replay", id=first))
    assert "1 job purged." in ada.text_after(ada.post("/change", action="purge", id=second))
    assert "1 job cancelled" in ada.text_after(ada.post("/change", action="cancel", id=first))
    assert table.states() == ["cancelled"]
    said = ada.text_after(ada.post("/change", action="purge", id=first))
    assert f"0 jobs purged. Job {first} can't be purged, because it is cancelled" in said
    done = [(entry.action, entry.detail, entry.by) for entry in shop.audit.list().items]
    assert done == [("cancel", {"id": first}, ADA), ("purge", {"id": second}, ADA), ("replay", {"id": first}, ADA)]


@pytest.mark.sql
@pytest.mark.parametrize("column", ["error_class", "error_category"])
def test_purging_a_group_without_an_error_spares_the_other_groups(
    shop: App, ada: Visitor, table: JobTable, column: str
) -> None:
    # contract: D2
    letters(shop, table, 3)
    letters(shop, table, 2, **{column: None})
    paths = re.findall(r'href="(/change\?action=purge[^"]*)"', ada.get("/failures").text)
    previews = " ".join(ada.text(path.replace("&amp;", "&")) for path in paths)
    assert sorted(re.findall(r"Purge (\d+) jobs\?", previews)) == ["2", "3"]


@pytest.mark.rest
@pytest.mark.parametrize("category", ["failed", "of_a_newer_version"])
def test_others_that_failed_like_this_have_the_same_error(
    shop: App, eve: Visitor, table: JobTable, category: str
) -> None:
    # contract: D1
    letters(shop, table, 3)
    [id] = letters(shop, table, error_class=None, error_category=category)
    [path] = re.findall(r'href="([^"]*)">Others that failed like this', eve.get(f"/jobs/{id}").text)
    assert "Dead 1 " in eve.text(path.replace("&amp;", "&"))


@pytest.mark.sql
def test_a_stray_space_in_a_name_selects_no_other_jobs(shop: App, ada: Visitor, table: JobTable) -> None:
    # contract: D2
    typo = "default "
    table.add(3)
    table.add(2, queue=typo, lock_name=typo)
    for filter in ({"queue": typo}, {"lock": typo}):
        assert "Cancel 2 jobs?" in ada.text(f"/change?action=cancel&state=due&{urlencode(filter)}")
    ada.post("/queues", action="pause", name=typo)
    assert [queue.name for queue in shop.queues.list() if queue.paused_at] == [typo]


@pytest.mark.sql
def test_bulk_actions_show_a_count_first(shop: App, ada: Visitor, table: JobTable) -> None:
    # contract: D2
    letters(shop, table, 3)
    letters(shop, table, 2, error_class="mail.Bounced")
    [same] = re.findall(r'href="(/change\?action=replay[^"]*Refused)"', ada.get("/failures").text)
    path = same.replace("&amp;", "&")
    assert "Replay 3 jobs?" in ada.text(path)
    assert table.states() == ["dead"] * 5
    fields = dict(re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', ada.get(path).text))
    assert "3 jobs replayed." in ada.text_after(ada.post("/change", **fields))
    assert table.states() == ["pending"] * 3 + ["dead"] * 2
    [entry] = shop.audit.list().items
    assert (entry.action, entry.count, entry.by) == ("replay", 3, ADA)


def test_a_list_of_pending_jobs_offers_to_prioritize(
    shop: App, ada: Visitor, eve: Visitor, table: JobTable, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: D2
    monkeypatch.setattr("rowlock.web.pages.actions.MAX_CHANGED_JOBS", 2)
    table.add(job="other")
    *_, last = table.add(3, job="flood")
    table.dead()
    link = "/change?action=prioritize&amp;state=due&amp;job=flood"
    assert link in ada.get("/jobs?state=due&job=flood").text
    for visitor, path in (eve, "/jobs?state=due"), (ada, "/jobs?state=dead"), (ada, f"/jobs/{last}"):
        assert "prioritize" not in visitor.get(path).text

    def fields(path: str) -> dict[str, str]:
        return dict(re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', ada.get(path).text))

    def prioritize(path: str, to: int) -> str:
        return ada.text_after(ada.post("/change", **fields(f"/change?{urlencode(fields(path))}&to={to}")))

    assert "2 jobs prioritized." in prioritize(link.replace("&amp;", "&"), 200)
    assert "1 job prioritized." in prioritize(link.replace("&amp;", "&"), 200)  # the rest of a long list
    prioritize(f"/change?action=prioritize&state=due&chosen=yes&id={last}", 0)
    for to in ("", "-1", "32768", "first"):
        assert ada.post("/change", action="prioritize", id=last, to=to).status_code == 400
    assert [row.priority for row in table.rows()] == [100, 200, 200, 0, 100]


@pytest.mark.sql
@pytest.mark.parametrize(("action", "state"), [("cancel", "pending"), ("replay", "dead"), ("purge", "dead")])
def test_an_action_touches_only_what_matched_at_its_preview_and_still_does(
    shop: App, ada: Visitor, table: JobTable, action: str, state: str
) -> None:  # contract: D2
    add = table.add if state == "pending" else partial(letters, shop, table)
    [matches_later] = add(1, queue="other")
    no_longer_matches, *_ = add(203, queue="mail")
    preview = ada.get(f"/change?action={action}&state={state}&queue=mail").text
    table.change(matches_later, queue="mail")
    table.change(no_longer_matches, queue="other")
    newer = add(2, queue="mail")
    fields = dict(re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', preview))
    assert "Skipped 1 job that changed in the meantime" in ada.text_after(ada.post("/change", **fields))
    assert [row.id for row in table.rows() if row.state == state] == [matches_later, no_longer_matches, *newer]


@pytest.mark.sql
def test_a_preview_of_many_records_counts_those_that_match(
    shop: App, ada: Visitor, table: JobTable, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: D2, D4
    taken, *_ = letters(shop, table, 5)
    table.change(taken, key="one")
    shop.declared_jobs["post"].using(key="one").enqueue("b")
    path = "/change?action=replay&state=dead&error_class=mail.Refused"
    assert "Replay 4 jobs?" in ada.text(path)
    monkeypatch.setattr("rowlock.web.pages.actions.MAX_DRY_RUN_JOBS", 3)
    assert "Replay up to 5 jobs?" in ada.text(path)  # to look at each key would take too long
    monkeypatch.setattr("rowlock.web.pages.actions.MAX_CHANGED_JOBS", 4)
    assert "Replay the oldest 4 jobs?" in ada.text("/change?action=replay&state=dead")


def test_selected_jobs_change_and_skipped_ones_give_a_reason(shop: App, ada: Visitor, table: JobTable) -> None:
    # contract: D2
    taken, free, other = letters(shop, table, 3)
    table.change(taken, key="one")
    shop.declared_jobs["post"].using(key="one").enqueue("b")
    path = f"/change?action=replay&id={taken}&id={free}"
    assert "Left out: 1 job" in ada.text(path)
    assert ada.post("/change", action="replay", id=[taken, free]).status_code == 400  # several jobs need a preview
    fields = dict(re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', ada.get(path).text))
    assert "1 job replayed." in ada.text_after(ada.post("/change", **fields))
    said = ada.text_after(ada.post("/change", action="replay", id=taken))
    assert "0 jobs replayed. Left out: 1 job whose key is taken" in said
    assert table.states([taken, free, other]) == ["dead", "pending", "dead"]


def test_nothing_changes_without_a_selection(shop: App, ada: Visitor, table: JobTable) -> None:  # contract: D2
    letters(shop, table)
    assert ada.post("/change", action="purge").status_code == 400
    assert ada.post("/change", action="purge", state="dead").status_code == 400
    assert ada.post("/change", action="purge", state="dead", id="x").status_code == 400
    assert ada.get("/change?action=purge&state=dead&chosen=yes").status_code == 400
    assert table.states() == ["dead"]


@pytest.mark.sql
def test_queues_and_schedules(shop: App, ada: Visitor) -> None:  # contract: D2, O5, T9
    assert "Queue default is paused" in ada.text_after(ada.post("/queues", action="pause", name="default"))
    assert [queue.name for queue in shop.queues.list() if queue.paused_at] == ["default"]
    assert "Queue 'default' is paused" in ada.text("/")
    assert "Queue default was resumed" in ada.text_after(ada.post("/queues", action="resume", name="default"))
    assert "An extra run was enqueued" in ada.text_after(ada.post("/schedules", action="run", name="nightly"))
    assert "nightly is paused" in ada.text_after(ada.post("/schedules", action="pause", name="nightly"))
    assert "nightly was resumed" in ada.text_after(ada.post("/schedules", action="resume", name="nightly"))
    said = ada.text("/audit")
    assert all(f"ada {word}" in said for word in ("Paused queue", "Resumed schedule", "Enqueued an extra run"))


def test_limits(shop: App, ada: Visitor, eve: Visitor, table: JobTable) -> None:  # contract: D2, F4
    table.db.run(declare_limits, [read_limit("partner", 5, None, None, None), read_limit("mail", None, 60, "1m", None)])
    assert "Change" not in eve.text("/limits")
    said = ada.text_after(ada.post("/limits", action="set", name="partner", concurrency="2"))
    assert "Limit partner was changed." in said
    assert "partner changed by an operator Declared: concurrency 5 2" in said
    assert "partner 5" in ada.text_after(ada.post("/limits", action="reset", name="partner"))
    assert ada.post("/limits", action="set", name="partner", concurrency="-1").status_code == 400


def test_the_overview_warns_when_no_worker_runs(shop: App, ada: Visitor, table: JobTable) -> None:  # contract: D1, H7
    table.add(run_at=table.now() - timedelta(minutes=1))
    assert "No worker is running, and 1 job is due" in ada.text("/")
    assert "No worker is running." in ada.text("/workers")
    table.db.run(write_alive, "host:7", "1.0", {"reports": 3})
    table.running(claimed_by="host:7", job="export")
    assert "No worker serves queue 'default'" in ada.text("/")
    assert "host:7 export 1 reports 3 1.0" in ada.text("/workers")


def test_a_changed_schedule_is_accepted(shop: App, ada: Visitor, app_factory: Callable[..., App]) -> None:
    # contract: D2, T7
    with shop.worker_thread():
        wait_until(lambda: shop.schedules.list()[0].state == "ok")
    later = JobGroup()
    later.job(max_attempts=1, timeout=30, name="nightly", schedule="0 4 * * *")(nothing)
    changed = app_factory(later)
    ada = Visitor(changed.dashboard(authorize=by_name))
    assert "Schedule 'nightly' has changed, so no worker can start" in ada.text("/")
    assert "nightly now uses its new times" in ada.text_after(ada.post("/schedules", action="accept", name="nightly"))
    assert changed.schedules.list()[0].state == "ok"


def test_each_database_has_its_pages(app_factory: Callable[..., App], database_url: str, tmp_path: Any) -> None:
    # contract: D1
    other = JobGroup(database="other")
    other.job(max_attempts=1, timeout=30, name="elsewhere")(nothing)
    app = app_factory(other, url=database_url, databases={"other": f"sqlite:///{tmp_path}/other.db"})
    id = app.declared_jobs["elsewhere"].enqueue().id
    ada = Visitor(app.dashboard(authorize=by_name))
    assert "elsewhere" not in ada.text("/jobs")
    assert f"elsewhere {id}" in ada.text("/in/other/jobs")
    assert "1 job cancelled" in ada.text_after(ada.post("/in/other/change", action="cancel", id=id))


def test_a_failure_group_stays_if_its_newest_job_is_deleted_meanwhile(
    shop: App, table: JobTable, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: D1
    def delete_first(*arguments: Any) -> Any:
        shop.jobs.purge(newest)
        return listed(*arguments)

    listed, (_, newest) = failures.get_many, letters(shop, table, 2)
    monkeypatch.setattr(failures, "get_many", delete_first)
    assert [group.count for group in shop.jobs.failures()] == [2]
